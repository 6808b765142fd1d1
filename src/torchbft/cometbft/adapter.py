"""An ordering engine outside and what a node does for it: serves the application, hands it work.

Transactions come from their authors over the control channel (ROUND.md 18), and the application
has them for proposals at once. The engine has to know of one to begin a block, and gets no more:
each costs it a call, a look of the application, and gossip to all others, who have it as well.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from torchbft.cometbft.abci.handlers import AbciHandlers, init_chain_of
from torchbft.cometbft.abci.server import AbciServer
from torchbft.cometbft.address_book import AddressBook
from torchbft.cometbft.engine import CometBftEngine
from torchbft.cometbft.genesis import VOTING_POWER_SCALE, chain_genesis, genesis_document
from torchbft.cometbft.home import HOME_DIRNAME, CometBftHome
from torchbft.cometbft.rpc.client import RpcClient, RpcError, Submitted
from torchbft.cometbft.sync.block_follower import CHAIN_LOG, BlockFollower
from torchbft.cometbft.sync.light_client import LightClient, NoEngine
from torchbft.cometbft.sync.rpc_relay import Forwarder
from torchbft.cometbft.sync.state_sync import Members, TrustedHead
from torchbft.primitives.abci import CODE_OK, ValidatorUpdate
from torchbft.primitives.errors import TorchbftError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.cometbft.evidence import evidence_in
from torchbft.protocols.cometbft.messages import ChainRecord, address_of
from torchbft.protocols.peer import EngineStarted, create_application
from torchbft.protocols.round.application import RoundApplication
from torchbft.protocols.round.interface import EvidenceFound
from torchbft.storage.keystore import member_entry, rotated_keys

RETRY_SECONDS = 0.25
"""Between attempts while the engine is starting, or refuses what it is given."""

RPC_RELAY_PREFIX = b"\x04"
"""First byte of control messages with questions to engines (``forward.py``)."""

FOLLOW_SECONDS = 1.0
"""From a new block to the look at the chain that fetches all that is new: a round's blocks come
together, and none should wait for it. At once where a member waits for the next block, and after
one that settled a round: the log should prove the state that is saved then. What was not fetched
when a node stops may lack in its log until the next start."""

EXPORT_SECONDS = 5.0
"""For the last commit, before the engine is stopped."""


class Submits(Protocol):
    async def submit(self, tx: bytes) -> Submitted:
        """Raises TorchbftError if the engine gave no answer."""


class Supervised(Protocol):
    failed: asyncio.Future[None]
    """Gets a HaltError when starting the engine again does not help."""


class ConsensusEngine(Protocol):
    """What runs below, as ``cometbft.CometEngine``."""

    abci_socket: str
    """Path of the socket at which the application is to be served."""

    @property
    def rpc(self) -> Submits: ...
    @property
    def process(self) -> Supervised: ...

    async def start(self) -> None: ...
    async def ready(self) -> None: ...
    async def stop(self) -> None: ...
    def remove_sockets(self) -> None: ...


class CometBftAdapter:
    """Lives from ``start`` to ``stop``.

    feed: gives the peer's machine an input. notice: takes lines for the node's log.
    """

    def __init__(
        self,
        engine: ConsensusEngine,
        calls: AbciHandlers,
        feed: Callable[[object], None],
        notice: Callable[[str], None],
        follower: BlockFollower | None = None,
        forward: Forwarder | None = None,
    ) -> None:
        self._engine, self._calls, self._feed, self._notice = engine, calls, feed, notice
        self._follower, self._forward = follower, forward
        self._server = AbciServer(calls.answer, self._told)
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def failed(self) -> asyncio.Future[None]:
        """Gets a HaltError when the engine is no longer started again."""
        return self._engine.process.failed

    def _told(self, error: BaseException) -> None:
        """What the engine got as an exception: it ends, and its supervisor starts it again."""
        hint = getattr(error, "hint", "")
        self._notice(f"the ordering engine was refused: {error}" + (f"; {hint}" if hint else ""))

    async def start(self) -> None:
        """Serve the application, then start the engine. Raises ConfigError, StorageError."""
        await self._server.open(self._engine.abci_socket)
        await self._engine.start()
        loop = asyncio.get_running_loop()
        self._tasks = [
            loop.create_task(each) for each in (self._hand_over(), self._announce(), self._follow())
        ]

    async def stop(self) -> None:
        """End the engine, and only then the application. May be called twice."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._tasks = []
        if self._follower is not None:
            with suppress(TorchbftError, TimeoutError):  # told before, or an engine that is down
                await self._follower.close(EXPORT_SECONDS)
        self._calls.over.set()
        await self._engine.stop()
        if self._forward is not None:
            await self._forward.close()
        await self._server.close()
        self._engine.remove_sockets()

    def on_message(self, sender: PeerId, message: bytes) -> None:
        """A member asks our engine something, or answers for its own (``forward``)."""
        if self._forward is not None:
            self._forward.received(sender, message)

    def on_tx_admitted(self) -> None:
        """The application admitted a transaction: have the engine order it."""
        self._calls.arrived()
        self._calls.look.set()

    async def _announce(self) -> None:
        """Tell the machine of each engine that has shaken hands and answers calls."""
        while True:
            await self._calls.greeted.wait()
            self._calls.greeted.clear()
            with suppress(TorchbftError):  # it died again, and will greet again
                await self._engine.ready()
                self._feed(EngineStarted())

    async def _follow(self) -> None:
        """Keep the log of the chain up with the engine's blocks."""
        told = ""
        while self._follower is not None:
            await self._calls.committed.wait()
            if self._forward is None or not self._forward.awaited:
                with suppress(TimeoutError):
                    async with asyncio.timeout(FOLLOW_SECONDS):
                        await self._calls.settled.wait()
            self._calls.committed.clear()
            self._calls.settled.clear()
            try:
                await self._follower.catch_up()
            except RpcError:
                pass  # it is starting or ending: what is missing is fetched with the next block
            except TorchbftError as error:
                if str(error) != told:
                    told = str(error)
                    self._notice(f"the log of the chain does not grow: {error}; {error.hint}")
            if self._forward is not None:
                self._forward.grown()

    async def _hand_over(self) -> None:
        tried = 0
        while True:
            await self._calls.look.wait()
            self._calls.look.clear()
            while waiting := self._calls.lacking():
                if not await self._submit(waiting[tried % len(waiting)]):
                    tried += 1
                    await asyncio.sleep(RETRY_SECONDS)

    async def _submit(self, tx: bytes) -> bool:
        """Whether the engine has it now."""
        try:
            taken = (await self._engine.rpc.submit(tx)).code == CODE_OK
        except TorchbftError:
            return False
        if taken:
            self._calls.known.add(tx)
        return taken


ConsensusAdapter = CometBftAdapter | LightClient
"""What stands between the peer's machine and the ledger."""


def reader(
    application: RoundApplication,
    feed: Callable[[object], None],
    certified: Callable[[int, int], None],
) -> Callable[[ChainRecord], None]:
    """Hears blocks with their commits. ``certified`` is told in which of the engine's rounds each
    height was decided, and the machine of double votes. The engine reports these to the application
    without the votes; with them they go on the ledger, and convict there."""

    def heard(record: ChainRecord) -> None:
        certified(record.header.height, record.commit.round)
        names = {address_of(public): name for public, name in application.names.items()}
        for evidence in evidence_in(record, names):
            feed(EvidenceFound(evidence))

    return heard


def has_no_chain(run: RunSpec, me: PeerId, folder: Path) -> bool:
    """Whether this peer's engine would begin anew: at its first start, or without its data. Then
    what its application saved is of no use, for the engine hands over every block or a snapshot."""
    if run.ledger.kind != "cometbft" or not member_entry(run, folder, me).validator:
        return False
    return CometBftHome(folder / HOME_DIRNAME).empty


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
) -> ConsensusAdapter:
    """The engine that a run names, with this application before it; or another ``engine``; or none,
    for a member without a vote.

    certified: hears each block's height and view. metrics_port: as of ``CometBftEngine``.
    """

    def calls(follow: Callable[[int, Sequence[ValidatorUpdate]], None]) -> AbciHandlers:
        return AbciHandlers(
            application,
            init_chain_of(genesis_document(run)),
            lambda: AddressBook.at(application.state).ids,
            wait=run.ledger.proposal_wait,
            tell=feed,
            seat_power=VOTING_POWER_SCALE,
            follow=follow,
        )

    if engine is not None:
        return CometBftAdapter(engine, calls(lambda height, updates: None), feed, notice)
    votes = member_entry(run, folder, me).validator
    rpc = RpcClient(CometBftHome(folder / HOME_DIRNAME).sockets().rpc) if votes else NoEngine()
    forward = Forwarder(
        rpc,
        lambda to, message: send(to, RPC_RELAY_PREFIX + message),
        lambda height: follower.blocks(height),
    )
    members = Members(
        forward, reachable, lambda: [site.name for site in AddressBook.at(application.state).voters]
    )
    seen = reader(application, feed, certified)
    genesis = chain_genesis(run, create_application(run).info().last_app_hash)
    follower = BlockFollower(folder / CHAIN_LOG, rpc, genesis, seen, members.blocks)
    if not votes:
        return LightClient(application, feed, follower, forward)
    comet = CometBftEngine(
        run,
        me,
        folder,
        identity=identity,
        voting=voting,
        notice=notice,
        rotated=lambda: rotated_keys(folder),
        height=lambda: application.info().last_height,
        roster=lambda: AddressBook.at(application.state),
        reachable=reachable,
        members=members,
        head=head,
        metrics_port=metrics_port,
    )
    return CometBftAdapter(comet, calls(comet.follow), feed, notice, follower, forward)
