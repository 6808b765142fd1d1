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
from parts.sites.runs import ATTACKS, BLIND_ATTACKS, TUNED, WORST_PAIR, WRONG_LABELS, Qualities

CLEAR_GAP = 2.0
"""The points by which pooled data must beat training alone, for a share of that gap to be given."""
STANDARD_ERRORS = 2.0
"""A site's mean difference from training alone is noise up to so many standard errors."""
OWN_MODEL = TUNED["torchbft"]

Summary = dict[str, Any]
_BySeed = dict[int, Qualities]


def summarize(job: str, results: Mapping[Case, Mapping[str, Qualities]]) -> Summary:
    """Return a job's figures. ``runs`` has those of each PRIOR/METHOD/ATTACK."""
    groups: dict[str, _BySeed] = defaultdict(dict)
    for case, by_method in results.items():
        if case.job == job:
            for method, found in by_method.items():
                groups[f"{case.prior}/{method}/{case.attack}"][case.seed] = found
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
        "worse_than_alone": {
            f"{method}/{attack}": _worse_than_alone(groups, prior, method, attack)
            for method in ("torchbft", OWN_MODEL)
            for attack in (NO_ATTACK, *ATTACKS)
        },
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
    return max(map(fmean, _losses(honest, attacked).values()))


def _losses(reference: _BySeed, compared: _BySeed) -> dict[int, list[float]]:
    """Return what each site loses against a reference, for each seed on which it is honest."""
    losses = defaultdict(list)
    for seed, found in compared.items():
        for site, quality in enumerate(found):
            if quality is not None:
                losses[site].append(reference[seed][site] - quality)
    return losses


def _worse_than_alone(
    groups: Mapping[str, _BySeed], prior: str, method: str, attack: str
) -> dict[int, float] | None:
    """Return the mean loss of each site that loses beyond the noise, or None for a single seed.

    The noise is measured without an attacker, or an erratic attack would excuse itself.
    """
    alone = groups[f"{prior}/alone/{NO_ATTACK}"]
    if len(alone) < 2:
        return None
    unattacked = _losses(alone, groups[f"{prior}/{method}/{NO_ATTACK}"])
    found = {}
    for site, losses in sorted(_losses(alone, groups[f"{prior}/{method}/{attack}"]).items()):
        error = stdev(unattacked[site]) / math.sqrt(len(losses))
        if fmean(losses) > STANDARD_ERRORS * error:
            found[site] = fmean(losses)
    return found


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

    methods = ("alone", "pooled", "fedavg", "flower", "multi_krum", "torchbft")
    row = {"job": job} | {method: pair(method) for method in (*methods, "gossip", "trusting")}
    row |= {f"{method}'s variant": variant for method, variant in summary["variants"].items()}
    spread = runs[f"{usual}/fedavg/{NO_ATTACK}"]["spread"]
    row["fedavg's spread"] = "" if spread is None else f"{spread:.1f}"
    row["gap closed"] = "" if summary["gap_closed"] is None else f"{summary['gap_closed']:.0%}"
    yield "No attacker", row

    row = {"job": job}
    for method in (*methods, *TUNED.values()):
        sites = runs[f"{usual}/{method}/{NO_ATTACK}"]["sites"]
        row[method] = " ".join(f"{site:.1f}" for site in sites)
    yield "No attacker: each site", row

    for method in ("torchbft", OWN_MODEL):
        row = {"job": job}
        for attack in (NO_ATTACK, *ATTACKS):
            worse = summary["worse_than_alone"][f"{method}/{attack}"]
            losses = (f"{site + 1}: {loss:.1f}" for site, loss in (worse or {}).items())
            row[attack] = "needs more seeds" if worse is None else ", ".join(losses)
        yield f"{method}: the sites that end worse than alone, and by how much", row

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
