"""Run ``StateSyncProtocol`` on a node.

Requests and offers travel on the control channel and the state on the data plane. Everything that
reads or writes a state runs on the worker thread.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from torchbft.node.context import NodeContext
from torchbft.node.state_sync.protocol import StateOffered, StateSyncProtocol
from torchbft.node.telemetry.events import NodeNotice
from torchbft.primitives.ids import PeerId, Round
from torchbft.protocols.round.interface import GENESIS_ROUND, CatchUp, Diverged

STATE = b"\x03"
"""First byte of a state sync message on the control channel."""
RETRY_SECONDS = 3.0
"""Interval between requests. A restarted peer reconnects well within it."""


class StateSyncService:
    """Fetches the agreed state for this peer, and serves it to others.

    Args:
        node: The node's shared resources.
        on_adopted: Called when a fetched state has become this peer's agreed state.
    """

    def __init__(self, node: NodeContext, on_adopted: Callable[[], None]) -> None:
        self._node, self._on_adopted = node, on_adopted
        self._protocol = StateSyncProtocol(node.model, node.payloads)
        self._retry: asyncio.TimerHandle | None = None
        self._answering: set[PeerId] = set()

    def request(self, effect: CatchUp | Diverged) -> None:
        """Request the state with the effect's signed root from its holders, until it arrives."""
        root = effect.root if isinstance(effect, CatchUp) else effect.signed_root
        self._protocol.want(effect.round, root, effect.holders)
        self.close()
        self._send_requests()
        source = f"with root {root.hex()[:16]}… from {', '.join(effect.holders) or 'nobody'}"
        if effect.round == GENESIS_ROUND:
            text = (
                "the initial weights differ from the run file's, which another CPU type or torch"
                f" version can cause: fetching the state {source}; if no member has it, use the"
                " task and the torch version that the run was created with, or have one member run"
                " torchbft admit run.toml --repin and all sign again"
            )
        else:
            why = "is behind" if isinstance(effect, CatchUp) else "diverged"
            text = f"this peer {why} at round {effect.round}: fetching the agreed state {source}"
        self._node.emit(NodeNotice(text, logging.WARNING, effect.holders))

    def on_message(self, sender: PeerId, message: bytes) -> None:
        """Handle a member's request or offer, without its first byte."""
        if sender in self._answering:
            return  # one message per member at a time; a requester retries
        self._answering.add(sender)

        def handled(reply: bytes | StateOffered | None) -> None:
            self._answering.discard(sender)
            if isinstance(reply, bytes):
                self._node.control.send(sender, STATE + reply)
            elif reply is not None:
                label = (Round(reply.round), sender)
                self._node.data.fetch(
                    reply.payload_root, reply.length, [sender], label, transient=True
                )

        self._node.effects.in_thread(lambda: self._protocol.on_message(sender, message), handled)

    def on_stored(self, root: bytes) -> bool:
        """Adopt a completed download if it is an offered state, and return whether it was one."""

        def checked(error: str | None) -> None:
            if error is None:
                self._on_adopted()
            else:
                self._node.notice(f"discarded a fetched state: {error}", logging.WARNING)

        if not self._protocol.expects(root):
            return False
        self._node.effects.in_thread(lambda: self._protocol.adopt(root), checked)
        return True

    def close(self) -> None:
        """Stop retrying."""
        if self._retry is not None:
            self._retry.cancel()

    def _send_requests(self) -> None:
        requests = self._protocol.requests()
        for holder, message in requests:
            self._node.control.send(holder, STATE + message)
        if requests:
            self._retry = asyncio.get_running_loop().call_later(RETRY_SECONDS, self._send_requests)
