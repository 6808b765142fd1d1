"""The node's part of screening: it has the trainer judge each round's updates."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from torchbft.node.context import NodeContext
from torchbft.node.feature_service import FeatureService
from torchbft.node.features.job_files import payload_files
from torchbft.primitives.wire import Count, Wire, encode
from torchbft.protocols.peer import BlockCommitted
from torchbft.protocols.round.features.credit.scores import decode_scores
from torchbft.protocols.round.features.screening.interface import Screened, ScreenUpdates
from torchbft.protocols.round.features.screening.ledger import open_screening
from torchbft.protocols.round.ledger.assignment import Slice

SCREEN_JOB = "screen"


class ScreenRequest(Wire, frozen=True):
    """A job for the trainer, which returns the encoded scores or nothing. See ``ScreenUpdates``.

    Attributes:
        base: The file of the state that the updates started from.
        updates: Each update's author and file.
    """

    base: str
    updates: tuple[tuple[str, str], ...]
    f: Count
    max_dropped: Count
    trained: tuple[Slice, ...]
    seed: bytes
    steps: tuple[Count, ...] = ()


class ScreeningService(FeatureService):
    """Connects the judge to the trainer."""

    def __init__(self, node: NodeContext) -> None:
        super().__init__(node)
        self._round: int | None = None
        """The round of the job that is queued or running."""

    def handlers(self) -> Mapping[type, Callable[[Any], None]]:
        """See ``FeatureService``."""
        return {ScreenUpdates: self._screen}

    def _screen(self, effect: ScreenUpdates) -> None:
        """Have the trainer judge a round. Abstain if a file is gone or there is no trainer."""
        node = self._node

        def done(result: bytes | None) -> None:
            if not node.effects.stopped:
                node.effects.feed(Screened(effect.round, decode_scores(result) if result else None))

        base = node.model.stored_by_root(effect.base)
        updates = payload_files(node, effect.updates)
        if base is None or len(updates) < len(effect.updates):
            done(None)
            return
        request = ScreenRequest(
            str(base.path),
            updates,
            effect.f,
            effect.max_dropped,
            effect.trained,
            effect.seed,
            effect.steps,
        )
        self._cancel()
        self._round = effect.round
        node.jobs.submit(SCREEN_JOB, effect.round, encode(request), done, reads=base)

    def on_block(self, block: BlockCommitted) -> None:
        """Drop a job whose screening has closed without it."""
        found = open_screening(self._node.state)
        if found is None or found[0].round != self._round:
            self._cancel()

    def _cancel(self) -> None:
        if self._round is not None:
            self._node.jobs.cancel(SCREEN_JOB, self._round)
            self._round = None
