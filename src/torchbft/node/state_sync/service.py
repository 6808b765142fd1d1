"""Brings copies of the agreed state to a peer that is behind or diverged, and gives them out.

``StateSyncProtocol`` decides; here its messages travel over the control channel and its states over the
data plane, and what touches states runs on the tensor thread.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from torchbft.net.payloads.plane import DataPlane
from torchbft.node.state_sync.protocol import RETRY_SECONDS, StateOffered, StateSyncProtocol
from torchbft.primitives.ids import PeerId, Round
from torchbft.protocols.round.interface import GENESIS_ROUND, CatchUp, Diverged

STATE = b"\x03"
"""First byte of control messages about copies of the agreed state."""


class InThread(Protocol):
    def __call__(self, work: Callable[[], Any], then: Callable[[Any], None]) -> None:
        """Run ``work`` on the tensor thread, then ``then`` on the loop."""


class StateSyncService:
    """One per host, on its loop.

    send: hands a control message to a peer. adopted: called with None once a copy has become this
    peer's agreed state, or with the reason why one was left.
    """

    def __init__(
        self,
        copies: StateSyncProtocol,
        data: DataPlane,
        send: Callable[[PeerId, bytes], None],
        in_thread: InThread,
        adopted: Callable[[str | None], None],
    ) -> None:
        self._copies, self._data, self._send = copies, data, send
        self._in_thread, self._adopted = in_thread, adopted
        self._asking: asyncio.TimerHandle | None = None
        self._answering: set[PeerId] = set()

    def want(self, round_: int, root: bytes, holders: Sequence[PeerId]) -> None:
        """Look for the state of this signed root, until a copy is there."""
        self._copies.want(round_, root, holders)
        self.close()
        self._ask()

    def follow(self, effect: CatchUp | Diverged) -> str:
        """Look for the state that the round's machine asks for, or for the start; says so."""
        signed = effect.root if isinstance(effect, CatchUp) else effect.signed_root
        self.want(effect.round, signed, effect.holders)
        what = f"of root {signed.hex()[:16]}… from {', '.join(effect.holders) or 'nobody'}"
        if effect.round == GENESIS_ROUND:
            return (
                "this model starts with other values than the run file names, as on another kind of"
                f" processor or with another torch version: copying the state {what}; if no member"
                " has it, use the task and the torch version that the run was made with"
            )
        why = "is behind" if isinstance(effect, CatchUp) else "diverged"
        return f"this peer {why} at round {effect.round}: copying the agreed state {what}"

    def _ask(self) -> None:
        """Ask again and again, for messages may be lost and holders die."""
        messages = self._copies.ask()
        for holder, message in messages:
            self._send(holder, STATE + message)
        if messages:
            loop = asyncio.get_running_loop()
            self._asking = loop.call_later(RETRY_SECONDS, self._ask)

    def received(self, sender: PeerId, message: bytes) -> None:
        """A message of a member about copies, without its first byte."""
        if sender in self._answering:
            return  # one question at a time; who needs more asks again
        self._answering.add(sender)

        def answered(reply: bytes | StateOffered | None) -> None:
            self._answering.discard(sender)
            if isinstance(reply, bytes):
                self._send(sender, STATE + reply)
            elif reply is not None:
                label = (Round(reply.round), sender)
                self._data.fetch(reply.payload_root, reply.length, [sender], label, passing=True)

        self._in_thread(lambda: self._copies.received(sender, message), answered)

    def stored(self, root: bytes) -> bool:
        """A payload is held whole: whether it was a copy, which is then adopted if it is good."""
        if not self._copies.expects(root):
            return False
        self._in_thread(lambda: self._copies.adopt(root), self._adopted)
        return True

    def close(self) -> None:
        """Ask no more."""
        if self._asking is not None:
            self._asking.cancel()
            self._asking = None
