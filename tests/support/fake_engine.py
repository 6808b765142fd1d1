"""A fake consensus engine that speaks ABCI over real sockets and crashes on demand.

``Chain`` orders blocks for any number of applications the way CometBFT does: four connections each,
gossiped transactions, rotating proposers, ``process_proposal`` at every node, then
``finalize_block`` and ``commit``. An application that was down gets its missing blocks after
``info``. ``LiveChain`` does this autonomously for the hosts of a swarm.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from torchbft.cometbft.abci.handlers import AbciHandlers, init_chain_request
from torchbft.cometbft.abci.server import AbciServer
from torchbft.cometbft.framing import DelimitedDecoder, encode_delimited
from torchbft.cometbft.genesis import genesis_document
from torchbft.cometbft.proto import abci_pb2 as pb
from torchbft.cometbft.rpc.client import RpcError, SubmitResult
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.wire import encode
from torchbft.protocols.peer import CommitBlock
from torchbft.protocols.round.ledger.application import RoundApplication
from torchbft.protocols.round.ledger.state import GenesisConfig

MAX_BLOCK = 1 << 20
CONNECTIONS = ("consensus", "mempool", "query", "snapshot")
PAUSE = 0.002
LIMIT = 60.0
"""Timeout in seconds for a response. It is generous even for a busy machine."""


async def until(reached: Callable[[], bool]) -> None:
    """Wait until a condition holds."""
    async with asyncio.timeout(LIMIT):
        while not reached():
            await asyncio.sleep(PAUSE)


async def turns(count: int = 10) -> None:
    """Yield to the event loop ``count`` times."""
    for _ in range(count):
        turn = asyncio.get_running_loop().create_future()
        asyncio.get_running_loop().call_soon(turn.set_result, None)
        await turn


class EngineDied(Exception):
    """The connection ended, or the application responded with an exception."""


def genesis_call(genesis: GenesisConfig, chain_id: str = "chain") -> pb.RequestInitChain:
    """Return the ``init_chain`` request that an engine would send for a genesis."""
    return pb.RequestInitChain(
        chain_id=chain_id,
        initial_height=1,
        consensus_params=pb.ConsensusParams(version=pb.VersionParams(app=1)),
        validators=[
            pb.ValidatorUpdate(pub_key=pb.PublicKey(ed25519=member.voting), power=10)
            for member in genesis.members
        ],
        app_state_bytes=b'{"genesis":"' + encode(genesis).hex().encode() + b'"}',
    )


class Connection:
    """One ABCI connection of an engine."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self._decoder, self._responses = DelimitedDecoder(), list[pb.Response]()

    @classmethod
    async def open(cls, address: str) -> Connection:
        return cls(*await asyncio.open_unix_connection(address))

    def send(self, *requests: pb.Request) -> None:
        self._writer.write(b"".join(encode_delimited(request) for request in requests))

    def write(self, data: bytes) -> None:
        self._writer.write(data)

    def has_response(self) -> bool:
        """Whether unread data has arrived."""
        return bool(self._responses or self._reader._buffer)  # type: ignore[attr-defined]

    async def receive(self) -> pb.Response:
        """Return the next response. Raises EngineDied if the connection ends."""
        async with asyncio.timeout(LIMIT):
            while not self._responses:
                data = await self._reader.read(1 << 16)
                if not data:
                    raise EngineDied("the connection ended")
                for body in self._decoder.feed(data):
                    self._responses.append(pb.Response.FromString(body))
        return self._responses.pop(0)

    async def ask(self, kind: str, message: Any = None) -> Any:
        """Send a request and a flush, and return the response. Raises EngineDied."""
        self.send(pb.Request(**{kind: message or pb.Empty()}), pb.Request(flush=pb.Empty()))
        answer = await self.receive()
        if answer.WhichOneof("value") == "exception":
            raise EngineDied(answer.exception.error)
        assert answer.WhichOneof("value") == kind
        assert (await self.receive()).WhichOneof("value") == "flush"
        return getattr(answer, kind)

    def close(self) -> None:
        self._writer.close()


@dataclass
class AppServer:
    """One member's application behind its ABCI server. ``saved`` simulates its disk."""

    genesis: GenesisConfig
    directory: Path
    wait: float = 0.05
    saved: bytes = b""
    address: str = ""
    faults: list[BaseException] = field(default_factory=list)
    fed: list[object] = field(default_factory=list)
    save: Callable[[bytes], None] | None = None

    async def up(self) -> None:
        """Start from the saved state."""
        self.application = RoundApplication(self.genesis)
        if self.saved:
            self.application.resume(self.saved)
        self.handlers = AbciHandlers(
            self.application,
            genesis_call(self.genesis),
            lambda: frozenset({"friend"}),
            proposal_wait=self.wait,
            feed=self._feed,
        )
        self._server = AbciServer(self.handlers.answer, self.faults.append)
        self.directory.mkdir(exist_ok=True)
        self.address = str(self.directory / "abci")
        await self._server.open(self.address)

    def _feed(self, event: object) -> None:
        self.fed.append(event)
        if isinstance(event, CommitBlock):
            self.application.commit()
        if self.save is not None:
            self.save(self.application.saved())
        self.saved = self.application.saved()

    async def down(self) -> None:
        await self._server.close()


class Node:
    """One engine in front of an application. A crash empties its mempool."""

    def __init__(self, app: AppServer) -> None:
        self.app = app
        self.mempool: dict[bytes, None] = {}
        self.connections: dict[str, Connection] = {}
        self.verdict: Any = None

    @property
    def address(self) -> str:
        return self.app.address

    @property
    def genesis(self) -> pb.RequestInitChain:
        return genesis_call(self.app.genesis)

    async def up(self, blocks: Sequence[Sequence[bytes]]) -> None:
        """Connect, perform the handshake, and replay the blocks that the application lacks."""
        opened = {name: await Connection.open(self.address) for name in CONNECTIONS}
        self.connections = opened
        info = await self.ask("query", "info")
        if not info.last_block_height:
            await self.ask("consensus", "init_chain", self.genesis)
        for height in range(info.last_block_height + 1, len(blocks) + 1):
            await self.finalize(height, blocks[height - 1])
            await self.ask("consensus", "commit")

    async def ask(self, connection: str, kind: str, message: Any = None) -> Any:
        link = self.connections.get(connection)
        if link is None:
            raise EngineDied("it is down")
        return await link.ask(kind, message)

    async def finalize(self, height: int, txs: Sequence[bytes]) -> pb.ResponseFinalizeBlock:
        call = pb.RequestFinalizeBlock(height=height, txs=txs)
        answer: pb.ResponseFinalizeBlock = await self.ask("consensus", "finalize_block", call)
        return answer

    def die(self) -> None:
        for connection in self.connections.values():
            connection.close()
        self.connections, self.mempool = {}, {}


class Chain:
    """Orders blocks for the running nodes."""

    def __init__(self, apps: Sequence[AppServer] = ()) -> None:
        self.nodes = [Node(app) for app in apps]
        self.blocks: list[list[bytes]] = []
        self.results: list[list[pb.ResponseFinalizeBlock]] = []
        self.turn = 0

    @property
    def alive(self) -> list[Node]:
        return [node for node in self.nodes if node.connections]

    async def start(self) -> None:
        for node in self.nodes:
            await node.app.up()
            await node.up(self.blocks)

    async def stop(self) -> None:
        for node in self.nodes:
            node.die()
            await node.app.down()

    async def restart(self, node: Node, *, app: bool) -> None:
        """Restart the engine, and also its application if ``app`` is set."""
        node.die()
        if app:
            await node.app.down()
            await node.app.up()
        await node.up(self.blocks)

    async def submit(self, tx: bytes) -> list[int]:
        """Submit a transaction to every running node, and return the ``check_tx`` codes."""
        codes = []
        for node in self.alive:
            answer = await node.ask("mempool", "check_tx", pb.RequestCheckTx(tx=tx))
            codes.append(answer.code)
            if answer.code == 0:
                node.mempool[tx] = None
        return codes

    async def order(self, dies: Callable[[Node], bool] = lambda node: False) -> list[bytes]:
        """Make one block. Nodes selected by ``dies`` crash between finalize and commit."""
        proposer = self.alive[self.turn % len(self.alive)]
        height = len(self.blocks) + 1
        self.turn += 1
        call = pb.RequestPrepareProposal(
            max_tx_bytes=MAX_BLOCK, txs=list(proposer.mempool), height=height
        )
        txs = list((await proposer.ask("consensus", "prepare_proposal", call)).txs)
        for node in self.alive:
            judged = pb.RequestProcessProposal(txs=txs, height=height)
            verdict = await node.ask("consensus", "process_proposal", judged)
            assert verdict.result == 1, "an honest proposal was rejected"
        self.blocks.append(txs)
        self.results.append([await node.finalize(height, txs) for node in self.alive])
        for node in self.alive:
            if dies(node):
                await self.restart(node, app=True)
                continue
            await node.ask("consensus", "commit")
            for tx in list(node.mempool):
                again = await node.ask("mempool", "check_tx", pb.RequestCheckTx(tx=tx))
                if tx in txs or again.code:
                    del node.mempool[tx]
        return txs


class LiveEngine(Node):
    """A node of a ``LiveChain``, which a host starts instead of CometBFT."""

    def __init__(self, chain: LiveChain, run: RunSpec, directory: Path) -> None:
        self.chain, self.rpc, self.process = chain, self, self
        self.abci_socket = str(directory / "abci")
        self.mempool, self.connections = {}, {}
        self._genesis = init_chain_request(genesis_document(run))
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.submitted: list[bytes] = []

    @property
    def address(self) -> str:
        return self.abci_socket

    @property
    def genesis(self) -> pb.RequestInitChain:
        return self._genesis

    async def start(self) -> None:
        await self.chain.join(self)

    async def ready(self) -> None:
        if not self.connections:
            raise RpcError("no response", where="ready")

    async def stop(self) -> None:
        self.die()
        self.chain.leave(self)

    def remove_sockets(self) -> None:
        """Do nothing: it has no sockets of its own."""

    async def submit(self, tx: bytes) -> SubmitResult:
        """Gossip a transaction to all mempools."""
        if not self.connections:
            raise RpcError("no response", where="submit")
        self.submitted.append(tx)
        self.chain.inbox.put_nowait(tx)
        return SubmitResult(0, "")


class LiveChain(Chain):
    """Orders submitted transactions until closed. A quorum continues without crashed nodes."""

    def __init__(self, quorum: int = 3) -> None:
        super().__init__()
        self.quorum = quorum
        self.inbox: asyncio.Queue[bytes | None] = asyncio.Queue()
        self.dies: Callable[[Node, str], bool] = lambda node, call: False
        """Returns whether a node crashes at this call."""
        self._lock = asyncio.Lock()
        self._task = asyncio.get_running_loop().create_task(self._live())

    async def join(self, node: LiveEngine) -> None:
        async with self._lock:
            try:
                await node.up(self.blocks)
            except EngineDied, OSError:
                node.die()
            self.nodes.append(node)
        self.inbox.put_nowait(None)

    def leave(self, node: LiveEngine) -> None:
        self.nodes = [other for other in self.nodes if other is not node]

    async def close(self) -> None:
        self._task.cancel()
        with suppress(asyncio.CancelledError):
            await self._task

    async def _live(self) -> None:
        while True:
            given = [await self.inbox.get()]
            while not self.inbox.empty():
                given.append(self.inbox.get_nowait())
            async with self._lock:
                for tx in given:
                    if tx is not None:
                        await self._each("check_tx", pb.RequestCheckTx(tx=tx))
                while len(self.alive) >= self.quorum and any(n.mempool for n in self.alive):
                    await self._block()

    async def _block(self) -> None:
        proposer = self.alive[self.turn % len(self.alive)]
        self.turn += 1
        height = len(self.blocks) + 1
        call = pb.RequestPrepareProposal(
            max_tx_bytes=MAX_BLOCK, txs=list(proposer.mempool), height=height
        )
        if not await self._make(proposer, "prepare_proposal", call):
            return
        txs = list(proposer.verdict.txs)
        judged = pb.RequestProcessProposal(txs=txs, height=height)
        for node in await self._each("process_proposal", judged):
            assert node.verdict.result == 1, "an honest proposal was rejected"
        if len(self.alive) < self.quorum:
            return
        self.blocks.append(txs)
        final = pb.RequestFinalizeBlock(txs=txs, height=height)
        await self._each("finalize_block", final)
        await self._each("commit", pb.Empty())
        for node in self.alive:
            left = [tx for tx in node.mempool if tx not in txs]
            node.mempool = {}
            for tx in left:
                await self._make(node, "check_tx", pb.RequestCheckTx(tx=tx))

    async def _each(self, call: str, message: Any) -> list[Node]:
        """Make a call to all running nodes, and return those that responded."""
        return [node for node in self.alive if await self._make(node, call, message)]

    async def _make(self, node: Node, call: str, message: Any) -> bool:
        if self.dies(node, call):
            node.die()
            return False
        try:
            connection = "mempool" if call == "check_tx" else "consensus"
            node.verdict = await node.ask(connection, call, message)
        except EngineDied, OSError:
            node.die()
            return False
        if call == "check_tx" and node.verdict.code == 0:
            node.mempool[message.tx] = None
        return True
