"""One method on one job and seed. The site whose number is the seed modulo four attacks."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import combinations, cycle
from statistics import fmean
from typing import Any

from torch.utils.data import TensorDataset

from parts.arena.runs import HONEST_ALONE, NO_ATTACK, Arena, Match, Member, Setting
from parts.sites import gossip, jobs, references
from parts.sites.job import PreparedJob, SiteWorkload
from parts.sites.jobs import SITES
from parts.sites.references import REVERSAL, REVERSE
from torchbft.pytorch.tuning.own_model import RATE_SHARE, tune_copy
from torchbft.pytorch.tuning.samples import Samples
from torchbft.tensors.compression.reader import PayloadReader

WRONG_LABELS = "wrong_labels"
BLIND_ATTACKS = (WRONG_LABELS, REVERSE)
"""These need no knowledge of the defence, so they run against the references too."""
ATTACKS = (*BLIND_ATTACKS, "shunning", "descending", "erasing")
WORST_PAIR = "worst_pair"
TUNED = {"torchbft": "torchbft_tuned", "flower": "flower_tuned"}
"""The methods after which each site tunes the model, and the names of the results."""

Qualities = list[float | None]
"""Each site's held-out quality, or None for the attacker."""


class SiteArena(Arena):
    """A site with wrong labels sends what it has trained, and defends that as a judge."""

    def members(self) -> list[Member]:
        """Return the members, with the agreed model."""
        for member in self._members.values():
            self.state.load_into(member.model)
        return [*self._members.values()]

    def _new_member(self, index: int, data: TensorDataset) -> Member:
        return self._workload.member(self._match.seed, index)

    def _attack(self, updates: Sequence[PayloadReader]) -> list[PayloadReader]:
        return [*updates] if self._match.attack == WRONG_LABELS else super()._attack(updates)


def _torchbft(workload: SiteWorkload, seed: int, attack: str, **tables: Any) -> list[Member]:
    """The defaults for private data. Fewer than four members have f = 0, and do not screen."""
    count = len(workload.datasets)
    setting = Setting("", count, "compact", None, is_private=True)
    is_screened = count == SITES and "f" not in tables
    arena = SiteArena(Match(setting, seed, attack, is_screened), workload, **tables)
    for _ in range(workload.rounds):
        arena.play_round(is_measured=False)
    return arena.members()


def _trusting(workload: SiteWorkload, seed: int, attack: str) -> list[Member]:
    """``--trust-all``, with each site's samples as its ``--member-weight``."""
    weights = {f"peer-{index:02d}": len(data) for index, data in enumerate(workload.datasets)}
    aggregation = {"codec": "compact", "member_weights": weights}
    return _torchbft(workload, seed, attack, f=0, aggregation=aggregation)


def _gossip(workload: SiteWorkload, seed: int, attack: str) -> list[Member]:
    factor = -REVERSAL if attack == REVERSE else 1.0
    members = references.new_members(workload, seed)
    gossip.train(workload, members, seed, factor)
    return members[:1]


METHODS = {
    "alone": references.alone,
    "pooled": references.pooled,
    "fedavg": references.federated,
    "flower": references.federated,
    "multi_krum": partial(references.federated, has_krum=True),
    "torchbft": _torchbft,
    "trusting": _trusting,
    "gossip": _gossip,
}
"""Each returns the trained members. If they are fewer than the sites, all have the same model."""


def _tune(workload: SiteWorkload, member: Member) -> None:
    """Do what ``Swarm.tune`` does by default."""
    for group in member.optimizer.param_groups:
        group["lr"] *= RATE_SHARE
    training, held_out = Samples.all_of(member.data, None).split()
    loss = partial(workload.loss, member.model)
    tuned, _, _ = tune_copy(
        member.model, loss, [member.optimizer], training, held_out, workload.batch_size
    )
    member.model.load_state_dict(tuned.state_dict())


def site_qualities(
    prepared: PreparedJob, members: Sequence[Member], sites: Sequence[int]
) -> list[float]:
    """Return these sites' held-out qualities. One member may stand for all."""
    return [prepared.quality(member.model, site) for site, member in zip(sites, cycle(members))]


def play(
    name: str, prior: str, method: str, attack: str, seed: int, variant: str = "", data: str = ""
) -> dict[str, Qualities]:
    """Return each site's quality with a method, and after tuning if it has a name in ``TUNED``.

    ``HONEST_ALONE`` and ``WORST_PAIR`` count as attacks.
    """
    job = jobs.load(name, seed, data)
    attacker = seed % SITES
    honest = [index for index in range(SITES) if index != attacker]
    if attack == WRONG_LABELS:
        job = job.with_wrong_labels(attacker)
    prepared = PreparedJob(job, prior)
    everyone = [*honest, attacker]
    measured = everyone if attack == NO_ATTACK else honest

    def qualities(members: Sequence[Member]) -> Qualities:
        found = dict(zip(measured, site_qualities(prepared, members, measured), strict=True))
        return [*map(found.get, range(SITES))]

    def without_attacker(sites: Sequence[int]) -> Qualities:
        return qualities(METHODS[method](prepared.workload(sites), seed, NO_ATTACK))

    if attack == WORST_PAIR:
        pairs = map(without_attacker, combinations(honest, 2))
        return {method: min(pairs, key=lambda found: fmean(x for x in found if x is not None))}
    if attack == HONEST_ALONE:
        return {method: without_attacker(honest)}

    workload = prepared.workload(everyone)
    members = METHODS[method](workload, seed, attack, *filter(None, [variant]))
    results = {method: qualities(members)}
    if method in TUNED:
        for member in members[: len(measured)]:
            _tune(workload, member)
        results[TUNED[method]] = qualities(members)
    return results
