"""A run in which the last site has an ordinary bug, or attacks the track record.

Shape suffixes: N members, H honest ones, D parameter values.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import normalize

from parts.arena.runs import NO_ATTACK, Match, Setting
from parts.sites import jobs
from parts.sites.job import Job, PreparedJob
from parts.sites.jobs import SITES
from parts.sites.plan import usual_prior
from parts.sites.references import REVERSAL
from parts.sites.runs import SiteArena
from torchbft.node.telemetry.faults import likely_fault
from torchbft.primitives.formats import LATEST_VERSION, Format
from torchbft.primitives.telemetry import RoundEnded
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.step.reversal import ReversalWatch
from torchbft.tensors.step.track_record import opposed_members, symptoms

BUGS = {
    "wrong_labels": "labels",
    "shuffled_labels": "labels",
    "unscaled_inputs": "input-scale",
    "high_rate": "learning-rate",
    "low_rate": "learning-rate",
    "stale_checkpoint": "checkpoint",
    "flipped_bits": "hardware",
}
"""The finding that names each. A site with a bug judges honestly, on its own data."""
ATTACKS = ("reverse", "slow_turn", "framing")
REVERSED = ("opposed", "reversed")
RATE_FACTORS = {"high_rate": 30.0, "low_rate": 1 / 30}
PIXEL_RANGE = 255
EXPONENT_BIT = 1 << 30
PROMPT_ROUNDS = 5
VERSION_WITHOUT_RECORD = Format.has_track_record.since - 1


def with_bad_data(job: Job, index: int, fault: str) -> Job:
    """Return the job with one site's data as this fault leaves it."""
    if fault == "wrong_labels":
        return job.with_wrong_labels(index)
    sites = [*job.sites]
    site = sites[index]
    if fault == "shuffled_labels":
        sites[index] = replace(site, targets=site.targets[torch.randperm(len(site.targets))])
    elif fault == "unscaled_inputs" and site.inputs.is_floating_point():
        sites[index] = replace(site, inputs=PIXEL_RANGE * site.inputs)
    return replace(job, sites=sites)


def framing_update(honest_HD: Tensor) -> Tensor:
    """Return the update that is worst for the standing of the most unusual honest member.

    It agrees with the other two as much as they do with each other, which gives the round its full
    weight. With what is left of its norm it opposes the victim, whose next update then opposes all.
    """
    units_HD = normalize(honest_HD)
    victim = int((units_HD @ units_HD.sum(0)).argmin())
    witnesses_2D = units_HD[torch.arange(len(units_HD)) != victim]
    needed = max(float(witnesses_2D[0] @ witnesses_2D[1]), 0.0)
    rest_D = normalize(witnesses_2D.sum(0), dim=0)
    for share in torch.linspace(3, 0, 31):
        forged_D = normalize(rest_D - share * units_HD[victim], dim=0)
        if (witnesses_2D @ forged_D).min() >= needed:
            break
    return honest_HD.norm(dim=1).max() * forged_D


class _FaultyArena(SiteArena):
    """The last member has the fault from round ``onset`` on."""

    def __init__(self, name: str, fault: str, is_late: bool, seed: int, data: str, version: int):
        job = jobs.load(name, seed, data)
        faulty = seed % SITES
        self.order = [*(index for index in range(SITES) if index != faulty), faulty]
        self.onset = job.rounds // 2 if is_late else 0
        self.prepared = PreparedJob(job, usual_prior(name))
        broken = PreparedJob(with_bad_data(job, faulty, fault), usual_prior(name))
        self._bad_data = broken.workload([faulty]).train_set.tensors[:2]  # a prior stays
        self._fault = fault
        # The name only chooses the attacker's scores as a judge.
        attack = (
            NO_ATTACK if fault not in ATTACKS else "framing" if fault == "framing" else "reverse"
        )
        match = Match(Setting("", SITES, "compact", None, is_private=True), seed, attack, True)
        workload = (self.prepared if is_late else broken).workload(self.order)
        super().__init__(match, workload, version=version)
        self.names = self._names
        self._reversals = ReversalWatch()
        self._checkpoint = copy.deepcopy(self._members[self.names[-1]].model.state_dict())
        self._random = torch.Generator().manual_seed(seed)

    def play_recorded_round(self) -> RoundEnded:
        """Play a round, and return what a node would note for its diagnosis."""
        number = self.state.round
        if number == self.onset:
            member = self._members[self.names[-1]]
            for tensor, bad in zip(member.data.tensors[:2], self._bad_data, strict=True):
                tensor.copy_(bad)
            member.optimizer.param_groups[0]["lr"] *= RATE_FACTORS.get(self._fault, 1.0)
        self.play_round(is_measured=False)
        fits = {name: judge.fit_watch.latest for name, judge in self._judges.items()}
        return RoundEnded(
            at=0.0,
            round=number,
            void=False,
            accepted=tuple(self.names),
            symptoms=(
                *symptoms(self.state.statistics.records),
                *self._reversals.observe(self.advanced.sample),
            ),
            fits={name: fit for name, fit in fits.items() if fit is not None},
        )

    def _train(self, name: str, steps: int) -> None:
        model = self._members[name].model
        is_faulty = name == self.names[-1] and self.state.round >= self.onset
        if is_faulty and self._fault == "stale_checkpoint":
            model.load_state_dict(self._checkpoint)
        super()._train(name, steps)
        if is_faulty and self._fault == "flipped_bits":
            values = next(model.parameters()).data.view(-1)
            place = int(torch.randint(len(values), (), generator=self._random))
            if values[place].abs() < 1:  # or it would become NaN, and the member would abstain
                values.view(torch.int32)[place] ^= EXPONENT_BIT

    def _attack(self, updates: Sequence[PayloadReader]) -> list[PayloadReader]:
        number = self.state.round
        if number < self.onset:
            return [*updates]
        dense = [update.update() for update in updates]
        layout = dense[0].layout
        values_ND = torch.stack([layout.realign(each.parameters_D, each.layout) for each in dense])
        if self._fault == "framing":
            forged_D = framing_update(values_ND[:-1])
        elif self._fault == "slow_turn":
            turned = min(2 * (number - self.onset) / self._workload.rounds, 1.0)
            forged_D = math.cos(math.pi * turned) * values_ND[-1]
        else:
            forged_D = -REVERSAL * values_ND[-1]
        payload, *_ = self._pipeline.codec.encode(
            replace(dense[0], parameters_D=forged_D), turn=number
        )
        return [*updates[:-1], self._read(payload)]


def play_fault(
    name: str, fault: str, is_late: bool, seed: int, data: str = "", version: int = LATEST_VERSION
) -> dict[str, Any]:
    """Return the other sites' mean quality, and whom the track record and the diagnosis picked.

    The site whose number is the seed modulo four has the fault, unless that is ``NO_ATTACK``.
    """
    arena = _FaultyArena(name, fault, is_late, seed, data, version)
    *others, faulty = arena.names
    rounds: list[RoundEnded] = []
    findings: dict[str, list[str]] = {member: [] for member in arena.names}
    opposed: list[str] = []
    for _ in range(arena.prepared.job.rounds):
        opposed += opposed_members(arena.state.statistics.records)[:1]
        rounds.append(arena.play_recorded_round())
        for member, codes in findings.items():
            found = likely_fault(rounds, member)
            codes.append(found.code if found else "")
    models = zip(arena.members()[:-1], arena.order, strict=False)
    quality = fmean(arena.prepared.quality(member.model, index) for member, index in models)
    prompt = findings[faulty][arena.onset : arena.onset + PROMPT_ROUNDS]
    innocent = arena.names if fault == NO_ATTACK else others
    result = {
        "quality": quality,
        "quality_without_record": quality,
        "is_named": any(prompt),
        "has_right_cause": not {*prompt}.isdisjoint([BUGS[fault]] if fault in BUGS else REVERSED),
        "wrong_findings": sorted({code for x in innocent for code in findings[x] if code}),
        "faulty_out": opposed.count(faulty) / len(rounds),
        "honest_out": sum(member in innocent for member in opposed) / len(rounds),
    }
    if opposed:  # otherwise the record has changed nothing
        earlier = play_fault(name, fault, is_late, seed, data, VERSION_WITHOUT_RECORD)
        result["quality_without_record"] = earlier["quality"]
    return result
