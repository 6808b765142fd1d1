"""Overlap: train the next round while the members still agree on the last one.

After it submits a round, the member goes on from its own weights. When the outcome arrives, at the
latest at the end of the next round, the steps of that *head start* move onto the new agreed model.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import cast

from torch import Tensor

from torchbft.pytorch.links.base import RoundOutcome, RoundStart, RunOver, Signals
from torchbft.pytorch.links.client import NodeClient
from torchbft.pytorch.round.local_round import LocalRound
from torchbft.tensors.state import AgreedState

EARLY_SHARE = 0.1
"""Of the next round, a member trains at most this share before all members have committed. The
protocol holds its own next commitment for the rest anyway, so more would only add stale steps."""


@dataclass(frozen=True)
class SubmittedRound:
    """A round whose outcome is not known yet.

    Attributes:
        round: Its number as users count it.
        seconds: How long its steps took.
        losses: The training loss of each batch.
        steps: How many steps it had, if it ended early for lack of time. Otherwise 0.
    """

    start: RoundStart
    round: int
    seconds: float
    losses: list[Tensor | float]
    abstained: bool
    steps: int = 0


class Overlap:
    """Keeps the round whose outcome is deferred, and decides whether the head start counts.

    Call ``defer``, ``run_ahead``, ``take_deferred`` and ``resolve``, in this order. Without overlap
    the node never offers a round ahead, so ``defer`` returns False.

    Attributes:
        deferred: The submitted round that the open one builds on.
    """

    def __init__(self, node: NodeClient, work: LocalRound, rounds: int) -> None:
        self._node = node
        self._work = work
        self._rounds = rounds
        self.deferred: SubmittedRound | None = None
        self._unused_reply: RoundStart | RunOver | None = None

    def defer(self, submitted: SubmittedRound) -> bool:
        """Return whether the next round may open before this one's outcome, and note it if so."""
        is_last = submitted.round + 1 >= self._rounds
        if submitted.start.ahead is None or submitted.abstained or is_last:
            return False
        self.deferred = submitted
        return True

    def run_ahead(self, state: AgreedState) -> RoundStart:
        """Return the round after the deferred one. ``state`` is the latest agreed state."""
        assert self.deferred is not None, "defer has returned True"
        before = self.deferred.start
        plan = before.ahead
        assert plan is not None
        return RoundStart(
            before.round + 1,
            plan.positions,
            state,
            before.peers,
            plan.seed,
            steps=plan.steps,
            offset=plan.offset,
        )

    def is_early(self, signals: Signals, share: float) -> bool:
        """Return whether to wait for slower members, after a share of the next round."""
        if self.deferred is None or signals.has_outcome or signals.last_closed_round is None:
            return False
        return share >= EARLY_SHARE and signals.last_closed_round < self.deferred.start.round

    def take_deferred(self) -> SubmittedRound:
        """Return the deferred round, and forget it."""
        submitted = self.deferred
        assert submitted is not None, "defer has returned True"
        self.deferred = None
        return submitted

    def resolve(self, outcome: RoundOutcome, ahead_round: int) -> bool:
        """Return whether the steps of the round that ran ahead count, and otherwise discard them.

        They are discarded if the deferred round was void, since they build on its steps, or if the
        run has moved past their round. Call this before the outcome is loaded into the model.
        """
        reply = self._node.next_round()
        self._unused_reply = reply
        is_next = isinstance(reply, RoundStart) and reply.round == ahead_round
        if is_next and not outcome.void and self._work.keeps_head_start(cast(RoundStart, reply)):
            return True
        self._work.fall_back()
        return False

    def next_round(self) -> RoundStart | RunOver:
        """Return the node's next round, which ``resolve`` may already have received."""
        reply = self._unused_reply or self._node.next_round()
        self._unused_reply = None
        return reply
