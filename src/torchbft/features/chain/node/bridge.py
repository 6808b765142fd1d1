"""Connect a node to its run's contract: sign and anchor checkpoints, and report deposits.

Signing and the exchange of signatures need no chain. All RPC requests are made on a thread of
their own, which the node never waits for, so a chain that is slow or down does not delay a round.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress

from eth_keys.datatypes import PrivateKey

from torchbft.features.chain.contract import wallet
from torchbft.features.chain.contract.anchoring import Anchorer
from torchbft.features.chain.contract.client import ChainError, Contract, ContractStatus, checksum
from torchbft.features.chain.contract.encoding import Deployment
from torchbft.features.chain.contract.signatures import (
    SignaturePool,
    load_checkpoints,
    save_checkpoints,
)
from torchbft.features.credit.interface import ChainEventsSeen
from torchbft.features.credit.ledger.bridge import (
    ChainEvent,
    address_of,
    next_chain_event,
    settlement,
)
from torchbft.features.credit.ledger.events import Settled
from torchbft.node.context import NodeContext
from torchbft.node.feature_service import FeatureService
from torchbft.primitives.errors import ConfigError, DecodeError, StorageError, TorchbftError
from torchbft.primitives.ids import PeerId
from torchbft.protocols.peer import BlockCommitted, PeerSuspected

CHECKPOINT_VOTES = b"\x10"
"""The first byte of a control message with signatures on checkpoints."""
POLL_SECONDS = 2.0
"""The interval between looks at the chain."""
RESEND_SECONDS = 10.0
"""The interval at which unanchored signatures are sent again, and the received ones are saved."""
EVENTS_PER_POLL = 16
WARN_SECONDS = 600.0
"""How often a failure that persists is logged."""


def load_key(node: NodeContext) -> PrivateKey | None:
    """Return the member's chain key. Only a validator must have one."""
    path = node.folder / wallet.KEY_FILE
    member = node.state.member(node.me)
    is_validator = member is not None and member.validator
    if not is_validator and not path.exists():
        return None
    key = wallet.load_key(path)
    listed = address_of(node.state, node.me)
    if is_validator and listed and listed != key.public_key.to_canonical_address():
        raise ConfigError(
            f"has the address {key.public_key.to_checksum_address()}, but the run lists"
            f" {checksum(listed)} for {node.me}",
            where=str(path),
            hint="restore the keystore file of that address",
            code="wrong-chain-key",
        )
    return key


class ChainBridge(FeatureService):
    """A node's link to the chain. Call its methods on the event loop.

    Args:
        node: The node's shared resources.
        key: The member's chain key. Without one it only stores the validators' signatures.
    """

    def __init__(self, node: NodeContext, key: PrivateKey | None) -> None:
        super().__init__(node)
        self._key = key
        self._deployment = Deployment(node.run)
        self._saved = load_checkpoints(node.folder, self._deployment.run_id)
        self._pool = SignaturePool(self._deployment, node.me, key, self._saved)
        self._loop = asyncio.get_running_loop()
        self._anchored = 0
        self._events: tuple[ChainEvent, ...] = ()
        self._warned: dict[str, float] = {}
        self._wake = threading.Event()
        self._is_closed = False
        self._timer: asyncio.TimerHandle | None = None
        # The thread reads these three, which are replaced and never mutated.
        self._kept = self._saved
        self._next_event = 0
        self._is_validator = False

    def start(self) -> None:
        """Catch up with the ledger, and start following the chain."""
        self.sign((), catch_up=True)
        self._resend()
        threading.Thread(target=self._follow_chain, name="torchbft-chain", daemon=True).start()

    def close(self) -> None:
        """Save the signatures and stop, without waiting for a request in flight."""
        self._is_closed = True
        self._wake.set()
        if self._timer is not None:
            self._timer.cancel()
        self._save()
        if self._is_validator and self._kept:
            last = self._kept[-1].settlement
            if last.final and last.number > self._anchored:
                text = "chain: the final checkpoint may not be anchored; run torchbft chain anchor"
                self._node.notice(text, logging.WARNING)

    def on_block(self, block: BlockCommitted) -> None:
        """Sign a block's settlements."""
        self.sign(block.events)

    def sign(self, events: Iterable[object], *, catch_up: bool = False) -> None:
        """Sign the settlements among a block's events, and send the signatures.

        Args:
            events: The block's events.
            catch_up: Also sign the settlement in the ledger state, which can be ahead of the block.
        """
        node = self._node
        before = self._kept[-1].settlement.number if self._kept else 0
        self._next_event = next_chain_event(node.state)
        validators = {member.name for known in node.state.rounds for member in known.validators}
        self._is_validator = node.me in validators
        reached = [event.settlement for event in events if isinstance(event, Settled)]
        if catch_up and (latest := settlement(node.state)) is not None:
            reached.append(latest)
        if not [one for one in reached if self._pool.add(one)]:
            return
        self._kept = self._pool.kept
        new = [one for one in self._kept if one.settlement.number > before]
        if any(one.is_handover or one.settlement.final for one in new):
            self._save()  # the ledger's state will not hold it after a restart
            self._wake.set()
        for message in self._pool.messages(after=before):
            node.control.broadcast(CHECKPOINT_VOTES + message)

    def on_message(self, sender: PeerId, message: bytes) -> bool:
        """Take another member's signatures."""
        if message[:1] != CHECKPOINT_VOTES:
            return False
        try:
            self._pool.receive(sender, message[1:])
        except DecodeError as error:
            self._node.emit(PeerSuspected(sender, "malformed-message", error.what))
        self._kept = self._pool.kept
        return True

    def on_connected(self, peer: PeerId) -> None:
        """Send a peer the signatures that it may have missed."""
        for message in self._pool.messages(after=self._anchored):
            self._node.control.send(peer, CHECKPOINT_VOTES + message)

    def _resend(self) -> None:
        self._timer = self._loop.call_later(RESEND_SECONDS, self._resend)
        self._save()
        for peer in self._node.control.connected():
            self.on_connected(peer)

    def _save(self) -> None:
        try:
            if self._kept != self._saved:
                save_checkpoints(self._node.folder, self._deployment.run_id, self._kept)
                self._saved = self._kept
        except StorageError as error:
            self._warn(error)

    def _on_status(self, status: ContractStatus, events: tuple[ChainEvent, ...]) -> None:
        if self._warned.pop("rpc-unreachable", None) is not None:
            self._node.notice("chain: the endpoint is reachable again")
        if status.number != self._anchored:
            self._anchored = status.number
            self._node.notice(f"chain: checkpoint {status.number} (round {status.round}) anchored")
        if events != self._events and not self._node.effects.stopped:
            self._events = events
            self._node.effects.feed(ChainEventsSeen(events))

    def _warn(self, error: TorchbftError) -> None:
        if self._loop.time() >= self._warned.get(error.code, 0):
            self._warned[error.code] = self._loop.time() + WARN_SECONDS
            self._node.notice(f"chain: {error} [{error.code}]; {error.hint}", logging.WARNING)

    # --- The thread -------------------------------------------------------------------------------

    def _follow_chain(self) -> None:
        link: tuple[str, Contract, Anchorer] | None = None
        while not self._is_closed:
            try:
                if self._is_validator:
                    url = wallet.load_rpc_url(self._node.folder)
                    link = link if link is not None and link[0] == url else self._connect(url)
                    self._poll(*link[1:])
            except TorchbftError as error:
                self._post(self._warn, error)
            except Exception as error:  # its message could contain the URL
                self._post(self._warn, ChainError(type(error).__name__, hint="retrying"))
            self._wake.wait(POLL_SECONDS)
            self._wake.clear()

    def _connect(self, url: str) -> tuple[str, Contract, Anchorer]:
        if not url:
            raise ConfigError(
                "this validator has no RPC URL, so it neither anchors nor confirms deposits",
                hint="run torchbft chain status --rpc URL, which remembers it",
                code="no-rpc-url",
            )
        if self._key is None:
            what = f"this validator has no {wallet.KEY_FILE}, so it signs no checkpoints"
            raise ConfigError(what, hint="restore it and restart the node", code="no-chain-key")
        contract = Contract(self._deployment, url)
        contract.check_chain()
        return url, contract, Anchorer(contract, self._key)

    def _poll(self, contract: Contract, anchorer: Anchorer) -> None:
        status = contract.status()
        first = self._next_event
        is_behind = status.event_count > first and not status.is_closed
        events = contract.confirmed_events(first, EVENTS_PER_POLL) if is_behind else ()
        self._post(self._on_status, status, tuple(events))
        anchorer.step(status, self._kept, time.time())

    def _post(self, function: Callable[..., None], *arguments: object) -> None:
        def call() -> None:
            if not self._is_closed:
                function(*arguments)

        with suppress(RuntimeError):  # the event loop has closed
            self._loop.call_soon_threadsafe(call)
