"""One member's CometBFT: its home directory, process, remote signer, RPC client and monitors.

The caller serves the ABCI application at ``abci_socket`` before calling ``start``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from torchbft.cometbft.address_book import AddressBook, PeerAddress
from torchbft.cometbft.binary import find_binary
from torchbft.cometbft.config import build_config, listen_address
from torchbft.cometbft.forwarding import LedgerForwarder
from torchbft.cometbft.genesis import chain_id
from torchbft.cometbft.home import HOME_DIRNAME, CometBftHome
from torchbft.cometbft.privval.key_schedule import KeySchedule
from torchbft.cometbft.privval.server import PrivvalServer
from torchbft.cometbft.privval.sign_state import SignState, state_path
from torchbft.cometbft.probes import quorum_round_trip
from torchbft.cometbft.process import EngineProcess
from torchbft.cometbft.rpc.client import RpcClient, RpcError
from torchbft.cometbft.sync.block_follower import CHAIN_LOG
from torchbft.cometbft.sync.state_sync import ChainPeers, SnapshotSync
from torchbft.cometbft.watchdog import EngineWatchdog
from torchbft.net import clock_skew
from torchbft.net.ports import listening_sockets
from torchbft.primitives.abci import ValidatorUpdate
from torchbft.primitives.errors import ConfigError, HaltError, StorageError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import RunSpec, connection_id, connection_key
from torchbft.primitives.trusted_head import TrustedHead
from torchbft.storage.keystore import member_entry
from torchbft.storage.wal import MAGIC

READY_POLL_SECONDS = 0.05
"""Polling interval while CometBFT starts, which takes a second or two."""
READY_SECONDS = 60.0
"""Default timeout of ``ready``. Replaying a long chain takes longer; the caller may wait again."""
CLOCK_SECONDS = 30.0
"""Interval between clock checks. The system clock can be changed during a run."""


class CometBftEngine:
    """Runs CometBFT for one validator. Create it inside an event loop.

    Args:
        run: The run file.
        me: This member.
        folder: The peer's directory.
        identity: The member's identity key.
        voting: The member's first voting key.
        notice: Receives lines for the node's log.
        rotated: Returns the voting keys created since.
        height: Returns the last height that the application committed.
        address_book: Returns the current members. Defaults to the run file's validators.
        reachable: Returns the members that the control channel reaches.
        metrics_port: Loopback port for CometBFT's own Prometheus metrics, or 0 for none.
        application: A ``proxy_app`` to use instead of ours, such as the built-in ``kvstore``.
        peers: Enables state sync if CometBFT has no chain. With None it downloads every block.
        head: The block to trust for state sync.
        forwarder: Carries the connections that CometBFT cannot make by itself.

    Attributes:
        abci_socket: The Unix socket on which CometBFT expects the application.
        process: The child process, with its ``pid``, ``restarts`` and ``failed`` future.

    Raises:
        ConfigError: The member's ``ledger_id`` does not match its identity key.
    """

    def __init__(
        self,
        run: RunSpec,
        me: PeerId,
        folder: Path,
        *,
        identity: SigningKey,
        voting: SigningKey,
        notice: Callable[[str], None],
        rotated: Callable[[], Iterable[SigningKey]] = tuple,
        height: Callable[[], int] = lambda: 0,
        address_book: Callable[[], AddressBook] | None = None,
        reachable: Callable[[], Collection[str]] | None = None,
        metrics_port: int = 0,
        application: str = "",
        peers: ChainPeers | None = None,
        head: TrustedHead | None = None,
        forwarder: LedgerForwarder | None = None,
    ) -> None:
        member = member_entry(run, folder, me)
        if connection_id(identity) != member.ledger_id:
            raise ConfigError(
                f"the ledger_id of {me!r} does not match its identity key",
                where="run file",
                code="ledger-id-mismatch",
                hint="recreate the member's entry with `torchbft init` and `torchbft request`",
            )
        self._run, self._me, self._notice = run, me, notice
        self._identity, self._node_key = identity, connection_key(identity)
        self._voting, self._rotated, self._height = voting, rotated, height
        self._forwarder = forwarder
        self._own_address = PeerAddress.from_member(member, votes=False)
        self._members = address_book or (lambda: AddressBook.from_run(run))
        self._metrics_port, self._proxy_app = metrics_port, application
        self.home = CometBftHome(folder / HOME_DIRNAME)
        self._sockets = self.home.sockets()
        self.abci_socket, self.rpc = self._sockets.application, RpcClient(self._sockets.rpc)
        self.process = EngineProcess(self._prepare, self.home.folder, notice, height)
        self._watchdog = EngineWatchdog(me, self.process, self.rpc, self._address_book, reachable)
        self._snapshot_sync = peers and SnapshotSync(
            run, me, self.home, peers, notice, self._raise_floor, head
        )
        self._keys: KeySchedule | None = None
        self._tasks: list[asyncio.Task[None]] = []
        chain_log = folder / CHAIN_LOG
        self._had_blocks = chain_log.exists() and chain_log.stat().st_size > len(MAGIC)
        """If so, the voting key has signed before, and its signing state must not be recreated."""

    async def start(self) -> None:
        """Start the process, the signer and the monitors.

        Raises:
            ConfigError: The binary is unusable, or the port is in use.
            StorageError: The signing state or the home directory is unusable.
            HaltError: This machine's clock is skewed.
        """
        self._binary = find_binary()
        # On a busy port CometBFT would just exit. This error names the process that holds it.
        for sock in await listening_sockets(*listen_address(self._address_book(), self._me)):
            sock.close()
        await self._check_clock()
        keys = self._open_keys()
        try:
            await self.process.start()
        except BaseException:
            keys.close()
            raise
        signer = PrivvalServer(self._sockets.signer, keys, self.rpc.commit, self._notice)
        jobs = [signer.run(), self._watchdog.run(keys.is_reported_key_stale), self._watch_clock()]
        if self._snapshot_sync:
            jobs.append(self._snapshot_sync.watch(self.process, self.rpc))
        self._tasks = [asyncio.create_task(job) for job in jobs]

    async def ready(self, seconds: float = READY_SECONDS) -> None:
        """Wait until CometBFT responds to RPC calls.

        Raises:
            RpcError: It did not respond within ``seconds``.
            HaltError: The process has failed permanently.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        while True:
            if self.process.failed.done():
                self.process.failed.result()
            try:
                await self.rpc.status()
                return
            except RpcError:
                if loop.time() > deadline:
                    raise
            await asyncio.sleep(READY_POLL_SECONDS)

    async def stop(self) -> None:
        """Stop the process, and then its signer. Idempotent."""
        await self.process.stop()
        for task in self._tasks:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task
        self._tasks = []
        if self._snapshot_sync:
            await self._snapshot_sync.close()
        if self._keys is not None:
            self._keys.close()
        self.remove_sockets()

    def remove_sockets(self) -> None:
        """Remove the socket directory. Call it after ``stop``, once the ABCI server is closed."""
        self.home.remove_sockets()

    def on_validator_updates(self, height: int, updates: Iterable[ValidatorUpdate]) -> None:
        """Schedule our rotated keys before the block is committed. Raises StorageError."""
        if self._keys is not None:
            self._keys.on_validator_updates(height, updates)

    def _raise_floor(self, height: int) -> None:
        if self._keys is not None:
            self._keys.raise_floor(height)

    def _open_keys(self) -> KeySchedule:
        """Open the key schedule, creating the first signing state if CometBFT never ran here.

        Raises:
            StorageError: The current key's signing state is lost, and no rotation is pending.
        """
        path, chain = state_path(self.home.folder, self._voting.public), chain_id(self._run)
        if self.home.is_fresh and not path.exists() and not self._had_blocks:
            self.home.create()
            SignState.create(path, self._voting.public, chain)
        keys = KeySchedule(self.home.folder, chain, self._voting, self._rotated, self._height)
        try:
            keys.signer_at(self._height() + 1)
        except StorageError as error:
            if not keys.pending_keys():
                raise
            self._notice(f"not signing until the members rotate this voting key: {error}")
        self._keys = keys
        return keys

    def _address_book(self) -> AddressBook:
        """Return the current members, with this one as it is here. The ledger may not know yet."""
        book = self._members()
        if (listed := book.get(self._me)) is None:
            peers = [*book.peers, self._own_address]
        else:
            own = replace(self._own_address, power=listed.power)
            peers = [own if peer is listed else peer for peer in book.peers]
        if self._forwarder is not None:
            peers = list(map(self._forwarder.localize, peers))
        return AddressBook(tuple(peers))

    async def _prepare(self) -> list[str]:
        """Write the configuration for the next start, and return the command line."""
        book = self._address_book()
        round_trip = await quorum_round_trip(book, self._me)
        if self._forwarder is not None:
            round_trip = max(round_trip, await self._forwarder.relayed_round_trip(self._run))
        config = build_config(
            self._run,
            self._me,
            self._sockets,
            book,
            round_trip=round_trip,
            metrics_port=self._metrics_port,
            proxy_app=self._proxy_app,
            state_sync=await self._snapshot_sync.plan() if self._snapshot_sync else None,
        )
        self.home.prepare(self._run, self._node_key, config)
        self._watchdog.allowed_ids = book.ids
        for path in (self._sockets.signer, self._sockets.rpc):  # left behind by a killed process
            Path(path).unlink(missing_ok=True)
        return [str(self._binary), "start", "--home", str(self.home.folder)]

    async def _check_clock(self) -> None:
        """Raise HaltError if the other validators' clocks show that ours is skewed."""
        book = self._address_book()
        others = [peer for peer in book.voters if peer.name != self._me]
        routes = self._forwarder.routes if self._forwarder else None
        readings = await clock_skew.read_clocks(others, self._run.run_id, self._identity, routes)
        skew = clock_skew.estimate_skew(readings, book.faults.f)
        if skew is not None:
            raise HaltError(
                f"this machine's clock is {clock_skew.describe_skew(skew)}",
                where="ledger",
                code="clock-skew",
                hint="CometBFT timestamps its blocks: run `timedatectl set-ntp true` and restart",
            )

    async def _watch_clock(self) -> None:
        try:
            while True:
                await asyncio.sleep(CLOCK_SECONDS)
                await self._check_clock()
        except HaltError as error:
            self.process.fail(error)
