"""A member without CometBFT follows the validators' chain and trusts no single source."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec

from checks import raises
from comet_run import NAMES, RUN, VOTING
from cometbft_chain import ChainBuilder
from fake_engine import until
from torchbft.cometbft.genesis import chain_genesis
from torchbft.cometbft.rpc.client import RpcError
from torchbft.cometbft.sync.block_follower import CHAIN_LOG, BlockFollower
from torchbft.cometbft.sync.light_client import LightClient, NullRpcClient
from torchbft.cometbft.sync.rpc_relay import RpcRelay
from torchbft.cometbft.sync.state_sync import ChainPeers
from torchbft.primitives.errors import HaltError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import encode
from torchbft.protocols.peer import CommitBlock, create_application

A, B, C, D = NAMES


class Net:
    """The relays of four members. Three have a chain log, and the fourth runs the light client."""

    def __init__(self, directory: Path) -> None:
        self.application = create_application(RUN)
        genesis = chain_genesis(RUN, self.application.info().last_app_hash)
        self.maker = ChainBuilder(genesis, VOTING.values())
        self.logs: dict[PeerId, list[bytes]] = {name: [] for name in (A, B, C)}
        self.nodes = {
            name: RpcRelay(NullRpcClient(), self._from(name), self._log(name)) for name in NAMES
        }
        members = ChainPeers(self.nodes[D], lambda: (A, B, C), lambda: NAMES)
        self.commits = True
        self.follower = BlockFollower(
            directory / CHAIN_LOG, NullRpcClient(), genesis, others=members.blocks
        )
        self.client = LightClient(self.application, self._feed, self.follower, self.nodes[D])

    def _log(self, name: PeerId) -> Callable[[int], list[bytes]]:
        return lambda height: self.logs[name][height - 1 :] if name != D else []

    def _from(self, sender: PeerId) -> Callable[[PeerId, bytes], None]:
        def send(to: PeerId, message: bytes) -> None:
            asyncio.get_running_loop().call_soon(self.nodes[to].on_message, sender, message)

        return send

    def _feed(self, event: object) -> None:
        if isinstance(event, CommitBlock) and self.commits:
            self.application.commit()

    def block(self, *having: PeerId, **header: object) -> None:
        """Append a block to the logs of these members, or of all three."""
        record = encode(self.maker.block(**header))  # type: ignore[arg-type]
        for name in having or (A, B, C):
            self.logs[name].append(record)
            self.nodes[name].on_log_extended()

    @property
    def height(self) -> int:
        return self.application.info().last_height


def run(directory: Path, scenario: Callable[[Net], Awaitable[None]]) -> None:
    async def main() -> None:
        net = Net(directory)
        await net.client.start()
        try:
            await scenario(net)
        finally:
            await net.client.stop()
            await net.client.stop()

    asyncio.run(main())


def test_the_client_follows_new_blocks_and_resumes_from_its_log(tmp_path: Path) -> None:
    made: list[ChainBuilder] = []

    async def scenario(net: Net) -> None:
        for _ in range(3):
            net.block()
        await until(lambda: net.height == 3)
        await until(lambda: any(node.has_waiters for node in net.nodes.values()))
        net.block()
        await until(lambda: net.height == 4)
        made.append(net.maker)

    async def again(net: Net) -> None:
        """No other member has any blocks."""
        await until(lambda: net.height == 4)
        assert list(net.follower.records_from(1)) == [encode(record) for record in made[0].records]

    run(tmp_path, scenario)
    run(tmp_path, again)


def test_a_forged_chain_is_ignored(tmp_path: Path) -> None:
    """One of the two members that are asked at a time is honest."""

    async def scenario(net: Net) -> None:
        net.block()
        net.block()
        for index, data in enumerate(net.logs[A]):
            record = msgspec.msgpack.decode(data)
            record[1] = [b"another"]
            net.logs[A][index] = encode(record)
        await until(lambda: net.height == 2)

    run(tmp_path, scenario)


def test_a_diverged_application_state_halts_the_peer(tmp_path: Path) -> None:
    async def scenario(net: Net) -> None:
        net.block()
        net.block(app_hash=bytes(32))
        await until(net.client.failed.done)
        with raises(HaltError, "app-hash-mismatch"):
            net.client.failed.result()
        assert net.height == 1

    run(tmp_path, scenario)


def test_a_stopping_peer_applies_no_more_blocks(tmp_path: Path) -> None:
    async def scenario(net: Net) -> None:
        net.commits = False
        net.block()
        task = net.client._task
        assert task is not None
        await until(task.done)
        assert net.height == 0
        assert not net.client.failed.done()

    run(tmp_path, scenario)


def test_the_null_rpc_client_always_fails() -> None:
    async def ask() -> None:
        with raises(RpcError, "rpc-unavailable"):
            await NullRpcClient().status()

    asyncio.run(ask())
