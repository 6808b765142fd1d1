"""The node's part of credit: scoring jobs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from torchbft.features.credit.interface import (
    Scored,
    ScoreUpdates,
)
from torchbft.features.credit.jobs import SCORE_JOB, ScoreRequest
from torchbft.features.credit.ledger.queries import scoring_of
from torchbft.features.credit.ledger.scores import lift_short_updates
from torchbft.features.scoring.ledger import decode_scores
from torchbft.features.scoring.node import payload_files
from torchbft.node.context import NodeContext
from torchbft.node.feature_service import FeatureService
from torchbft.primitives.wire import encode
from torchbft.protocols.peer import BlockCommitted
from torchbft.protocols.round.ledger.rules import steps_of


class CreditService(FeatureService):
    """Connects the scorer to the trainer."""

    def __init__(self, node: NodeContext) -> None:
        super().__init__(node)
        self._scoring: set[int] = set()

    def handlers(self) -> Mapping[type, Callable[[Any], None]]:
        return {ScoreUpdates: self.score}

    def score(self, effect: ScoreUpdates) -> None:
        """Have the trainer score a round. Decline if a file is gone or there is no trainer."""
        node = self._node
        number = effect.round

        def done(result: bytes | None) -> None:
            self._scoring.discard(number)
            scores = decode_scores(result)[: len(effect.updates)] if result else None
            if scores and len(scores) == len(steps):
                scores = lift_short_updates(scores, steps)
            if not node.effects.stopped:
                node.effects.feed(Scored(number, scores))

        steps = self._audited_steps(effect)
        items = tuple(dict.fromkeys((*effect.updates, *effect.reference)))
        base = node.model.stored_by_root(effect.base)
        updates = payload_files(node, items)
        if base is None or len(updates) < len(items):
            done(None)
            return
        previous = payload_files(node, effect.previous)
        reference = tuple(x.author for x in effect.reference)
        request = ScoreRequest(
            str(base.path), updates, previous, effect.trained, effect.seed, reference
        )
        self._scoring.add(number)
        node.jobs.submit(SCORE_JOB, number, encode(request), done, reads=base)

    def _audited_steps(self, effect: ScoreUpdates) -> list[int]:
        """Return each update's steps, or nothing unless they can differ and are audited."""
        run = self._node.run
        state = self._node.state
        if not (run.format.scores_per_step and run.audit):
            return []
        if (known := state.round_of(effect.round)) is None:
            return []
        steps = steps_of(state.genesis, known)
        return [steps[item.author] for item in effect.updates if steps.get(item.author)]

    def on_block(self, block: BlockCommitted) -> None:
        """Drop the jobs that are too late."""
        for number in tuple(self._scoring):
            if (scoring := scoring_of(self._node.state, number)) is None or scoring.sealed:
                self._scoring.discard(number)
                self._node.jobs.cancel(SCORE_JOB, number)
