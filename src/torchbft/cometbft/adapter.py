"""Connects a peer's state machine to CometBFT: serves the ABCI application and triggers blocks.

Authors send their transactions to every node over the control channel, so the application can
propose them immediately. CometBFT needs just one transaction in its mempool to start a block, and
is given no more: each would cost an RPC call, a ``check_tx``, and gossip to peers that have it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Protocol

from torchbft.cometbft.abci.handlers import AbciHandlers, init_chain_request
from torchbft.cometbft.abci.server import AbciServer
from torchbft.cometbft.address_book import AddressBook
from torchbft.cometbft.engine import CometBftEngine
from torchbft.cometbft.forwarding import LedgerForwarder
from torchbft.cometbft.genesis import chain_genesis, genesis_document
from torchbft.cometbft.home import HOME_DIRNAME, CometBftHome
from torchbft.cometbft.protocol.evidence import evidence_in
from torchbft.cometbft.protocol.messages import ChainRecord, address_of
from torchbft.cometbft.rpc.client import RpcClient, RpcError, SubmitResult
from torchbft.cometbft.sync.block_follower import CHAIN_LOG, BlockFollower
from torchbft.cometbft.sync.light_client import LightClient, NullRpcClient
from torchbft.cometbft.sync.rpc_relay import RpcRelay
from torchbft.cometbft.sync.state_sync import ChainPeers
from torchbft.net.tasks import TaskSet
from torchbft.primitives.abci import CODE_OK
from torchbft.primitives.errors import TorchbftError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.trusted_head import TrustedHead
from torchbft.protocols.peer import EngineStarted, create_application
from torchbft.protocols.round.ledger.application import RoundApplication
from torchbft.protocols.round.ledger.queries import unknown_members
from torchbft.protocols.round.roles.interface import EvidenceFound
from torchbft.storage.keystore import load_contacts, member_entry, rotated_keys

RPC_RELAY_PREFIX = b"\x04"
"""First byte of the control messages that belong to ``sync/rpc_relay.py``."""

RETRY_SECONDS = 0.25
"""Delay between submissions while CometBFT is starting or rejects them."""

FOLLOW_DELAY_SECONDS = 1.0
"""Delay before new blocks are copied to the chain log, so that copying never slows a round's burst
of blocks. There is no delay if a member is waiting for the next block, or if a block decided a
round or ended its screening, because the log should prove the state that is saved then. Blocks not
yet copied when a node stops may be missing from its log until the next start."""

FINAL_SYNC_SECONDS = 5.0
"""Time allowed for fetching the last commit when the run ends or CometBFT is stopped."""


class TxSubmitter(Protocol):
    """The part of the RPC client that the adapter uses."""

    async def submit(self, tx: bytes) -> SubmitResult:
        """Submit a transaction. Raises TorchbftError if there is no response."""


class SupervisedProcess(Protocol):
    """A process whose ``failed`` future gets a HaltError when restarting it no longer helps."""

    failed: asyncio.Future[None]


class ConsensusEngine(Protocol):
    """What the adapter needs from an engine. ``CometBftEngine`` documents the members."""

    abci_socket: str

    @property
    def rpc(self) -> TxSubmitter:
        """Accepts transactions."""

    @property
    def process(self) -> SupervisedProcess:
        """Reports permanent failure."""

    async def start(self) -> None:
        """Start the engine."""

    async def ready(self) -> None:
        """Wait until it responds to calls."""

    async def stop(self) -> None:
        """Stop the engine."""

    def remove_sockets(self) -> None:
        """Clean up after the ABCI server has closed."""


class CometBftAdapter:
    """Drives a validator's consensus engine between ``start`` and ``stop``.

    Args:
        engine: The consensus engine.
        handlers: Its ABCI request handlers.
        feed: Passes an input to the peer's state machine.
        notice: Receives lines for the node's log.
        follower: Copies blocks to the chain log.
        relay: Serves other members' RPC and block requests.
    """

    def __init__(
        self,
        engine: ConsensusEngine,
        handlers: AbciHandlers,
        feed: Callable[[object], None],
        notice: Callable[[str], None],
        follower: BlockFollower | None = None,
        relay: RpcRelay | None = None,
    ) -> None:
        self._engine, self._handlers, self._feed, self._notice = engine, handlers, feed, notice
        self._follower, self._relay = follower, relay
        self._server = AbciServer(handlers.answer, self._on_abci_error)
        self._tasks = TaskSet()

    @property
    def failed(self) -> asyncio.Future[None]:
        """Gets a HaltError when the engine will not be restarted again."""
        return self._engine.process.failed

    async def start(self) -> None:
        """Serve the application, then start the engine. Raises ConfigError, StorageError."""
        await self._server.open(self._engine.abci_socket)
        await self._engine.start()
        for job in (self._trigger_blocks(), self._report_starts(), self._follow_chain()):
            self._tasks.spawn(job)

    async def stop(self) -> None:
        """Fetch the last blocks, stop the engine, and then stop serving it. Idempotent."""
        await self._tasks.cancel()
        if self._follower is not None:
            with suppress(TorchbftError, TimeoutError):  # already logged, or the engine is down
                await self._follower.close(FINAL_SYNC_SECONDS)
        self._handlers.stopping.set()
        await self._engine.stop()
        if self._relay is not None:
            await self._relay.close()
        await self._server.close()
        self._engine.remove_sockets()

    async def flush_log(self) -> None:
        """Copy the committed blocks to the chain log now, or report that this failed."""
        if self._follower is None:
            return
        try:
            async with asyncio.timeout(FINAL_SYNC_SECONDS):
                await self._engine.ready()
                await self._follower.catch_up()
        except (TorchbftError, TimeoutError) as error:
            why = str(error) or "CometBFT did not answer in time"
            self._notice(
                f"the chain log may lack the last blocks: {why}; if verify rejects the newest"
                " checkpoint, run it again after this node has exited"
            )

    def on_message(self, sender: PeerId, message: bytes) -> None:
        """Handle a relay message from another member."""
        if self._relay is not None:
            self._relay.on_message(sender, message)

    def on_tx_admitted(self) -> None:
        """Make sure that a block is started for a transaction that the application admitted."""
        self._handlers.on_tx_admitted()
        self._handlers.mempool_changed.set()

    def _on_abci_error(self, error: BaseException) -> None:
        """Log an error that was sent to the engine, which exits and is restarted."""
        hint = getattr(error, "hint", "")
        self._notice(f"an ABCI request failed: {error}" + (f"; {hint}" if hint else ""))

    async def _report_starts(self) -> None:
        """Notify the state machine each time an engine has connected and responds to calls."""
        while True:
            await self._handlers.connected.wait()
            self._handlers.connected.clear()
            with suppress(TorchbftError):  # it died again, and will reconnect
                await self._engine.ready()
                self._feed(EngineStarted())

    async def _follow_chain(self) -> None:
        """Copy new blocks to the chain log."""
        last_error = ""
        while self._follower is not None:
            await self._handlers.committed.wait()
            if self._relay is None or not self._relay.has_waiters:
                with suppress(TimeoutError):
                    async with asyncio.timeout(FOLLOW_DELAY_SECONDS):
                        await self._handlers.round_decided.wait()
            self._handlers.committed.clear()
            self._handlers.round_decided.clear()
            try:
                await self._follower.catch_up()
            except RpcError:
                pass  # the engine is starting or stopping; the next block triggers another attempt
            except TorchbftError as error:
                if str(error) != last_error:
                    last_error = str(error)
                    self._notice(f"cannot extend the chain log: {error}; {error.hint}")
            if self._relay is not None:
                self._relay.on_log_extended()

    async def _trigger_blocks(self) -> None:
        """Keep one pending transaction in the mempool. If one is rejected, try the next."""
        failures = 0
        while True:
            await self._handlers.mempool_changed.wait()
            self._handlers.mempool_changed.clear()
            while txs := self._handlers.txs_to_submit():
                tx = txs[failures % len(txs)]
                with suppress(TorchbftError):
                    if (await self._engine.rpc.submit(tx)).code == CODE_OK:
                        self._handlers.in_mempool.add(tx)
                        continue
                failures += 1
                await asyncio.sleep(RETRY_SECONDS)


ConsensusAdapter = CometBftAdapter | LightClient
"""The link between the peer's state machine and CometBFT's chain."""


def has_no_chain(run: RunSpec, me: PeerId, folder: Path) -> bool:
    """Whether this peer's CometBFT starts from scratch: on its first start, or after data loss.

    If so, the saved application state is useless, because CometBFT will deliver either every block
    or a snapshot.
    """
    if run.ledger.kind != "cometbft" or not member_entry(run, folder, me).validator:
        return False
    return CometBftHome(folder / HOME_DIRNAME).is_empty


def create_adapter(
    run: RunSpec,
    me: PeerId,
    folder: Path,
    application: RoundApplication,
    *,
    identity: SigningKey,
    voting: SigningKey,
    feed: Callable[[object], None],
    notice: Callable[[str], None],
    reachable: Callable[[], Collection[PeerId]],
    send: Callable[[PeerId, bytes], None],
    certified: Callable[[int, int], None] = lambda height, view: None,
    head: TrustedHead | None = None,
    metrics_port: int = 0,
    engine: ConsensusEngine | None = None,
    forwarder: LedgerForwarder | None = None,
) -> ConsensusAdapter:
    """Assemble CometBFT for a validator, or a light client for a member without a vote.

    Args:
        run: The run file.
        me: This member.
        folder: The peer's directory.
        application: The application that the blocks are applied to.
        identity: The member's identity key.
        voting: The member's first voting key.
        feed: Passes an input to the peer's state machine, and returns once its effects are done.
        notice: Receives lines for the node's log.
        reachable: Returns the members that the control channel reaches.
        send: Sends a control message.
        certified: Called with each block's height and the CometBFT round that decided it.
        head: The block to trust for state sync.
        metrics_port: Loopback port for CometBFT's own Prometheus metrics, or 0 for none.
        engine: An ABCI engine to use instead of CometBFT. No chain log is kept for it.
        forwarder: As for ``CometBftEngine``.
    """

    own, contacts = member_entry(run, folder, me), load_contacts(folder)

    def address_book() -> AddressBook:
        extra = unknown_members(application.state, contacts, own)
        return AddressBook.from_state(application.state, extra)

    def on_record(record: ChainRecord) -> None:
        certified(record.header.height, record.commit.round)
        # ABCI reports a double vote without the votes. Only the block has them, and the ledger
        # needs them for a conviction.
        names = {address_of(public): name for public, name in application.names.items()}
        for evidence in evidence_in(record, names):
            feed(EvidenceFound(evidence))

    handlers = partial(
        AbciHandlers,
        application,
        init_chain_request(genesis_document(run)),
        lambda: address_book().ids,
        proposal_wait=run.ledger.proposal_wait,
        feed=feed,
    )
    if engine is not None:
        return CometBftAdapter(engine, handlers(), feed, notice)
    votes = own.validator
    rpc = RpcClient(CometBftHome(folder / HOME_DIRNAME).sockets().rpc) if votes else NullRpcClient()
    relay = RpcRelay(
        rpc,
        lambda to, message: send(to, RPC_RELAY_PREFIX + message),
        lambda height: follower.records_from(height),
    )
    peers = ChainPeers(relay, reachable, lambda: [peer.name for peer in address_book().voters])
    genesis = chain_genesis(run, create_application(run).info().last_app_hash)
    follower = BlockFollower(folder / CHAIN_LOG, rpc, genesis, on_record, peers.blocks)
    if not votes:
        return LightClient(application, feed, follower, relay)
    comet = CometBftEngine(
        run,
        me,
        folder,
        identity=identity,
        voting=voting,
        notice=notice,
        rotated=lambda: rotated_keys(folder),
        height=lambda: application.info().last_height,
        address_book=address_book,
        reachable=reachable,
        peers=peers,
        head=head,
        forwarder=forwarder,
        metrics_port=metrics_port,
    )
    abci = handlers(on_validator_updates=comet.on_validator_updates)
    return CometBftAdapter(comet, abci, feed, notice, follower, relay)
