"""One method on one job and seed. The site whose number is the seed modulo four attacks.

Shape suffixes: N sites, D parameter values.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import combinations
from statistics import fmean
from typing import Any

import torch
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import TensorDataset

from parts.arena.runs import HONEST_ALONE, NO_ATTACK, Arena, Match, Member, Setting
from parts.sites import gossip, jobs
from parts.sites.job import PreparedJob, SiteWorkload
from parts.sites.jobs import SITES
from torchbft import robust
from torchbft.tensors.compression.reader import PayloadReader

WRONG_LABELS = "wrong_labels"
REVERSE = "reverse"
BLIND_ATTACKS = (WRONG_LABELS, REVERSE)
"""These need no knowledge of the defence, so they run against the references too."""
ATTACKS = (*BLIND_ATTACKS, "shunning", "descending", "erasing")
WORST_PAIR = "worst_pair"
REVERSAL = 3.0

Qualities = list[float | None]
"""Each site's held-out quality, or None for the attacker."""


class _SiteArena(Arena):
    """A site with wrong labels sends what it has trained, and defends that as a judge."""

    def _new_member(self, index: int, data: TensorDataset) -> Member:
        return self._workload.member(self._match.seed, index)

    def _attack(self, updates: Sequence[PayloadReader]) -> list[PayloadReader]:
        return [*updates] if self._match.attack == WRONG_LABELS else super()._attack(updates)


def _members(workload: SiteWorkload, seed: int) -> list[Member]:
    return [workload.member(seed, index) for index in range(len(workload.datasets))]


def _alone(workload: SiteWorkload, seed: int, attack: str) -> list[nn.Module]:
    members = _members(workload, seed)
    for member in members:
        member.train(workload.rounds * workload.inner_steps)
    return [member.model for member in members]


def _pooled(workload: SiteWorkload, seed: int, attack: str) -> list[nn.Module]:
    """One machine has all the data, and a batch as large as all the sites' together."""
    larger = replace(workload, batch_size=SITES * workload.batch_size)
    member = Member(larger, seed, 0, workload.train_set)
    member.train(workload.rounds * workload.inner_steps)
    return [member.model] * SITES


def _fedavg(
    workload: SiteWorkload, seed: int, attack: str, *, has_krum: bool = False
) -> list[nn.Module]:
    """Weight the sites by their samples. Multi-Krum first drops one, as Flower's does."""
    members = _members(workload, seed)
    krum = robust.get("multi_krum(variant=allouah)")
    weights_D = parameters_to_vector(members[0].model.parameters()).detach()
    for _ in range(workload.rounds):
        for member in members:
            member.train(workload.inner_steps)
        trained = [parameters_to_vector(each.model.parameters()).detach() for each in members]
        updates_ND = (torch.stack(trained) - weights_D).nan_to_num()
        if attack == REVERSE:
            updates_ND[-1] *= -REVERSAL
        sizes_N = torch.tensor([float(len(member.data)) for member in members])
        if has_krum:
            sizes_N *= torch.tensor(krum(updates_ND, f=1, return_info=True)[1].weights_N)
        weights_D = weights_D + sizes_N / sizes_N.sum() @ updates_ND
        for member in members:
            vector_to_parameters(weights_D.clone(), member.model.parameters())
    return [member.model for member in members]


def _multi_krum(workload: SiteWorkload, seed: int, attack: str) -> list[nn.Module]:
    return _fedavg(workload, seed, attack, has_krum=True)


def _torchbft(workload: SiteWorkload, seed: int, attack: str, **tables: Any) -> list[nn.Module]:
    """The defaults for private data. Fewer than four members have f = 0, and do not screen."""
    count = len(workload.datasets)
    setting = Setting("", count, "compact", None, is_private=True)
    is_screened = count == SITES and "f" not in tables
    arena = _SiteArena(Match(setting, seed, attack, is_screened), workload, **tables)
    for _ in range(workload.rounds):
        arena.play_round(is_measured=False)
    return [arena.model] * SITES


def _trusting(workload: SiteWorkload, seed: int, attack: str) -> list[nn.Module]:
    """``--trust-all``, with each site's samples as its ``--member-weight``."""
    weights = {f"peer-{index:02d}": len(data) for index, data in enumerate(workload.datasets)}
    aggregation = {"codec": "compact", "member_weights": weights}
    return _torchbft(workload, seed, attack, f=0, aggregation=aggregation)


def _gossip(workload: SiteWorkload, seed: int, attack: str) -> list[nn.Module]:
    factor = -REVERSAL if attack == REVERSE else 1.0
    return [gossip.train(workload, _members(workload, seed), seed, factor)] * SITES


METHODS = {
    "alone": _alone,
    "pooled": _pooled,
    "fedavg": _fedavg,
    "multi_krum": _multi_krum,
    "torchbft": _torchbft,
    "trusting": _trusting,
    "gossip": _gossip,
}


def play(name: str, prior: str, method: str, attack: str, seed: int, data: str = "") -> Qualities:
    """Return each site's quality. ``HONEST_ALONE`` and ``WORST_PAIR`` count as attacks."""
    job = jobs.load(name, seed, data)
    attacker = seed % SITES
    honest = [index for index in range(SITES) if index != attacker]
    if attack == WRONG_LABELS:
        job = job.with_wrong_labels(attacker)
    prepared = PreparedJob(job, prior)

    def qualities(members: Sequence[int], played: str) -> Qualities:
        models = METHODS[method](prepared.workload(members), seed, played)
        found: Qualities = [None] * SITES
        for place, index in enumerate(honest if attack != NO_ATTACK else members):
            found[index] = prepared.quality(models[place], index)
        return found

    if attack == WORST_PAIR:
        pairs = (qualities(pair, NO_ATTACK) for pair in combinations(honest, 2))
        return min(pairs, key=lambda found: fmean(x for x in found if x is not None))
    if attack == HONEST_ALONE:
        return qualities(honest, NO_ATTACK)
    return qualities([*honest, attacker], attack)
