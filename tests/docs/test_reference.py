"""The generated pages are current, and the repository cites nothing outside itself."""

import re
import runpy
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
GENERATOR = runpy.run_path(str(ROOT / "docs" / "tools" / "generate_reference.py"))


@pytest.mark.parametrize("page", GENERATOR["GENERATORS"])
def test_generated_page_is_current(page):
    committed = (ROOT / "docs" / "reference" / f"{page}.md").read_text(encoding="utf-8")
    assert committed == GENERATOR["render"](page), "run: make docs"


def test_the_tables_of_version_differences_are_current():
    committed = GENERATOR["VERSIONS_PAGE"].read_text(encoding="utf-8")
    assert committed == GENERATOR["render_versions_page"](), "run: make docs"


def test_the_navigation_lists_every_page():
    listed = re.findall(r"[\w/-]+\.md$", (ROOT / "mkdocs.yml").read_text(), re.MULTILINE)
    pages = [str(path.relative_to(ROOT / "docs")) for path in (ROOT / "docs").rglob("*.md")]
    assert sorted(listed) == sorted(pages)


def dangling_references(text, directory):
    """Return the Markdown files and Python modules that ``text`` names but that do not exist."""
    pages = re.findall(r"(?<![\w./-])[\w./-]+\.md\b", text)
    modules = re.findall(r"(?<![\w./-])(?:[a-z_]+/)+[a-z_0-9]+\.py\b", text)
    bases = (directory, directory.parent, ROOT, ROOT / "src" / "torchbft")
    return [name for name in pages + modules if not any((base / name).exists() for base in bases)]


def test_cited_files_exist():
    paths = [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")]
    for name in ("src", "benchmarks", "examples"):
        paths += (ROOT / name).rglob("*.py")
    found = {path: dangling_references(path.read_text(), path.parent) for path in paths}
    assert {str(path.relative_to(ROOT)): names for path, names in found.items() if names} == {}


def test_a_dangling_reference_is_detected():
    text = "See SPEC.md, README.md, node/gone.py and primitives/wire.py."
    assert dangling_references(text, ROOT) == ["SPEC.md", "node/gone.py"]
