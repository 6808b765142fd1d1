"""Parse the HTML report, so that tests can assert on what a reader sees."""

from html.parser import HTMLParser
from pathlib import Path

from torchbft.report.html import render
from torchbft.report.run_view import load_run_view
from torchbft.verify.findings import Verdict

VOID_ELEMENTS = {"meta", "br", "hr", "img", "input", "link", "circle", "rect", "line", "polyline"}


class Page(HTMLParser):
    """A parsed page. Parsing asserts that all tags are properly nested.

    Attributes:
        tips: The tooltips of the matrix.
        links: Every ``src`` and ``href``.
        ids: Every element id.
    """

    def __init__(self, markup: str) -> None:
        super().__init__()
        self.tips: list[str] = []
        self.links: list[str] = []
        self.ids: list[str] = []
        self._open: list[str] = []
        self._section = ""
        self._texts: dict[str, str] = {}
        self._rows: dict[str, list[list[str]]] = {}
        self.feed(markup)
        assert not self._open, f"unclosed tags: {self._open}"

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        values = {name: str(value) for name, value in attrs}
        self.links += [values[name] for name in ("src", "href") if name in values]
        self.tips += [values["data-tip"]] if "data-tip" in values else []
        self.ids += [values["id"]] if "id" in values else []
        if tag == "section":
            self._section = values["id"]
        elif tag == "tr":
            self._rows.setdefault(self._section, []).append([])
        elif tag in ("td", "th"):
            self._rows[self._section][-1].append("")
        if tag not in VOID_ELEMENTS:
            self._open.append(tag)

    def handle_endtag(self, tag: str) -> None:
        if tag == "section":
            self._section = ""
        if tag not in VOID_ELEMENTS:
            assert self._open.pop() == tag, f"</{tag}> closes another tag"

    def handle_data(self, data: str) -> None:
        if not {"style", "script"} & set(self._open):
            self._texts[self._section] = self._texts.get(self._section, "") + data
        if {"td", "th"} & set(self._open):
            self._rows[self._section][-1][-1] += data

    @property
    def text(self) -> str:
        """The visible text of the whole page, with whitespace collapsed."""
        return " ".join(map(self.section, self._texts))

    def section(self, id: str) -> str:
        """Return the visible text of a section. The empty id is the header with its tiles."""
        return " ".join(self._texts[id].split())

    def rows(self, id: str) -> list[list[str]]:
        """Return the cell texts of all table rows in a section."""
        return [[" ".join(cell.split()) for cell in row] for row in self._rows.get(id, [])]

    def table(self, id: str) -> dict[str, list[str]]:
        """Return a section's rows by their first cell."""
        return {row[0]: row[1:] for row in self.rows(id)}


def page_of(run_dir: Path, verdict: Verdict | None = None) -> Page:
    """Render and parse the report of a run directory."""
    return Page(render(load_run_view(run_dir), verdict))
