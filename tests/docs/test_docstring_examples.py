"""The examples in docstrings run and print what they show."""

import doctest
import importlib
import re
from pathlib import Path

import pytest

import torchbft
from torchbft import robust

SOURCE = Path(torchbft.__file__).parent
MODULES = [
    ".".join(path.relative_to(SOURCE.parent).with_suffix("").parts).removesuffix(".__init__")
    for path in sorted(SOURCE.rglob("*.py"))
    if re.search(r">>> (?!.*SKIP)", path.read_text())
]


STARTS_A_NODE = {"torchbft.pytorch.train": [pytest.mark.slow, pytest.mark.xdist_group("swarms")]}


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=STARTS_A_NODE.get(name, ())) for name in MODULES]
)
def test_examples_run(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    result = doctest.testmod(importlib.import_module(name), optionflags=doctest.ELLIPSIS)
    assert result.attempted > 0
    assert result.failed == 0


def test_the_main_entry_points_have_an_example():
    names = ("join", "Task", "train", "all_reduce", "parallelize", "vote")
    entry_points = [*(getattr(torchbft, name) for name in names), robust.get, robust.aggregate]
    assert [value.__name__ for value in entry_points if ">>> " not in value.__doc__] == []
