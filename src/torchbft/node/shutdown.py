"""Keep serving blocks and payloads to lagging peers after the run has ended, then exit."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from torchbft.node.context import NodeContext
from torchbft.node.telemetry.events import StatusChanged
from torchbft.primitives.ids import PeerId
from torchbft.protocols.round.ledger.state import RoundPhase

LINGER_SECONDS = 20.0
"""How long a node keeps serving once no member is known to be behind, and how often it checks."""
LATE_SECONDS = 3600.0
"""How long a finished node waits for members that have not confirmed the final state. They could
not get the model otherwise. The time to transfer it over a slow link is added.
"""
SLOWEST_LINK = 50_000.0
"""That link's bytes per second: 0.5 Mbit/s less protocol overhead."""
FINISHED = b"\x05"
"""Control message: the sender holds the final agreed state."""
PROPOSAL = b"\x07"
"""First byte of a control message from ``torchbft continue``, which a node ignores."""


class GracefulShutdown:
    """Delays a node's exit until all members hold the final state, or a time limit passes.

    Args:
        node: The node's shared resources.
        on_done: Called when the node may exit.
    """

    def __init__(self, node: NodeContext, on_done: Callable[[], None]) -> None:
        self._node = node
        self._on_done = on_done
        self._finished: set[PeerId] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._restarted_after_end = node.state.phase == RoundPhase.FINISHED

    def on_finished(self, peer: PeerId) -> None:
        """Note that a peer holds the final state. If it is this peer, announce it."""
        is_new = peer not in self._finished
        self._finished.add(peer)
        if peer == self._node.me:
            self._node.control.broadcast(FINISHED)
        elif is_new and self._timer is not None and not self._lagging():
            self._timer.cancel()
            self._linger(0)

    def on_connected(self, peer: PeerId) -> None:
        """Repeat this peer's announcement to a peer that may have missed it."""
        if self._node.me in self._finished:
            self._node.control.send(peer, FINISHED)

    def start(self) -> None:
        """Start the countdown. Idempotent."""
        if self._timer is None:
            self._linger(0)

    def close(self) -> None:
        """Cancel the countdown."""
        if self._timer is not None:
            self._timer.cancel()

    def _lagging(self) -> list[PeerId]:
        """Return the members that may not have the final state.

        Contributing to the last round proves nothing, because the member may have crashed since. It
        counts only for a node that restarted after the end, when the others may be long gone.
        """
        state = self._node.state
        if state.phase != RoundPhase.FINISHED:
            return []
        done = {PeerId(member.name) for member in state.members if member.left} | self._finished
        if self._restarted_after_end:
            done |= {PeerId(item.author) for item in state.current.accepted}
        endpoint = self._node.control.endpoint
        return sorted(filter(endpoint.is_neighbour, endpoint.roster.keys() - done))

    def _max_seconds(self) -> float:
        """Return how long to wait for lagging members, which may need the last round's payloads."""
        state = self._node.state
        last = state.current.accepted or (state.previous.accepted if state.previous else ())
        return LATE_SECONDS + sum(item.payload_length for item in last) / SLOWEST_LINK

    def _linger(self, periods: int) -> None:
        node = self._node
        late = self._lagging()
        if node.me in self._finished:
            node.control.broadcast(FINISHED)  # the previous one may have been lost
        node.emit(StatusChanged({"late": late}, urgent=True))
        if late and periods == 1:
            node.notice(
                f"{', '.join(late)} may not have the final model yet; this node keeps serving it"
                f" for up to {self._max_seconds() / 60:.0f} minutes, or until torchbft leave"
            )
        loop = asyncio.get_running_loop()
        if late and periods * LINGER_SECONDS < self._max_seconds():
            self._timer = loop.call_later(LINGER_SECONDS, self._linger, periods + 1)
        else:
            self._timer = loop.call_later(LINGER_SECONDS, self._on_done)
