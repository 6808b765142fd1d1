"""Measure torchbft's own work with 25M parameters, and charge it to a small model's members.

A stage is measured by the clock, on this machine's two cores. That includes what an accelerator
would do faster, such as encoding and loading. Each is then scaled to the real job's parameters.
"""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import replace
from unittest.mock import patch

import torch
from support.measuring import scratch_directory
from torch.utils.data import TensorDataset

from parts.large_model.stages import BATCH_SIZE, Member
from parts.pretraining.scale import MEMBERS, PARAMETERS, emulated_seconds, padded
from torchbft.features.screening.ledger.attempts import Attempt, ScreeningQuestion
from torchbft.features.screening.trainer.approximation import approximate
from torchbft.features.screening.trainer.judge import UpdateJudge
from torchbft.features.screening.trainer.meter import Approximation, CandidateMeter
from torchbft.features.screening.trainer.slopes import UpdateMatrix
from torchbft.node.model_store import ModelStore
from torchbft.node.replay_log import RoundInputs
from torchbft.primitives.ids import PeerId, Round
from torchbft.pytorch.data import Feed
from torchbft.pytorch.extensions.base import JoinedMember
from torchbft.pytorch.extensions.training_state import SavedValues
from torchbft.pytorch.links.base import RoundOutcome, RoundStart
from torchbft.pytorch.links.client import NodeClient
from torchbft.pytorch.round.local_round import LocalRound
from torchbft.pytorch.round.model_sync import checksum
from torchbft.pytorch.solo import local_run
from torchbft.storage.save_pace import MAX_ROUNDS
from torchbft.tensors import candidates as candidate_states
from torchbft.tensors.advance import LedgerFields
from torchbft.tensors.candidates import RoundCandidates
from torchbft.tensors.state import AgreedState

LARGE_MODEL = "llama25"
THREADS = 2
WARM_UP_ROUNDS, TIMED_ROUNDS = 2, 3

CHARGED_CALLS = {
    "encode": (LocalRound, "finish"),
    "load": (LocalRound, "begin"),
    "receive": (ModelStore, "payload_error"),
    "step": (ModelStore, "_aggregate"),
    "check": (CandidateMeter, "_products"),
    "borrow": (CandidateMeter, "_borrowed"),
    "judge's load": (CandidateMeter, "_load_state"),
    "weights": (UpdateMatrix, "gram"),
    "approximation": (CandidateMeter, "_load_approximation"),
    "alternative": (RoundCandidates, "_compute"),
}
"""For each stage, the function that runs exactly once whenever the stage does."""


class TimedMember(Member):
    """A trainer with overlap and its node. The other members' updates are rotations of its own."""

    def play_round(self) -> dict[str, float]:
        """Play a screened round with one alternative, and return each stage's seconds."""
        stage = self.watch.stage
        number = Round(self.state.round)
        with stage("load"):
            self.work.begin(RoundStart(number, None, self.state))
        self._take_step()
        with stage("encode"):
            payload = self.work.finish().payload
        with stage("load"):
            self.work.run_ahead()
        self._take_step()
        accepted = self._receive_rotations(payload)
        ledger = LedgerFields(number + 1, number + 1, 0, 0, bytes(32), bytes(32))
        inputs = RoundInputs(number, self.node.current().root(), ledger, accepted, 1)
        with stage("step"):
            path = self.node.prepare(inputs).path
        self._judge(inputs, AgreedState.load(path, initial_values={}, trusted=True))
        with stage("step"):
            self.node.apply(number, inputs.from_root, accepted, inputs.f, ledger)
        with stage("load"):
            self.state = self._mapped()
            self.work.settle(RoundOutcome(number, True, False, "", self.state))
        return defaultdict(float, {name: float(x[1]) for name, x in self.watch.take().items()})

    def _take_step(self) -> None:
        self.optimizer.zero_grad()
        batch = self.samples[torch.randint(len(self.samples), (BATCH_SIZE,))]
        self.loss_of(self.model, batch).backward()
        self.optimizer.step()
        self.work.batch_done()

    def _receive_rotations(self, payload: bytes | memoryview) -> tuple[tuple[PeerId, bytes], ...]:
        codec = self.pipeline.codec
        own = codec.read(payload, self.state.layout).update()
        accepted = []
        for index in range(MEMBERS):
            rotated = replace(own, parameters_D=own.parameters_D.roll(index))
            other, _ = codec.encode(rotated, turn=self.state.round)
            with self.watch.stage("receive"):
                root = self.store.put(other, Round(self.state.round))
                assert self.node.payload_error(root) is None
            accepted.append((PeerId(f"m{index}"), root))
        return tuple(accepted)

    def _judge(self, inputs: RoundInputs, candidate: AgreedState) -> None:
        stage = self.watch.stage
        loss = stage("model passes")(lambda model, batch: self.loss_of(model, *batch))
        feed = Feed(TensorDataset(self.samples), BATCH_SIZE)
        member = JoinedMember(NodeClient(None), "m0", (0, 1), print, awaits_weights=lambda: False)
        judge = UpdateJudge(self.run, self.model, loss, feed, {}, member=member)
        judge.memory.check = lambda *_: (False, {})  # an alarm would repeat the check
        question = ScreeningQuestion(inputs.round, Attempt(), inputs.f, bytes(32))
        with (
            self.watch.watching("model passes", torch.autograd, "grad"),
            self.watch.watching("judge's load", CandidateMeter, "_load_state"),
            self.watch.watching("borrow", SavedValues, "__init__"),
            self.watch.watching("borrow", SavedValues, "restore"),
            stage("check"),
        ):
            updates = {
                author: self.pipeline.codec.open(
                    self.store.path(root), self.state.layout, validated=True
                )
                for author, root in inputs.accepted
            }
            scratch = self.node.start.path.with_name("trial.tmp")
            candidates = RoundCandidates(
                self.pipeline, self.state, updates, inputs.f, inputs.ledger, scratch
            )
            if judge.judge(candidates, candidate, question) is None:
                raise SystemExit("the judge abstained, so its figure would be too low")
        with stage("weights"):
            approximation = Approximation(approximate(candidates, ["m0"], torch.device("cpu")))
        with judge._borrowed(candidate.layout) as tensors, stage("approximation"):
            judge._load_approximation(approximation, tensors)
            for tensor in tensors.values():
                checksum(tensor)
        # The real job's alternatives are too large to stay in memory.
        with patch.object(candidate_states, "MAX_BYTES_IN_MEMORY", 0), stage("alternative"):
            candidates.step(["m0"])


def measure(codec: str) -> dict[str, float]:
    """Return the nanoseconds per parameter of one occurrence of each stage."""
    torch.set_num_threads(THREADS)
    training = {"inner_steps": 1, "batch_size": BATCH_SIZE, "rounds": 1000, "overlap": True}
    run = local_run(MEMBERS, aggregation={"codec": codec}, screening={}, training=training)
    with ExitStack() as stack:
        member = TimedMember(LARGE_MODEL, run, stack.enter_context(scratch_directory()), stack)
        rounds = [member.play_round() for _ in range(WARM_UP_ROUNDS + TIMED_ROUNDS)]
        size = member.state.layout.parameter_count

    def median(*stages: str) -> float:
        return statistics.median(sum(x[name] for name in stages) for x in rounds[WARM_UP_ROUNDS:])

    def saving(stage: str) -> float:
        """The first round saves. A real member then does so at least this often."""
        return max(each[stage] for each in rounds) / MAX_ROUNDS

    seconds = {
        "encode": median("encode", "save residual") + saving("save optimizer"),
        "load": median("load"),
        "receive": median("receive") / MEMBERS,
        "step": median("step", "aggregate") + saving("save checkpoint"),
        "judge's load": median("judge's load") / 2,  # a check loads two models
    }
    seconds |= {stage: median(stage) for stage in CHARGED_CALLS if stage not in seconds}
    return {stage: round(1e9 * value / size, 2) for stage, value in seconds.items()}


def charge(nanoseconds: Mapping[str, float]) -> None:
    """Make each stage in this process take as long as it would in the real job."""
    seconds = {stage: emulated_seconds(x * PARAMETERS / 1e9) for stage, x in nanoseconds.items()}
    for stage, (owner, name) in CHARGED_CALLS.items():
        setattr(owner, name, padded(seconds[stage])(getattr(owner, name)))
