"""The node's part of screening: it computes each candidate, and has the trainer judge it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from torchbft.features.scoring.ledger import decode_scores
from torchbft.features.scoring.node import payload_files
from torchbft.features.screening.interface import (
    Screened,
    ScreenUpdates,
)
from torchbft.features.screening.jobs import SCREEN_JOB, ScreenRequest
from torchbft.features.screening.ledger.records import ModelReviewed, RoundScreened
from torchbft.features.screening.ledger.summary import notice, suspects
from torchbft.features.screening.ledger.transition import is_reviewing, open_place
from torchbft.node.context import NodeContext
from torchbft.node.feature_service import FeatureService
from torchbft.node.model_store import round_inputs
from torchbft.node.state_disk import StoredState
from torchbft.node.telemetry.events import PhaseEnded, UpdatesJudged
from torchbft.protocols.peer import BlockCommitted
from torchbft.tensors.advance import LedgerFields


class ScreeningService(FeatureService):
    """Connects the judge to the model store and the trainer."""

    def __init__(self, node: NodeContext) -> None:
        super().__init__(node)
        self._job: tuple[int, int] | None = None
        """The round and the attempt of the job that is queued or running."""
        self._warnings: list[str] = []

    def handlers(self) -> Mapping[type, Callable[[Any], None]]:
        return {ScreenUpdates: self._screen}

    def _screen(self, effect: ScreenUpdates) -> None:
        node = self._node
        model = node.model
        node.emit(PhaseEnded(effect.question.round, "fetch"))
        base = model.by_root(effect.candidate.from_root) or model.current()
        inputs = round_inputs(node.run, base, effect.candidate)
        judge = partial(self._judge, effect, inputs.ledger)
        compute = model.saved if is_reviewing(node.state) else partial(model.prepare, inputs)
        node.effects.in_thread(compute, judge)

    def _judge(
        self, effect: ScreenUpdates, ledger: LedgerFields, candidate: StoredState | None
    ) -> None:
        """Have the trainer judge a candidate. Abstain if a file is gone or there is no trainer."""
        node = self._node
        question = effect.question
        step = effect.candidate
        job = question.round, question.attempt.number
        if job != open_place(node.state):
            return
        node.emit(PhaseEnded(question.round, "aggregate"))

        def done(result: bytes | None) -> None:
            if not node.effects.stopped:
                scores = decode_scores(result) if result else None
                node.effects.feed(Screened(question.round, scores, question.attempt.number))

        base = node.model.stored_by_root(step.from_root)
        updates = payload_files(node, step.accepted)
        if base is None or candidate is None or len(updates) < len(step.accepted):
            done(None)
            return
        scratch = node.folder.absolute() / "checkpoints" / "trial.tmp"
        request = ScreenRequest(
            question, str(base.path), str(candidate.path), updates, step.f, ledger, str(scratch)
        )
        self._cancel()
        self._job = job
        node.jobs.submit(SCREEN_JOB, job, request.encode(), done, reads=(base, candidate))

    def on_block(self, block: BlockCommitted) -> None:
        """Drop a job whose attempt has ended without it, and report what the judges found."""
        for event in block.events:
            if isinstance(event, RoundScreened):
                if self._job is not None and self._job[0] == event.round:
                    self._node.emit(PhaseEnded(event.round, "judge"))
                self._node.emit(UpdatesJudged(event.round, suspects(self._node.state, event)))
        reviews = (event for event in block.events if isinstance(event, ModelReviewed))
        self._warnings += filter(None, map(notice, reviews))
        if self._job != open_place(self._node.state):
            self._cancel()

    def new_warnings(self) -> list[str]:
        warnings = self._warnings
        self._warnings = []
        return warnings

    def _cancel(self) -> None:
        if self._job is not None:
            self._node.jobs.cancel(SCREEN_JOB, self._job)
            self._job = None
