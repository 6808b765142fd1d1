"""A member's vote to end the run early, and its wait for the other votes."""

from __future__ import annotations

import math

from torchbft.primitives.errors import MisuseError
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.timers import warn_if_slow
from torchbft.pytorch.links.base import RunOver
from torchbft.pytorch.links.client import NodeClient
from torchbft.pytorch.reporting.notices import Notices
from torchbft.pytorch.round.phases import TrainerPhase

STOP_SECONDS = 60.0
"""How long a member that voted to stop waits for the other votes before it leaves."""

STOP_NOTICE_SECONDS = 2.0
"""That wait is reported once it lasts this long."""

REVIEW_SHARE = 0.75
"""The part of that wait in which screening may still try and repair the last model."""

_POLL_SECONDS = 0.1


class StopVote:
    """Casts the vote at most once.

    Attributes:
        is_cast: The member has voted.
    """

    def __init__(self, run: RunSpec, node: NodeClient, notices: Notices) -> None:
        self._run = run
        self._node = node
        self._notices = notices
        self.is_cast = False

    def cast(self, phase: TrainerPhase) -> None:
        """Vote, unless the run is over. See ``Swarm.stop``."""
        if not self._run.format.has_stop_votes:
            raise MisuseError(
                "this run cannot be stopped by vote: the run file has version 1",
                where="swarm.stop",
                hint="leave the loop with break at every member",
                code="stop-unsupported",
            )
        if phase is TrainerPhase.LEFT:
            raise MisuseError(
                "this member has left the run and cannot vote",
                where="swarm.stop",
                hint="call swarm.stop() before break or leave()",
                code="left-run",
            )
        if phase not in (TrainerPhase.OVER, TrainerPhase.CLOSED) and not self.is_cast:
            self.is_cast = True
            self._node.link.vote_stop()

    def await_end(self, completed_rounds: int) -> RunOver | None:
        """Stay until the run ends: the node's vote could be lost, and the model needs judges.

        Returns:
            None if too few members have voted in time.
        """
        self._node.jobs.is_paused = False
        waiting = f"waiting up to {STOP_SECONDS:.0f} s for a quorum to vote to stop"
        with warn_if_slow(STOP_NOTICE_SECONDS, lambda: self._notices.once(waiting)):
            over = self._judge_until_over(REVIEW_SHARE * STOP_SECONDS)
            if over is None and self._run.screening:
                # A second vote asks to end without the review or its repair.
                self._node.link.vote_stop()
            over = over or self._judge_until_over((1 - REVIEW_SHARE) * STOP_SECONDS)
        # The last audits can take longer, and a member that has left would not answer its own.
        while over is None and self._node.signals().is_stop_decided:
            over = self._node.poll(_POLL_SECONDS)
        if over is None:
            self._notices.once(
                "too few members voted to stop, so the run continues without this member;"
                f" the model holds the agreed weights after {completed_rounds} rounds"
            )
        elif over.status != "finished":
            self._notices.once(
                f"this member left before the vote to stop took effect ({over.reason});"
                f" the model holds the agreed weights after {completed_rounds} rounds"
            )
        return over

    def _judge_until_over(self, seconds: float) -> RunOver | None:
        """Wait for the run's end. The time of this member's own judging does not count."""
        for _ in range(math.ceil(seconds / _POLL_SECONDS)):
            if (over := self._node.poll(_POLL_SECONDS)) is not None:
                return over
        return None
