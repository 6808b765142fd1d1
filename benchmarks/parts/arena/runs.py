"""One run of the arena, on the product's own round but without nodes.

The last f members attack, also as judges.

Shape suffixes: D parameter values, N members, G groups of samples.
"""

from __future__ import annotations

import copy
import math
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import Any

import msgspec
import torch
from torch import Tensor
from torch.utils.data import TensorDataset

from parts.arena import workloads
from parts.arena.attackers import ATTACKS, FRAMING
from parts.arena.view import Defence, View
from parts.arena.workloads import Batch, Workload
from torchbft.bench.in_process import Cohort
from torchbft.features.scoring.attacks import false_scores
from torchbft.features.screening.ledger.attempts import ScreeningQuestion
from torchbft.features.screening.trainer.approximation import approximate
from torchbft.features.screening.trainer.judge import UpdateJudge
from torchbft.pytorch.data import Feed
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.links.base import RoundStart
from torchbft.pytorch.round.local_round import LocalRound
from torchbft.pytorch.solo import local_run
from torchbft.runfile.planner.codecs import FIFTHS, TWO_BITS, profile_of
from torchbft.runfile.planner.optimizers import ADAMW
from torchbft.runfile.runnable import LARGE_RUN_RULE
from torchbft.tensors.candidates import RoundCandidates
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState

ONE_MACHINE = "one_machine"
HONEST_ALONE = "honest_alone"
NO_ATTACK = "none"
AVERAGED_ROUNDS = 4
PLANNED_OPTION = "planned="

AGGREGATION = {
    "dense": {},
    "compact": {"codec": "compact"},
    "mask": {"codec": "mask"},
    "twobit": {"codec": TWO_BITS.name},
    "fifths": {"codec": FIFTHS.name},
    "public": {"codec": "mask", "aggregate_bits": 4, "rule": LARGE_RUN_RULE},
    "public-twobit": {"codec": TWO_BITS.name, "aggregate_bits": 4, "rule": LARGE_RUN_RULE},
}
"""``public`` is that preset's round. It also has overlap."""
REHEARSING_JUDGES = 3
"""In an attacker's rehearsal, further honest judges repeat the scores of so many."""
HEAD_START = 0.3
"""With overlap, the share of a round's steps that are taken before the last outcome arrives."""


@dataclass(frozen=True)
class Setting:
    """What all runs that are compared have in common.

    Attributes:
        alpha: None for IID data.
        steps: Each member's inner steps, of which the most replace the workload's. Or empty.
        rounds: Replaces the workload's, unless it is 0.
        is_late: The first member misses every second round, the last one among them.
        planned: If set, the run has the planner's outer optimizer, and a head start of so many
            percent of a round.
        is_private: The run has the defaults for private data, and not those for shared data.
    """

    model: str
    members: int
    codec: str
    alpha: float | None
    steps: tuple[int, ...] = ()
    rounds: int = 0
    is_late: bool = False
    planned: int | None = None
    is_private: bool = False

    def __str__(self) -> str:
        parts = [self.model, self.members, self.codec, self.alpha or "iid"]
        options = [":".join(map(str, self.steps)), self.rounds, "late" * self.is_late]
        options.append("private" * self.is_private)
        options.append("" if self.planned is None else f"{PLANNED_OPTION}{self.planned}")
        return "/".join(map(str, [*parts, *filter(None, options)]))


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
        return self._workload.loss(self.model, batch)


class Arena:
    """The members and the agreed state of one run. ``tables`` replace those of its run file.

    Attributes:
        model: Holds the agreed weights after each round.
        dropped: How many honest updates, and how many of the attackers', the screen has dropped.
        counts: The honest updates and exclusions, the rounds with a trial, and those that kept the
            old model.
        seconds: One member's CPU time for training, and for judging.
    """

    def __init__(self, match: Match, workload: Workload, **tables: Any) -> None:
        setting = match.setting
        self._match = match
        self._workload = workload
        training = {
            name: getattr(workload, name) for name in ("rounds", "inner_steps", "batch_size")
        }
        defaults = {"aggregation": AGGREGATION[setting.codec], "screening": {}}
        if setting.is_private:
            defaults["data"] = {"mode": "private"}
            defaults["screening"] = {"excuse_dilution": True}
        tables = defaults | tables
        self._head_start = HEAD_START if setting.codec.startswith("public") else 0.0
        if setting.planned is not None:
            self._head_start = setting.planned / 100
            codec = profile_of(tables["aggregation"].get("codec", "float32"))
            momentum = ADAMW.outer_momentum(workload.inner_steps, self._head_start)
            if (outer := codec.outer(momentum)) is not None:
                tables["outer"] = msgspec.to_builtins(outer)
        if self._head_start:
            training["overlap"] = True
        self._run = local_run(setting.members, seed=match.seed, training=training, **tables)
        self._pipeline = UpdatePipeline.from_run(self._run)
        self._f = self._run.contributor_faults.f
        shards = workload.shards(setting.members, setting.alpha, match.seed)
        self._shares_NG = workload.group_shares(setting.members, setting.alpha, match.seed)
        if match.attack == HONEST_ALONE:  # they know that nobody attacks
            shards = shards[: -self._f]
            self._f = 0
        self._honest = len(shards) - (0 if match.attack == NO_ATTACK else self._f)
        self._names = [member.name for member in self._run.members[: len(shards)]]
        self._victims = self._names[: self._honest]
        self._members = {
            name: self._new_member(index, shards[index]) for index, name in enumerate(self._names)
        }
        self.model = Member(workload, match.seed, 0, shards[0]).model.eval()
        start = initial_state(self.model, self._run)
        rounds = {
            name: LocalRound(member.model, [member.optimizer], (), self._run, start=start)
            for name, member in self._members.items()
        }
        self._cohort = Cohort(self._run, start, rounds, f=self._f)
        self._cohort.steps = dict(zip(self._names, setting.steps, strict=False))
        self._judges: dict[str, UpdateJudge] = {}
        if match.screened:
            self._add_judges()
        self._memory: dict[str, Tensor] = {}
        self._rehearsals = 0
        self.dropped = {"honest": 0, "attackers": 0}
        self.counts = {"honest_updates": 0, "honest_exclusions": 0, "trials": 0, "rejected": 0}
        self.seconds = {"training": 0.0, "judging": 0.0}

    @property
    def state(self) -> AgreedState:
        """The agreed state."""
        return self._cohort.state

    def play_round(self, *, is_measured: bool = True) -> float:
        """Train, attack, screen and aggregate one round. Return the model's quality, or NaN."""
        has_head_start = self._head_start and self.state.round + 1 < self._workload.rounds
        trained = self._cohort.train(self._take_steps, self._run_ahead if has_head_start else None)
        updates = [*trained.values()]
        if self._honest < len(updates):
            updates = self._attack(updates)
        accepted = self._on_time(updates)
        self.advanced = self._cohort.settle(accepted)
        self._count(accepted)
        self.state.load_into(self.model)
        return self._workload.quality(self.model) if is_measured else math.nan

    def _new_member(self, index: int, data: TensorDataset) -> Member:
        return Member(self._workload, self._match.seed, index, data)

    def _steps_of(self, name: str) -> tuple[int, int]:
        """Return a member's steps in a round, and those of them that are its head start."""
        steps = self._cohort.steps.get(name, self._workload.inner_steps)
        return steps, round(self._head_start * steps)

    def _take_steps(self, name: str, start: RoundStart) -> None:
        steps, ahead = self._steps_of(name)
        self._train(name, steps - ahead if start.round else steps)

    def _run_ahead(self, name: str) -> None:
        _, ahead = self._steps_of(name)
        self._train(name, ahead)

    def _train(self, name: str, steps: int) -> None:
        began = time.process_time()
        self._members[name].train(steps)
        for _ in range(steps):
            self._cohort.members[name].batch_done()
        self.seconds["training"] += (time.process_time() - began) / len(self._members)

    def _read(self, payload: bytes | memoryview) -> PayloadReader:
        return self._pipeline.codec.read(bytes(payload), self.state.layout)

    def _on_time(self, updates: Sequence[PayloadReader]) -> dict[str, PayloadReader]:
        named = dict(zip(self._names, updates, strict=False))
        if self._match.setting.is_late and (self._workload.rounds - self.state.round) % 2:
            del named[self._names[0]]
        return named

    def _count(self, accepted: Mapping[str, PayloadReader]) -> None:
        screening = self._cohort.screening
        self.counts["honest_updates"] += sum(name in self._victims for name in accepted)
        terms = (term for name, term in screening.latest.named or () if name in self._victims)
        self.counts["honest_exclusions"] += sum(term > 1 for term in terms)
        self.counts["trials"] += screening.history.was_tried
        self.counts["rejected"] += screening.latest.is_rejected
        for name in screening.latest.dropped:
            self.dropped["honest" if name in self._victims else "attackers"] += 1

    # --- Judges -----------------------------------------------------------------------------------

    def _add_judges(self) -> None:
        cohort = self._cohort
        cohort.judges = dict.fromkeys(self._names, self._false_scores)
        for name in self._victims:
            feed = Feed(self._members[name].data, self._workload.batch_size)
            self._judges[name] = cohort.add_judge(name, self._workload.loss, feed)
            cohort.judges[name] = partial(self._honest_scores, name)

    def _honest_scores(
        self,
        name: str,
        candidates: RoundCandidates,
        candidate: AgreedState,
        question: ScreeningQuestion,
    ) -> Sequence[int] | None:
        """Only the first judge is timed, since it computes a trial's real models for all."""
        began = time.process_time()
        scores = self._judges[name].judge(candidates, candidate, question)
        if name == min(candidates.updates):
            self.seconds["judging"] += time.process_time() - began
        return scores

    def _false_scores(
        self, candidates: RoundCandidates, _: AgreedState, question: ScreeningQuestion
    ) -> Sequence[int]:
        attempt = question.attempt if self._run.format.checks_candidates else None
        is_framing = self._match.attack in FRAMING
        return false_scores(attempt, [*candidates.updates], self._victims, is_framing=is_framing)

    def _passes(self, updates: Sequence[PayloadReader]) -> bool:
        """Rehearse the screening with the judges' real data and memory, but other secrets."""
        if not self._judges or self._is_excluded():
            return True
        screening = copy.copy(self._cohort.screening)
        self._rehearsals += 1
        screening.secret += str(self._rehearsals).encode()
        doubles = [copy.copy(judge) for judge in self._judges.values()][:REHEARSING_JUDGES]
        for double in doubles:
            double.memory = copy.deepcopy(double.memory)
            double.fit_watch = copy.copy(double.fit_watch)
        rows = {}

        def ask(
            index: int,
            candidates: RoundCandidates,
            candidate: AgreedState,
            question: ScreeningQuestion,
        ) -> Sequence[int] | None:
            if (key := (index, question.attempt.number)) not in rows:
                rows[key] = doubles[index].judge(candidates, candidate, question)
            return rows[key]

        judges = dict(self._cohort.judges)
        for index, name in enumerate(self._victims):
            judges[name] = partial(ask, index % len(doubles))
        screening.step(self._cohort.candidates(self._on_time(updates)), judges)
        return set(screening.latest.dropped).issubset(self._victims)

    def _is_excluded(self) -> bool:
        """Return whether all attackers are."""
        excluded = self._cohort.screening.history.in_force(self.state.round, self._f)
        return {one.name for one in excluded} >= set(self._names[self._honest :])

    # --- Attackers --------------------------------------------------------------------------------

    def _attack(self, updates: Sequence[PayloadReader]) -> list[PayloadReader]:
        honest = [*updates[: self._honest]]
        dense = [update.update() for update in updates]
        layout = dense[0].layout
        values_ND = torch.stack([layout.realign(each.parameters_D, each.layout) for each in dense])

        def with_forged(forged: Sequence[Tensor]) -> list[PayloadReader]:
            sent = (replace(dense[0], parameters_D=values_D.detach()) for values_D in forged)
            codec = self._pipeline.codec
            return honest + [self._read(codec.encode(x, turn=self.state.round)[0]) for x in sent]

        def weights_of(value: Callable[[str], Tensor]) -> Tensor:
            return torch.cat([value(spec.name) for spec, _ in layout.group("parameter")])

        def outcome(forged: Sequence[Tensor]) -> Tensor:
            state, _ = self._cohort.candidates(self._on_time(with_forged(forged))).step()
            return weights_of(state.value)

        after, _ = replace(self._cohort.candidates(self._on_time(honest)), f=0).step()
        after.load_into(self.model)  # for its buffers
        cpu = torch.device("cpu")
        unattacked = self._cohort.candidates(self._on_time(updates))
        approximation = approximate(unattacked, self._names[self._honest :], cpu)
        approximate_D = weights_of(lambda name: approximation.value(name, cpu))
        view = View(
            self._workload,
            self.model,
            layout,
            self.state.round,
            weights_of(after.value),
            self._step_size(after),
            values_ND[len(honest) - len(self._on_time(honest)) : self._honest],
            values_ND[self._honest :],
            lambda forged: self._passes(with_forged(forged)),
            outcome,
            self._memory,
            self._defence(weights_of(self.state.value), approximate_D, [*self._on_time(honest)]),
        )
        return with_forged(ATTACKS[self._match.attack](view))

    def _defence(self, old_D: Tensor, approximate_D: Tensor, present: Sequence[str]) -> Defence:
        number = self.state.round
        memories = [self._judges[name].memory for name in present if self._judges]
        for memory in memories:
            memory.begin(number)
        screening = self._cohort.screening
        is_final = screening.is_final(number)
        return Defence(
            old_D,
            approximate_D,
            [self._members[name].data for name in present],
            self._shares_NG[[self._names.index(name) for name in present]],
            memories,
            self._names[-1],
            self._members[self._names[-1]].data,
            is_tried=is_final or screening.schedule.is_known(screening.history, number),
            is_final=is_final,
            is_excluded=self._is_excluded(),
            is_private=self._run.data.mode == "private",
        )

    def _step_size(self, after: AgreedState) -> float:
        outer = self._pipeline.outer
        _, ahead = outer.factors(after.statistics.agreement, self.state.inner_step)
        return outer.lr * (1 + ahead)


def workload_of(match: Match) -> Workload:
    """Return a run's model, data and schedule."""
    setting = match.setting
    workload = workloads.load(setting.model)
    return replace(
        workload,
        rounds=setting.rounds or workload.rounds,
        inner_steps=max(setting.steps, default=workload.inner_steps),
    )


def play(match: Match) -> dict[str, Any]:
    """Return a run's quality, averaged over its last rounds and at its end, and its counts."""
    torch.set_num_threads(1)
    workload = workload_of(match)
    result: dict[str, Any] = asdict(match) | {"setting": str(match.setting)}
    if match.attack == ONE_MACHINE:
        curve = _alone(match, workload)
    else:
        arena = Arena(match, workload)
        first_measured = workload.rounds - AVERAGED_ROUNDS
        curve = [arena.play_round(is_measured=x >= first_measured) for x in range(workload.rounds)]
        result |= arena.counts
        result["dropped"] = arena.dropped
        result["judging_share"] = arena.seconds["judging"] / arena.seconds["training"]
    return result | {"quality": statistics.fmean(curve[-AVERAGED_ROUNDS:]), "final": curve[-1]}


def _alone(match: Match, workload: Workload) -> list[float]:
    """Train the first member on its own data, and return the quality after its last rounds."""
    setting = match.setting
    shards = workload.shards(setting.members, setting.alpha, match.seed)
    member = Member(workload, match.seed, 0, shards[0])
    curve = []
    for rounds_left in reversed(range(workload.rounds)):
        member.model.train()
        member.train(workload.inner_steps)
        if rounds_left < AVERAGED_ROUNDS:
            curve.append(workload.quality(member.model.eval()))
    return curve
