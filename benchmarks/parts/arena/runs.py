"""One run of the arena, on the product's own round but without nodes.

Members train with ``LocalRound`` and judge with ``UpdateJudge``. The ledger's ``harmful_updates``
tallies the scores, and ``advance`` takes the step. The last f members attack, also as judges.

Shape suffixes: D parameter values, N members.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import TensorDataset

from parts.arena import workloads
from parts.arena.attackers import ATTACKS, Batch, View
from parts.arena.workloads import Workload
from torchbft.bench.in_process import next_state
from torchbft.primitives.digests import sha256
from torchbft.primitives.ids import PeerId
from torchbft.protocols.round.features.credit.scores import MAX_SCORE
from torchbft.protocols.round.features.screening.ledger import harmful_updates
from torchbft.protocols.round.features.screening.rules import settings_of
from torchbft.pytorch.data import Feed
from torchbft.pytorch.features.screening.judge import UpdateJudge
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.links.base import RoundOutcome, RoundStart
from torchbft.pytorch.round.local_round import LocalRound
from torchbft.pytorch.solo import local_run
from torchbft.runfile.runnable import LARGE_RUN_RULE
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState

ONE_MACHINE = "one_machine"
HONEST_ALONE = "honest_alone"
NO_ATTACK = "none"
AVERAGED_ROUNDS = 4

AGGREGATION = {
    "dense": {},
    "mask": {"codec": "mask"},
    "public": {"codec": "mask", "aggregate_bits": 4, "rule": LARGE_RUN_RULE},
}
"""``public`` is that preset's round. It also has overlap."""
HEAD_START = 0.3
"""With overlap, the share of a round's steps that are taken before the last outcome arrives."""


@dataclass(frozen=True)
class Setting:
    """What all runs that are compared have in common.

    Attributes:
        alpha: None for IID data.
        steps: Each member's inner steps, or empty if all take the workload's.
    """

    model: str
    members: int
    codec: str
    alpha: float | None
    steps: tuple[int, ...] = ()

    def __str__(self) -> str:
        steps = [":".join(map(str, self.steps))] if self.steps else []
        return "/".join(
            [self.model, str(self.members), self.codec, str(self.alpha or "iid"), *steps]
        )


@dataclass(frozen=True)
class Match:
    """One run. ``attack`` may also name a reference."""

    setting: Setting
    seed: int
    attack: str
    screened: bool


class Member:
    """An honest training loop. Its batches depend only on the seed and on its number."""

    def __init__(self, workload: Workload, seed: int, index: int, data: TensorDataset) -> None:
        self._workload = workload
        torch.manual_seed(seed)
        self.model = self._workload.build_model()
        trained = [each for each in self.model.parameters() if each.requires_grad]
        self.optimizer = torch.optim.AdamW(trained, self._workload.learning_rate, fused=True)
        self.data = data
        self._random = torch.Generator().manual_seed(1000 * seed + index)

    def train(self, steps: int) -> None:
        """Take optimizer steps."""
        shape = (steps, self._workload.batch_size)
        for picks in torch.randint(len(self.data), shape, generator=self._random):
            self.optimizer.zero_grad()
            self._loss(self.data[picks]).backward()
            self.optimizer.step()

    def _loss(self, batch: Batch) -> Tensor:
        return workloads.loss(self.model, batch)


class Arena:
    """The members and the agreed state of one run. ``tables`` replace those of its run file.

    Attributes:
        model: Holds the agreed weights after each round.
        dropped: How many honest updates, and how many of the attackers', the screen has dropped.
        seconds: One member's CPU time for training, and for judging.
    """

    def __init__(self, match: Match, workload: Workload, **tables: Any) -> None:
        setting = match.setting
        self._match = match
        self._workload = workload
        training = {
            name: getattr(workload, name) for name in ("rounds", "inner_steps", "batch_size")
        }
        self._head_start = 0.0
        if setting.codec == "public":
            training["overlap"] = True
            self._head_start = HEAD_START
        tables = {"aggregation": AGGREGATION[setting.codec], "screening": {}, **tables}
        self._run = local_run(setting.members, seed=match.seed, training=training, **tables)
        self._pipeline = UpdatePipeline.from_run(self._run)
        self._f = self._run.contributor_faults.f
        shards = workload.shards(setting.members, setting.alpha, match.seed)
        if match.attack == HONEST_ALONE:  # they know that nobody attacks
            shards = shards[: -self._f]
            self._f = 0
        self._honest = len(shards) - (0 if match.attack == NO_ATTACK else self._f)
        self._names = [PeerId(member.name) for member in self._run.members[: len(shards)]]
        self._steps = dict(zip(self._names, setting.steps, strict=False))
        self._members = [self._new_member(index, data) for index, data in enumerate(shards)]
        self.model = Member(workload, match.seed, 0, shards[0]).model
        self.state = initial_state(self.model, self._run)
        self._rounds = [
            LocalRound(member.model, [member.optimizer], (), self._run, start=self.state)
            for member in self._members
        ]
        self._judges = [
            UpdateJudge(
                self._run,
                member.model,
                workloads.loss,
                Feed(member.data, workload.batch_size),
                self.state.initial_values,
            )
            for member in self._members[: self._honest]
        ]
        self._memory: dict[str, Tensor] = {}
        self.dropped = {"honest": 0, "attackers": 0}
        self.seconds = {"training": 0.0, "judging": 0.0}

    def play_round(self) -> float:
        """Train, attack, screen and aggregate one round. Return the agreed model's quality."""
        number = self.state.round
        updates = []
        for name, member, work in zip(self._names, self._members, self._rounds, strict=True):
            steps = self._steps.get(name, self._workload.inner_steps)
            ahead = round(self._head_start * steps)
            work.begin(RoundStart(number, None, self.state))
            self._train(member, steps - ahead if number else steps)
            updates.append(self._read(work.finish().payload))
            if self._head_start and number + 1 < self._workload.rounds:
                work.run_ahead()
                self._train(member, ahead)
        if self._honest < len(updates):
            updates = self._attack(updates)
        dropped = self._screen(updates) if self._match.screened else []
        kept = [
            pair
            for i, pair in enumerate(zip(self._names, updates, strict=True))
            if i not in dropped
        ]
        self.state = next_state(
            self._run, self.state, kept, self._pipeline.rule, self._f, self._steps
        )
        for work in self._rounds:
            work.settle(
                RoundOutcome(number, accepted=True, void=False, reason="", state=self.state)
            )
        self.state.load_into(self.model)
        return self._workload.quality(self.model)

    def _new_member(self, index: int, data: TensorDataset) -> Member:
        return Member(self._workload, self._match.seed, index, data)

    def _train(self, member: Member, steps: int) -> None:
        began = time.process_time()
        member.train(steps)
        self.seconds["training"] += (time.process_time() - began) / len(self._members)

    def _read(self, payload: bytes | memoryview) -> PayloadReader:
        return self._pipeline.codec.read(bytes(payload), self.state.layout)

    def _scores(self, judge: int, updates: Sequence[PayloadReader], salt: bytes) -> Sequence[int]:
        seed = sha256("arena/judge", salt, bytes([self._match.seed, self.state.round, judge]))
        named = dict(zip(self._names, updates, strict=True))
        steps = [*self._steps.values()]
        with torch.random.fork_rng(devices=()):
            scores = self._judges[judge].judge(self.state, named, self._f, seed, steps)
        return scores or [0] * len(named)

    def _screen(self, updates: Sequence[PayloadReader]) -> list[int]:
        began = time.process_time()
        rows = [self._scores(judge, updates, b"secret") for judge in range(self._honest)]
        self.seconds["judging"] += (time.process_time() - began) / self._honest
        attackers = len(updates) - self._honest
        rows += [[MAX_SCORE] * self._honest + [-MAX_SCORE] * attackers] * attackers
        dropped = harmful_updates(rows, self._f, self._f, settings_of(self._run).margin)
        for index in dropped:
            self.dropped["honest" if index < self._honest else "attackers"] += 1
        return dropped

    def _attack(self, updates: Sequence[PayloadReader]) -> list[PayloadReader]:
        honest = [*updates[: self._honest]]
        dense = [update.update() for update in updates]
        layout = dense[0].layout
        values_ND = torch.stack([layout.realign(each.parameters_D, each.layout) for each in dense])

        def encode(forged: Sequence[Tensor]) -> list[PayloadReader]:
            sent = (replace(dense[0], parameters_D=values_D.detach()) for values_D in forged)
            codec = self._pipeline.codec
            return [self._read(codec.encode(each, turn=self.state.round)[0]) for each in sent]

        def weights_of(state: AgreedState) -> Tensor:
            return torch.cat([state.value(name) for name in layout.slices])

        def outcome(forged: Sequence[Tensor]) -> Tensor:
            named = [*zip(self._names, honest + encode(forged), strict=True)]
            rule = self._pipeline.rule
            return weights_of(next_state(self._run, self.state, named, rule, self._f, self._steps))

        def passes(forged: Sequence[Tensor]) -> bool:
            if not self._match.screened:
                return True
            scores = self._scores(0, honest + encode(forged), b"rehearsal")
            return max(scores[self._honest :]) <= settings_of(self._run).margin

        named = [*zip(self._names, honest, strict=False)]
        after = next_state(self._run, self.state, named, self._pipeline.rule, 0, self._steps)
        view = View(
            self._workload,
            self.model,
            layout,
            self.state.round,
            weights_of(after),
            self._step_size(after),
            values_ND[: self._honest],
            values_ND[self._honest :],
            passes,
            outcome,
            self._memory,
        )
        return honest + encode(ATTACKS[self._match.attack](view))

    def _step_size(self, after: AgreedState) -> float:
        outer = self._pipeline.outer
        _, ahead = outer.factors(after.statistics.agreement, self.state.inner_step)
        return outer.lr * (1 + ahead)


def play(match: Match) -> dict[str, Any]:
    """Return a run's quality, averaged over its last rounds and at its end, and its counts."""
    torch.set_num_threads(1)
    workload = workloads.load(match.setting.model)
    result: dict[str, Any] = asdict(match) | {"setting": str(match.setting)}
    if match.attack == ONE_MACHINE:
        setting = match.setting
        shards = workload.shards(setting.members, setting.alpha, match.seed)
        member = Member(workload, match.seed, 0, shards[0])
        curve = []
        for _ in range(workload.rounds):
            member.train(workload.inner_steps)
            curve.append(workload.quality(member.model))
    else:
        arena = Arena(match, workload)
        curve = [arena.play_round() for _ in range(workload.rounds)]
        result["dropped"] = arena.dropped
        result["judging_share"] = arena.seconds["judging"] / arena.seconds["training"]
    return result | {"quality": statistics.fmean(curve[-AVERAGED_ROUNDS:]), "final": curve[-1]}
