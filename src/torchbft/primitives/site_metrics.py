"""The members' evaluations of the agreed model, and their summary across sites."""

from __future__ import annotations

import math
import statistics
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated

import msgspec

from torchbft.primitives.runspec import MAX_ROSTER
from torchbft.primitives.wire import Count, Name

MAX_METRICS, MAX_NAME_CHARS, MAX_VALUE = 32, 64, 1e100
"""The limits of one report."""
MAX_PARTS = 3
"""Reports per site and round: of ``on_round``, of a framework's evaluation and of ``on_finish``."""

MetricValues = Annotated[
    dict[
        Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_NAME_CHARS)],
        Annotated[float, msgspec.Meta(ge=-MAX_VALUE, le=MAX_VALUE)] | None,
    ],
    msgspec.Meta(max_length=MAX_METRICS),
]
"""None stands for a value that is not finite, such as the AUC of a site without positives."""


class SiteReport(msgspec.Struct, frozen=True, tag="report", forbid_unknown_fields=True):
    """One site's metrics of the model after a round.

    Attributes:
        round: The round, as the ledger numbers it.
        samples: How many samples the site evaluated, or 0 if it did not say.
        part: Counts the site's reports on this round.
        signature: By the site's voting key. Empty if the report was not shared.
    """

    round: Count
    site: Name
    values: MetricValues
    samples: Count = 0
    part: Annotated[int, msgspec.Meta(ge=0, lt=MAX_PARTS)] = 0
    signature: Annotated[bytes, msgspec.Meta(max_length=64)] = b""


class CountedSites(msgspec.Struct, frozen=True, tag="sites", forbid_unknown_fields=True):
    """The sites whose reports on a round enter its summary, of which ``f`` may be Byzantine."""

    round: Count
    sites: Annotated[tuple[Name, ...], msgspec.Meta(max_length=MAX_ROSTER)]
    f: Count


MetricRecord = SiteReport | CountedSites


@dataclass
class RoundMetrics:
    """What a member knows of the sites' evaluations of one agreed model.

    Attributes:
        round: The round after which the model was evaluated, as ``torchbft status`` numbers it.
        sites: Each site's metrics by name. Other sites choose their names, so treat them as text.
        samples: How many samples each site evaluated, or 0 if it did not say.
        counted: The sites that enter the summary. Empty unless the run shares metrics.
        f: How many of those may be Byzantine.
        undefined: For each metric, the sites at which it is NaN or infinite.
    """

    round: int
    sites: dict[str, dict[str, float]] = field(default_factory=dict)
    samples: dict[str, int] = field(default_factory=dict)
    counted: tuple[str, ...] = ()
    f: int = 0
    undefined: dict[str, set[str]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self._parts: dict[tuple[str, str], int] = {}
        """The part that each site's value of a metric came from, unless it is 0."""

    @property
    def missing(self) -> list[str]:
        """The counted sites that have not reported."""
        return [site for site in self.counted if site not in self.sites]

    @property
    def summary(self) -> dict[str, float]:
        """Each metric that more than 2f counted sites have reported, combined across them.

        The f highest and the f lowest values are left out, and the rest are averaged by their
        samples. So f sites cannot move it outside the range of the honest values. Sites at which
        the metric is ``undefined`` count as having reported. If that leaves at most 2f values, the
        summary is their median, and has no such protection.
        """
        return self.summary_excusing(self.undefined)

    def summary_excusing(self, excused: Mapping[str, Collection[str]]) -> dict[str, float]:
        """Return ``summary``, but let a metric's undefined value count only at these sites."""
        columns: dict[str, list[tuple[float, int]]] = {}
        for site in self.counted:
            for name, value in self.sites.get(site, {}).items():
                columns.setdefault(name, []).append((value, self.samples[site]))
        found = {}
        for name, column in columns.items():
            others = [site for site in self._undefined_at(name) if site in excused.get(name, ())]
            if len(column) > 2 * self.f:
                found[name] = _trimmed_mean(column, self.f)
            elif len(column) + len(others) > 2 * self.f:
                found[name] = statistics.median(value for value, _ in column)
        return found

    def _undefined_at(self, name: str) -> list[str]:
        return [site for site in self.counted if site in self.undefined.get(name, ())]

    def caveat(self, name: str) -> str:
        """Return which sites a metric's summary lacks because it is not finite there, if any."""
        if not (sites := self._undefined_at(name)):
            return ""
        text = f"{name} is NaN or infinite at {', '.join(sites)}, so its summary is of the others"
        return text if self.is_protected(name) else f"{text}, any of which could falsify it"

    def is_protected(self, name: str) -> bool:
        """Return whether a metric has so many values that f sites cannot falsify its summary."""
        return sum(name in self.sites.get(site, ()) for site in self.counted) > 2 * self.f


def _trimmed_mean(column: Sequence[tuple[float, int]], f: int) -> float:
    """Sample counts are capped at an honest one. If a site gives none, all count alike."""
    cap = sorted(samples for _, samples in column)[-1 - f]
    kept = sorted(column)[f : len(column) - f]
    weights = [min(samples, cap) for _, samples in kept]
    if not all(weights):
        weights = [1] * len(kept)
    total = math.fsum(value * weight for (value, _), weight in zip(kept, weights, strict=True))
    return min(max(total / sum(weights), kept[0][0]), kept[-1][0])


def add_record(rounds: dict[int, RoundMetrics], record: MetricRecord) -> None:
    """Add a record to the metrics by round. A site's later value replaces its earlier one.

    Shared reports can arrive in any order, so their parts decide which is later.
    """
    known = rounds.setdefault(record.round, RoundMetrics(record.round))
    if isinstance(record, SiteReport):
        _add_report(known, record)
    elif not known.counted:
        known.counted = tuple(dict.fromkeys(record.sites))
        known.f = record.f


def _add_report(known: RoundMetrics, report: SiteReport) -> None:
    def claim(name: str) -> bool:
        if report.signature and report.part < known._parts.get((report.site, name), 0):
            return False
        if report.part:
            known._parts[report.site, name] = report.part
        return True

    own = known.sites.setdefault(report.site, {})
    for name in filter(claim, report.values):
        if (value := report.values[name]) is None:
            own.pop(name, None)
            known.undefined.setdefault(name, set()).add(report.site)
        else:
            own[name] = value
            known.undefined.get(name, set()).discard(report.site)
    known.samples.setdefault(report.site, 0)
    if report.samples and claim(""):  # which is not the name of a metric
        known.samples[report.site] = report.samples
