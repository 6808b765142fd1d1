"""What a node does once its own part in a run is over: it serves those behind, then ends."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from torchbft.net.control import ControlChannel
from torchbft.node.supervisor import EXIT_FINISHED
from torchbft.node.telemetry.recorder import TelemetryRecorder
from torchbft.primitives.ids import PeerId
from torchbft.protocols.round.application import RoundApplication
from torchbft.protocols.round.state import RoundPhase
from torchbft.protocols.round.timeouts import SLOWEST_LINK

LINGER_SECONDS = 20.0
"""Seconds for which blocks and payloads are still served after the end, unless the node is told to
stop before: once, and once more after the last late member has come."""
LATE_SECONDS = 3600.0
"""How long a finished node serves on for members that have not said that they finished: without it
they would never get the model. The time to copy it over a slow link is added."""
FINISHED = b"\x05"
"""A control message: its sender holds the last agreed state."""


class GracefulShutdown:
    """The end of one peer, whose ``code`` is None while it takes part; ``end`` ends its node."""

    def __init__(
        self,
        me: PeerId,
        application: RoundApplication,
        control: ControlChannel,
        chronicle: TelemetryRecorder,
        end: Callable[[int], None],
    ) -> None:
        self._me, self._application = me, application
        self._control, self._chronicle, self._end = control, chronicle, end
        self._finished: set[PeerId] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._was_over = application.state.phase == RoundPhase.FINISHED
        """Whether the run was over when this process began: then the others may have gone."""
        self.code: int | None = None

    def finished(self, peer: PeerId) -> None:
        """A peer holds the last agreed state; of this one the others are told."""
        news = peer not in self._finished
        self._finished.add(peer)
        if peer == self._me:
            self._control.broadcast(FINISHED)
        elif news and self._timer is not None and not self._lacking():
            self._timer.cancel()
            self._serve(0)  # all have it: the last span begins

    def connected(self, peer: PeerId) -> None:
        """Who was not connected at the end of this peer is told now."""
        if self._me in self._finished:
            self._control.send(peer, FINISHED)

    def serve(self) -> None:
        """Serve those behind for a while; again is harmless."""
        if self._timer is None:
            self._serve(0)

    def close(self) -> None:
        """Do nothing more: the node ends."""
        if self._timer is not None:
            self._timer.cancel()

    def _lacking(self) -> list[PeerId]:
        """Members that may lack the last state: whoever had a part in the last round may have
        crashed since."""
        state = self._application.state
        if state.phase != RoundPhase.FINISHED:
            return []
        gone = {PeerId(member.name) for member in state.members if member.left}
        if self._was_over:
            gone |= {PeerId(item.author) for item in state.current.accepted}
        return sorted({*self._control.endpoint.roster} - gone - self._finished - {self._me})

    def _patience(self) -> float:
        """Seconds to serve members that are behind, who may need the last round's payloads."""
        state = self._application.state
        last = state.current.accepted or (state.previous.accepted if state.previous else ())
        return LATE_SECONDS + sum(item.payload_length for item in last) / SLOWEST_LINK

    def _serve(self, spans: int) -> None:
        late = self._lacking()
        if self._me in self._finished:
            self._control.broadcast(FINISHED)  # a message may be lost
        self._chronicle.show(force=True, late=late)
        if late and spans == 1:
            self._chronicle.notice(
                f"{', '.join(late)} did not say that they have the last model: this node"
                f" serves on until they have it, {self._patience() / 60:.0f} minutes at most,"
                " or torchbft leave"
            )
        loop = asyncio.get_running_loop()
        if late and spans * LINGER_SECONDS < self._patience():
            self._timer = loop.call_later(LINGER_SECONDS, self._serve, spans + 1)
        else:
            self._timer = loop.call_later(LINGER_SECONDS, self._end, self.code or EXIT_FINISHED)
