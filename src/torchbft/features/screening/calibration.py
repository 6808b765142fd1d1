"""An in-process node that makes one member do all that it does in a planned run of four."""

from __future__ import annotations

from dataclasses import replace

from torchbft.features.screening.in_process import InProcessScreening, Judge
from torchbft.features.screening.ledger.attempts import ScreeningQuestion
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.abstentions import AbstentionCause
from torchbft.pytorch.links.base import RoundOutcome, RoundPlan, RoundStart, RunOver
from torchbft.pytorch.links.jobs import JobRunner
from torchbft.pytorch.solo import SoloNode
from torchbft.tensors.advance import LedgerFields
from torchbft.tensors.aggregation import get as get_rule
from torchbft.tensors.candidates import RoundCandidates
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState

AUTHORS = ("a", "b", "c", "d")
REVERSED = "c"
LENIENT_RULE = "norm_scaling+norm_clipping+mean"
"""It gives even a crude attack its full weight, so that there is harm to find."""


class ScreeningNode(SoloNode):
    """Has its member judge four copies of its own update, one of them reversed, in every round.

    The run must have private data. With overlap, an outcome arrives only after a whole round.

    Attributes:
        dropped: The updates that each round's screening has left out.
        trials: How many trials the member has judged.
        abstentions: Why it could not judge, each time that it reported so.
    """

    jobs: JobRunner

    def __init__(self, run: RunSpec) -> None:
        super().__init__(run)
        self._run = run
        self._screening = InProcessScreening(run)
        self._pipeline = replace(UpdatePipeline.from_run(run), rule=get_rule(LENIENT_RULE))
        self._bases: dict[int, AgreedState] = {}
        self.dropped: list[tuple[str, ...]] = []
        self.trials = 0
        self.abstentions: list[AbstentionCause] = []

    def next_round(self) -> RoundStart | RunOver:
        start = super().next_round()
        if isinstance(start, RunOver):
            return start
        self._bases = {start.round: start.state}
        if not self._run.training.is_overlapped:
            return start
        ahead = RoundPlan(None, self._run.training.inner_steps, -1, start.seed)
        return replace(start, ahead=ahead)

    def poll(self, timeout: float = 0.0) -> RunOver | None:
        """Run the member's tests of its loss, which are due after its first batch."""
        self.jobs.run_share()
        return super().poll(timeout)

    def announce_judging(self, cause: AbstentionCause | None) -> None:
        """Note why the member cannot judge."""
        self.abstentions += [cause] if cause else []

    def outcome(self, round: int) -> RoundOutcome | RunOver:
        """Screen the round first. Its result does not change the agreed model."""
        if (payload := self.swarm.payloads.get((round, self.peer))) is not None:
            base = self._bases[round]
            payloads = self._payloads(base, payload)
            with self._screening.trainers({AUTHORS[0]: self.jobs}, payloads) as trainers:
                judges = dict.fromkeys(AUTHORS, self._asked_once(trainers[AUTHORS[0]]))
                self._screening.step(self._candidates(base, payloads), judges)
            self.dropped.append(self._screening.latest.dropped)
        return super().outcome(round)

    @standard_tensor_defaults()
    def _payloads(self, base: AgreedState, payload: bytes) -> dict[str, bytes]:
        codec = self._pipeline.codec
        update = codec.read(payload, base.layout).update()
        harmful, _ = codec.encode(replace(update, parameters_D=-update.parameters_D))
        return dict.fromkeys(AUTHORS, payload) | {REVERSED: harmful}

    @standard_tensor_defaults()
    def _candidates(self, base: AgreedState, payloads: dict[str, bytes]) -> RoundCandidates:
        codec = self._pipeline.codec
        updates = {x: codec.read(payload, base.layout) for x, payload in payloads.items()}
        inner_step = base.inner_step + self._run.training.inner_steps
        ledger = LedgerFields(base.round + 1, inner_step, 0, 0, bytes(32), bytes(32), {})
        return RoundCandidates(self._pipeline, base, updates, 1, ledger)

    def _asked_once(self, judge: Judge) -> Judge:
        """Return a judge that repeats its scores for each further member."""
        answers: dict[int, tuple[int, ...] | None] = {}

        def ask(
            candidates: RoundCandidates, candidate: AgreedState, question: ScreeningQuestion
        ) -> tuple[int, ...] | None:
            number = question.attempt.number
            if number not in answers:
                answers[number] = tuple(judge(candidates, candidate, question) or ()) or None
                self.trials += question.attempt.is_trial
            return answers[number]

        return ask
