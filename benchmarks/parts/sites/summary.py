"""Average the runs of a job over their seeds, and print tables."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean, stdev
from typing import Any

from parts.arena.runs import HONEST_ALONE, NO_ATTACK
from parts.sites.job import BALANCED, NO_PRIOR
from parts.sites.plan import Case, usual_prior
from parts.sites.runs import ATTACKS, BLIND_ATTACKS, WORST_PAIR, WRONG_LABELS, Qualities

CLEAR_GAP = 2.0
"""The points by which pooled data must beat training alone, for a share of that gap to be given."""

Summary = dict[str, Any]
_BySeed = dict[int, Qualities]


def summarize(job: str, qualities: Mapping[Case, Qualities]) -> Summary:
    """Return a job's figures. ``runs`` has those of each PRIOR/METHOD/ATTACK."""
    groups: dict[str, _BySeed] = defaultdict(dict)
    for case, found in qualities.items():
        if case.job == job:
            groups[f"{case.prior}/{case.method}/{case.attack}"][case.seed] = found
    runs = {name: _averages(by_seed) for name, by_seed in groups.items()}
    prior = usual_prior(job)
    alone, pooled, ours = (
        runs[f"{prior}/{method}/{NO_ATTACK}"]["mean"] for method in ("alone", "pooled", "torchbft")
    )
    honest = groups[f"{prior}/torchbft/{NO_ATTACK}"]
    mislabelled = groups[f"{prior}/torchbft/{WRONG_LABELS}"]
    return {
        "runs": runs,
        "gap_closed": (ours - alone) / (pooled - alone) if pooled - alone >= CLEAR_GAP else None,
        "most_lost_to_wrong_labels": _most_lost(honest, mislabelled),
    }


def _averages(by_seed: _BySeed) -> dict[str, Any]:
    """``mean`` and ``worst`` are over the honest sites of a seed, and ``spread`` is the first's."""
    honest = [[x for x in found if x is not None] for found in by_seed.values()]
    means = [*map(fmean, honest)]
    return {
        "seeds": len(means),
        "mean": fmean(means),
        "spread": stdev(means) if len(means) > 1 else None,
        "worst": fmean(map(min, honest)),
        "sites": [_mean(site) for site in zip(*by_seed.values(), strict=True)],
    }


def _mean(values: Sequence[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return fmean(known) if known else None


def _most_lost(honest: _BySeed, attacked: _BySeed) -> float:
    """Return the largest mean loss of a site, over the seeds on which it is honest."""
    losses = defaultdict(list)
    for seed, found in attacked.items():
        for site, quality in enumerate(found):
            if quality is not None:
                losses[site].append(honest[seed][site] - quality)
    return max(map(fmean, losses.values()))


def tables(summaries: Mapping[str, Summary]) -> str:
    """Return Markdown tables. A pair of figures is the mean site and the worst site."""
    found: dict[str, list[dict[str, str]]] = defaultdict(list)
    for job, summary in summaries.items():
        for title, row in _rows(job, summary):
            found[title].append(row)
    return "\n\n".join(f"{title}\n\n{_markdown(rows)}" for title, rows in found.items())


def _rows(job: str, summary: Summary) -> Iterator[tuple[str, dict[str, str]]]:
    runs = summary["runs"]
    usual = usual_prior(job)

    def figure(method: str, attack: str = NO_ATTACK, prior: str = usual) -> float:
        return runs.get(f"{prior}/{method}/{attack}", {}).get("mean", math.nan)

    def pair(method: str, prior: str = usual) -> str:
        found = runs.get(f"{prior}/{method}/{NO_ATTACK}")
        return f"{found['mean']:.1f} / {found['worst']:.1f}" if found else ""

    methods = ("alone", "pooled", "fedavg", "multi_krum", "torchbft", "gossip", "trusting")
    row = {"job": job} | {method: pair(method) for method in methods}
    spread = runs[f"{usual}/fedavg/{NO_ATTACK}"]["spread"]
    row["fedavg's spread"] = "" if spread is None else f"{spread:.1f}"
    row["gap closed"] = "" if summary["gap_closed"] is None else f"{summary['gap_closed']:.0%}"
    yield "No attacker", row

    row = {"job": job}
    for method in methods[:5]:
        sites = runs[f"{usual}/{method}/{NO_ATTACK}"]["sites"]
        row[method] = " ".join(f"{site:.1f}" for site in sites)
    yield "No attacker: each site", row

    if usual != NO_PRIOR:
        row = {"job": job}
        for prior in (NO_PRIOR, BALANCED):
            row |= {f"{method}, {prior}": pair(method, prior) for method in ("fedavg", "torchbft")}
        yield "Without the prior, and with balanced draws", row

    for prior in dict.fromkeys((usual, NO_PRIOR)):
        figures = {x: figure("torchbft", x, prior) for x in (HONEST_ALONE, WORST_PAIR, *ATTACKS)}
        if not math.isnan(figures[HONEST_ALONE]):
            row = {"job": job if prior == usual else f"{job}, no prior"}
            row |= {name: "" if math.isnan(x) else f"{x:.1f}" for name, x in figures.items()}
            most = summary["most_lost_to_wrong_labels"]
            row["most lost to wrong labels"] = f"{most:.1f}" if prior == usual else ""
            yield "torchbft under attack", row

    row = {"job": job}
    for method in ("fedavg", "multi_krum", "gossip"):
        row |= {f"{method}, {attack}": f"{figure(method, attack):.1f}" for attack in BLIND_ATTACKS}
    yield "The others under attack", row


def _markdown(rows: Sequence[Mapping[str, str]]) -> str:
    lines = [[*rows[0]], ["---"] * len(rows[0]), *([*row.values()] for row in rows)]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)
