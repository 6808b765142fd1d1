"""Run ``StateSyncProtocol`` on a node.

Requests and offers travel on the control channel and the state on the data plane. A fetched state
is adopted on the worker thread. Copies for other peers are prepared on a thread of their own, so
that a joiner never delays this peer's rounds.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Set
from concurrent.futures import ThreadPoolExecutor

from torchbft.node.context import NodeContext
from torchbft.node.state_sync.protocol import StateOffered, StateSyncProtocol, is_request
from torchbft.node.telemetry.events import NodeNotice
from torchbft.primitives.ids import PeerId, Round
from torchbft.protocols.round.roles.interface import GENESIS_ROUND, CatchUp, Diverged
from torchbft.protocols.round.roles.state_follower import MAX_BACKLOG

STATE = b"\x03"
"""First byte of a state sync message on the control channel."""
RETRY_SECONDS = 3.0
"""Interval between requests. A restarted peer reconnects well within it."""
STALLED_RETRIES = 10
"""A copy that receives nothing for this many intervals gives way to a newer state."""
REPORTED_RETRIES = 20
"""The progress of a copy is logged after every this many intervals."""


class StateSyncService:
    """Fetches the agreed state for this peer, and serves it to others.

    Args:
        node: The node's shared resources.
        on_adopted: Called when a fetched state has become this peer's agreed state.
    """

    def __init__(self, node: NodeContext, on_adopted: Callable[[], None]) -> None:
        self._node = node
        self._on_adopted = on_adopted
        self._protocol = StateSyncProtocol(node.model, node.payloads, self._has_honest)
        self._copier = ThreadPoolExecutor(1, thread_name_prefix="state-copy")
        self._retry: asyncio.TimerHandle | None = None
        self._answering: set[PeerId] = set()
        self._fetching: set[tuple[bytes, int]] = set()
        self._retries = self._received = self._received_at = 0
        self._is_replaying = False

    def request(self, effect: CatchUp | Diverged) -> None:
        """Request the state with the effect's signed root from its holders, until it arrives."""
        root = effect.root if isinstance(effect, CatchUp) else effect.signed_root
        is_first = self._protocol.oldest_round is None
        self._protocol.want(effect.round, root, effect.holders)
        if effect.round == GENESIS_ROUND:  # an earlier initial model is of no use
            self._protocol.give_up()
        if self._protocol.vouched() is None:
            self._send_requests()
        source = f"with root {root.hex()[:16]}… from {', '.join(effect.holders) or 'nobody'}"
        if effect.round == GENESIS_ROUND and not self._node.model.ready:
            text = f"waiting for the pinned initial weights {source}; one that has them must join"
        elif effect.round == GENESIS_ROUND and not self._node.run.task.start_root:
            text = f"fetching the initial weights {source}"
        elif effect.round == GENESIS_ROUND:
            text = (
                "the initial weights differ from the run file's, which another CPU type or torch"
                f" version can cause: fetching the state {source}; if no member has it, use the"
                " task and the torch version that the run was created with, or have one member run"
                " torchbft admit run.toml --repin and all sign again"
            )
        else:
            why = "is behind" if isinstance(effect, CatchUp) else "diverged"
            text = f"this peer {why} at round {effect.round}: fetching the agreed state {source}"
        if is_first or isinstance(effect, Diverged):
            self._node.emit(NodeNotice(text, logging.WARNING, effect.holders))

    def follow_round(self) -> Round | None:
        """Keep what is being copied, and return the oldest round that catching up still needs."""
        current = self._node.state.current.number
        state = self._node.model.state
        self._protocol.pin(Round(current))
        oldest = self._protocol.oldest_round
        if oldest is None and self._is_replaying and state is not None:
            self._is_replaying = state.round < current - 1
            oldest = Round(state.round)
        return None if oldest is None else max(oldest, Round(current - MAX_BACKLOG - 1))

    def on_message(self, sender: PeerId, message: bytes) -> None:
        """Handle a member's request or offer, without its first byte."""
        if not is_request(message):
            was_oversized = sender in self._protocol.oversized
            offer = self._protocol.on_message(sender, message)
            if sender in self._protocol.oversized and not was_oversized:
                text = f"{sender} offers a state that is too large for this member's model"
                self._node.notice(f"{text}; check that both build the same one", logging.WARNING)
            if isinstance(offer, StateOffered):
                self._fetch(sender, offer)
            return
        if sender in self._answering or self._node.effects.stopped:
            return  # one request per member at a time; a requester retries
        self._answering.add(sender)

        def answered(job: asyncio.Future[bytes | StateOffered | None]) -> None:
            self._answering.discard(sender)
            if not job.cancelled() and isinstance(reply := job.result(), bytes):
                self._node.control.send(sender, STATE + reply)

        loop = asyncio.get_running_loop()
        job = loop.run_in_executor(self._copier, self._protocol.on_message, sender, message)
        job.add_done_callback(answered)

    def on_stored(self, root: bytes) -> None:
        """Adopt a completed download if it is an offered state."""

        def checked(error: str | None) -> None:
            if error is None:
                self._on_adopted()
            else:
                self._node.notice(f"discarded a fetched state: {error}", logging.WARNING)

        if self._protocol.expects(root):
            self._is_replaying = True
            self._node.effects.in_thread(lambda: self._protocol.adopt(root), checked)

    def close(self) -> None:
        """Stop retrying, and wait for a copy that is being written."""
        if self._retry is not None:
            self._retry.cancel()
        self._copier.shutdown(cancel_futures=True)

    def _has_honest(self, names: Set[str]) -> bool:
        current = self._node.state.current
        return current.power(names) > current.voting.f

    def _fetch(self, sender: PeerId, offer: StateOffered) -> None:
        payload = (offer.payload_root, offer.length)
        if payload not in self._fetching or not self._node.payloads.has(offer.payload_root):
            self._fetching.add(payload)
            self._node.data.fetch(*payload, [sender], (Round(offer.round), sender), transient=True)

    def _send_requests(self) -> None:
        """Ask the holders again, and cancel the downloads that are no longer wanted."""
        if self._retry is not None:
            self._retry.cancel()
        self._watch_progress()
        for payload in self._fetching - self._protocol.offered():
            self._fetching.remove(payload)
            self._node.data.abandon(*payload)
        requests = self._protocol.requests()
        for holder, message in requests:
            self._node.control.send(holder, STATE + message)
        if requests:
            self._retry = asyncio.get_running_loop().call_later(RETRY_SECONDS, self._send_requests)

    def _watch_progress(self) -> None:
        offer = self._protocol.vouched()
        self._retries = self._retries + 1
        received = self._node.data.received(offer.payload_root, offer.length) if offer else 0
        if offer is None or received != self._received or received == offer.length:
            self._received, self._received_at = received, self._retries
        elif self._retries - self._received_at >= STALLED_RETRIES:
            self._protocol.give_up()
        if offer is not None and self._retries % REPORTED_RETRIES == 0:
            self._node.notice(f"fetching the agreed state: {received / offer.length:.0%} done")
