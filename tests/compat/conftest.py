"""Runs stored by released versions of torchbft."""

import tarfile
from functools import cache, partial
from pathlib import Path

import pytest

DATA = Path(__file__).parent / "data"


def unpack(parent, name, only=()):
    """Unpack ``data/NAME.tar.xz``, or ``only`` some of its files, and return the run directory."""
    with tarfile.open(DATA / f"{name}.tar.xz") as archive:
        members = [archive.getmember(f"{name}/{path}") for path in only] or None
        # These archives are our own, and the modes of their key files must survive.
        archive.extractall(parent, members, filter="fully_trusted")
    return parent / name


@pytest.fixture
def stored_run(tmp_path):
    """Unpacks a run for this test alone."""
    return partial(unpack, tmp_path)


@pytest.fixture(scope="module")
def shared_run(tmp_path_factory):
    """Unpacks each run once for all tests of a module, which must only read it."""
    return cache(partial(unpack, tmp_path_factory.mktemp("shared")))
