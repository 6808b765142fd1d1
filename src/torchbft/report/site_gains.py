"""Each site's metric alone, together and tuned, as a table and a chart."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
from markupsafe import Markup

from torchbft.primitives.metric_names import is_minimized
from torchbft.primitives.wording import format_weight
from torchbft.report.chart import dot_chart

GAIN, TIE, LOSS = "gain", "tie", "loss"
MODELS = ("alone", "together", "tuned")


class SiteGain(msgspec.Struct, frozen=True):
    """One site's result. None is a figure that was not measured.

    Attributes:
        name: The site's value of ``--each``, or else ``member``.
        member: Its name in the run.
        weight: Its mean share of the aggregate.
        together: The best value of an agreed model.
        alone: The best that it reaches alone in the same time.
        tuned: That of its tuned model, unless tuning kept the agreed one.
        noise: A smaller difference is a tie.
        outcome: ``GAIN``, ``TIE`` or ``LOSS`` for the better of ``together`` and ``tuned``.
        remedies: What to try, if the agreed model is worse than ``alone``, or tuning harms.
    """

    name: str
    member: str
    weight: float | None = None
    together: float | None = None
    alone: float | None = None
    tuned: float | None = None
    noise: float | None = None
    outcome: str = ""
    remedies: list[str] = []

    def cells(self) -> dict[str, str]:
        """Return its row of the table, by column."""
        row = {"site": self.name, "member": "" if self.member == self.name else self.member}
        for model in MODELS:
            value = getattr(self, model)
            row[model] = "" if value is None else f"{value:.4g}"
        row["noise"] = "" if self.noise is None else f"{self.noise:.2g}"
        return row | {"weight": format_weight(self.weight), "outcome": self.outcome}


class SiteGains(msgspec.Struct, frozen=True):
    """The results of all sites in one metric."""

    metric: str
    sites: list[SiteGain]

    @property
    def caption(self) -> str:
        """What the figures are."""
        better = "lower" if is_minimized(self.metric) else "higher"
        return f"best {self.metric} at each site; {better} is better"

    def table(self) -> list[list[str]]:
        """Return the header and the rows, without the columns that are empty."""
        rows = [site.cells() for site in self.sites]
        header = [title for title in rows[0] if any(row[title] for row in rows)] if rows else []
        return [header, *([row[title] or "-" for title in header] for row in rows)]

    def advice(self) -> Iterator[str]:
        """Yield each remedy once, with the sites that need it."""
        needing: dict[str, list[str]] = {}
        for site in self.sites:
            for remedy in site.remedies:
                needing.setdefault(remedy, []).append(site.name)
        for remedy, names in needing.items():
            yield f"for {', '.join(names)}: {remedy}"

    def lines(self) -> Iterator[str]:
        """Yield the table for a terminal, and the remedies."""
        table = self.table()
        widths = [max(map(len, column)) for column in zip(*table, strict=True)]
        yield f"\n{self.caption}"
        for row in table:
            yield "  ".join(map(str.ljust, row, widths, strict=True)).rstrip()
        yield ""
        yield from self.advice()

    def chart(self) -> Markup:
        """Return a chart with a row for each site."""
        rows = {site.name: [getattr(site, model) for model in MODELS] for site in self.sites}
        return Markup(dot_chart(rows, MODELS, title=self.caption, x_label=self.metric))
