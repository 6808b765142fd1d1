"""The manual and the examples use only public names, and every public name exists."""

import re
import runpy
from importlib import import_module
from pathlib import Path

import pytest

import torchbft

ROOT = Path(__file__).resolve().parents[2]
PUBLIC = runpy.run_path(str(ROOT / "docs/tools/reference_pages/public_names.py"))["public_names"]()
NAMES = {f"{module}.{name}" for module, names in PUBLIC.items() for name in names}
COMMAND = "torchbft.cli.main"  # as in ``python -m``


def used_names(text):
    """Yield the dotted names of torchbft that a page or script spells, imports or reaches."""
    yield from re.findall(r"(?<![\w/.-])(?<!from )torchbft(?:\.[A-Za-z_]\w*)+", text)
    for module, names in re.findall(r"from (torchbft[\w.]*) import (\([^)]*\)|[\w, ]+)", text):
        for name, alias in re.findall(r"(\w+)(?: as (\w+))?", names):
            yield (imported := f"{module}.{name}")
            if imported in PUBLIC:
                attributes = re.findall(rf"(?<![\w./]){alias or name}\.(?!md\b|py\b)(\w+)", text)
                yield from (f"{imported}.{attribute}" for attribute in attributes)


def private_names(text):
    def is_public(name):
        is_member = any(name.startswith(f"{owner}.") for owner in NAMES)
        return is_member or name in (*NAMES, *PUBLIC, COMMAND)

    return sorted(name for name in set(used_names(text)) if not is_public(name))


def test_the_manual_and_the_examples_use_only_public_names():
    paths = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/*.py")]
    found = {str(path.relative_to(ROOT)): private_names(path.read_text("utf-8")) for path in paths}
    assert {path: names for path, names in found.items() if names} == {}


@pytest.mark.parametrize(
    ("text", "private"),
    [
        ("from torchbft.node.driver import PeerHost", "torchbft.node.driver.PeerHost"),
        ("from torchbft.pytorch.solo import (\n SoloNode,\n X,\n)", "torchbft.pytorch.solo.X"),
        ("Call `torchbft.joined(run)`, not `torchbft.join`.", "torchbft.joined"),
        ("from torchbft import exact as e\ne.convert(e.mode)", "torchbft.exact.mode"),
    ],
)
def test_a_private_name_is_detected(text, private):
    assert private_names(text) == [private]


@pytest.mark.parametrize("module", PUBLIC)
def test_public_names_exist(module):
    assert [name for name in PUBLIC[module] if not hasattr(import_module(module), name)] == []


def test_the_package_exports_only_public_names():
    assert {f"torchbft.{name}" for name in torchbft.__all__} <= {*NAMES, *PUBLIC}
