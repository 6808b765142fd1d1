"""Runs stored by released versions of torchbft."""

import tarfile
from pathlib import Path

import pytest

DATA = Path(__file__).parent / "data"


@pytest.fixture
def stored_run(tmp_path):
    """Unpack ``data/NAME.tar.xz`` and return the run directory."""

    def unpack(name):
        with tarfile.open(DATA / f"{name}.tar.xz") as archive:
            archive.extractall(tmp_path, filter="tar")  # keeps the modes of key files
        return tmp_path / name

    return unpack
