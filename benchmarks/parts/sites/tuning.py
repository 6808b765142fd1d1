"""Choose the references' settings for each job, on seeds that are not published."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from statistics import fmean

from support.results import Results

from parts.arena.runs import NO_ATTACK
from parts.sites import jobs
from parts.sites.job import PreparedJob
from parts.sites.plan import LARGE_JOBS, usual_prior
from parts.sites.references import FEDAVG
from parts.sites.runs import METHODS, site_qualities

STRATEGIES = (
    FEDAVG,
    *(f"FedAvgM {momentum}" for momentum in (0.3, 0.6, 0.8, 0.9)),
    *(f"FedAdam {rate}" for rate in (0.01, 0.03, 0.1)),
)
LENGTHS = tuple(f"{2.0**power:g}" for power in range(-1, 6))
"""Of pooled training, in multiples of a member's steps."""
LEAST_GAIN = 0.5
"""Pooled training has stopped gaining once four times the steps add no more points than this."""
UNTUNED = {"flower": "FedAvgM 0.6", "pooled": "1"}


def mean_quality(name: str, method: str, variant: str, seed: int, data: str) -> float:
    """Return the mean site's quality without an attacker."""
    prepared = PreparedJob(jobs.load(name, seed, data), usual_prior(name))
    sites = range(jobs.SITES)
    members = METHODS[method](prepared.workload(sites), seed, NO_ATTACK, variant)
    return fmean(site_qualities(prepared, members, sites))


def tune(results: Results, data_of: Mapping[str, str]) -> dict[str, dict[str, str]]:
    """Return the best variant of each method, by job. ``data_of`` has each job's directory."""

    def measure(
        method: str, names: Iterable[str], variants: Iterable[str]
    ) -> dict[str, dict[str, float]]:
        calls = [
            (name, method, variant, seed, data_of[name])
            for name in names
            for variant in variants
            for seed in range(1 if name in LARGE_JOBS else 3)
        ]
        found: dict[str, dict[str, list[float]]] = {}
        for (name, _, variant, *_), quality in zip(
            calls, results.map(mean_quality, calls), strict=True
        ):
            found.setdefault(name, {}).setdefault(variant, []).append(quality)
        return {name: {x: fmean(each) for x, each in own.items()} for name, own in found.items()}

    strategies = measure("flower", data_of, STRATEGIES)
    lengths = measure("pooled", data_of, LENGTHS[:3])
    for length in LENGTHS[3:]:
        gaining = [name for name, found in lengths.items() if _is_gaining([*found.values()])]
        for name, found in measure("pooled", gaining, [length]).items():
            lengths[name] |= found
    return {x: {"flower": _best(strategies[x]), "pooled": _best(lengths[x])} for x in data_of}


def _is_gaining(qualities: list[float]) -> bool:
    return max(qualities[-2:]) > max(qualities[:-2]) + LEAST_GAIN


def _best(qualities: Mapping[str, float]) -> str:
    return max(qualities, key=qualities.__getitem__)
