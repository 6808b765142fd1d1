"""The runs that the benchmark needs for each job."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from parts.arena.runs import HONEST_ALONE, NO_ATTACK
from parts.sites.job import BALANCED, NO_PRIOR, PRIOR
from parts.sites.jobs import SITES
from parts.sites.runs import ATTACKS, BLIND_ATTACKS, WORST_PAIR

FIRST_SEED = 20
SEEDS = 10
"""For a small job without an attacker. All else has one seed for each site."""
LARGE_JOBS = ("dirichlet_0.5", "dirichlet_0.1")
WITHOUT_CLASSES = ("forecasts", "language", "survival")
SKEWED_CLASSES = ("hospitals", "own_classes", *LARGE_JOBS)
UNEQUAL_SIZES = ("sizes", "one_large")
ATTACKED_WITHOUT_PRIOR = "dirichlet_0.5"


class Case(NamedTuple):
    """One run."""

    job: str
    prior: str
    method: str
    attack: str
    seed: int


def usual_prior(job: str) -> str:
    """Return what a user would choose."""
    return NO_PRIOR if job in WITHOUT_CLASSES else PRIOR


def cases(job: str, *, is_short: bool) -> Iterator[Case]:
    """Yield a job's runs."""
    seeds = 1 if is_short else SITES if job in LARGE_JOBS else SEEDS
    for number in range(seeds):
        seed = FIRST_SEED + number
        yield from (Case(job, *each, NO_ATTACK, seed) for each in _unattacked(job))
        if number < SITES:
            yield from (Case(job, *each, seed) for each in _attacked(job))


def _unattacked(job: str) -> Iterator[tuple[str, str]]:
    prior = usual_prior(job)
    for method in ("alone", "pooled", "fedavg", "flower", "multi_krum", "torchbft", "gossip"):
        yield prior, method
    if job in UNEQUAL_SIZES:
        yield prior, "trusting"
    for method in ("fedavg", "torchbft"):
        if prior != NO_PRIOR:
            yield NO_PRIOR, method
        if job in SKEWED_CLASSES:
            yield BALANCED, method


def _attacked(job: str) -> Iterator[tuple[str, str, str]]:
    prior = usual_prior(job)
    for attack in (HONEST_ALONE, *ATTACKS):
        yield prior, "torchbft", attack
        if job == ATTACKED_WITHOUT_PRIOR:
            yield NO_PRIOR, "torchbft", attack
    yield prior, "torchbft", WORST_PAIR
    for method in ("fedavg", "multi_krum", "gossip"):
        for attack in BLIND_ATTACKS:
            yield prior, method, attack
