"""A member without an engine follows the validators' chain, and believes no single member."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec
import pytest

from comet_run import NAMES, RUN, VOTING
from fake_engine import until
from torchbft.cometbft.genesis import chain_genesis
from torchbft.cometbft.rpc.client import RpcError
from torchbft.cometbft.sync.block_follower import CHAIN_LOG, BlockFollower
from torchbft.cometbft.sync.light_client import LightClient, NoEngine
from torchbft.cometbft.sync.rpc_relay import Forwarder
from torchbft.cometbft.sync.state_sync import Members
from torchbft.primitives.errors import HaltError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import encode
from torchbft.protocols.peer import CommitBlock, create_application
from torchbft.sim.cometbft_chain import ChainBuilder

A, B, C, D = NAMES


class Net:
    """Four members' forwarders: three have the chain's log, the last one is the light client's."""

    def __init__(self, folder: Path) -> None:
        self.application = create_application(RUN)
        genesis = chain_genesis(RUN, self.application.info().last_app_hash)
        self.maker = ChainBuilder(genesis, VOTING.values())
        self.logs: dict[PeerId, list[bytes]] = {name: [] for name in (A, B, C)}
        self.nodes = {
            name: Forwarder(NoEngine(), self._from(name), self._log(name)) for name in NAMES
        }
        members = Members(self.nodes[D], lambda: (A, B, C), lambda: NAMES)
        self.commits = True
        self.follower = BlockFollower(
            folder / CHAIN_LOG, NoEngine(), genesis, others=members.blocks
        )
        self.client = LightClient(self.application, self._feed, self.follower, self.nodes[D])

    def _log(self, name: PeerId) -> Callable[[int], list[bytes]]:
        return lambda height: self.logs[name][height - 1 :] if name != D else []

    def _from(self, sender: PeerId) -> Callable[[PeerId, bytes], None]:
        def send(to: PeerId, message: bytes) -> None:
            asyncio.get_running_loop().call_soon(self.nodes[to].received, sender, message)

        return send

    def _feed(self, event: object) -> None:
        if isinstance(event, CommitBlock) and self.commits:
            self.application.commit()

    def block(self, *having: PeerId, **header: object) -> None:
        """One more block, which these members have."""
        record = encode(self.maker.block(**header))  # type: ignore[arg-type]
        for name in having or (A, B, C):
            self.logs[name].append(record)
            self.nodes[name].grown()

    @property
    def height(self) -> int:
        return self.application.info().last_height


def run(folder: Path, story: Callable[[Net], Awaitable[None]]) -> None:
    async def told() -> None:
        net = Net(folder)
        await net.client.start()
        try:
            await story(net)
        finally:
            await net.client.stop()
            await net.client.stop()

    asyncio.run(told())


def test_it_follows_block_by_block_and_goes_on_from_its_log(tmp_path: Path) -> None:
    made: list[ChainBuilder] = []

    async def story(net: Net) -> None:
        for _ in range(3):
            net.block()
        await until(lambda: net.height == 3)
        await until(lambda: any(node.awaited for node in net.nodes.values()))
        net.block()
        await until(lambda: net.height == 4)
        made.append(net.maker)

    async def again(net: Net) -> None:
        """Nobody else is there."""
        await until(lambda: net.height == 4)
        assert list(net.follower.blocks(1)) == [encode(record) for record in made[0].records]

    run(tmp_path, story)
    run(tmp_path, again)


def test_who_gives_a_false_chain_is_not_believed(tmp_path: Path) -> None:
    """One of four may lie; of the two that are asked at a time one tells the truth."""

    async def story(net: Net) -> None:
        net.block()
        net.block()
        for index, data in enumerate(net.logs[A]):
            record = msgspec.msgpack.decode(data)
            record[1] = [b"another"]
            net.logs[A][index] = encode(record)
        await until(lambda: net.height == 2)

    run(tmp_path, story)


def test_a_ledger_that_differs_from_the_quorums_halts_the_peer(tmp_path: Path) -> None:
    async def story(net: Net) -> None:
        net.block()
        net.block(app_hash=bytes(32))
        await until(net.client.failed.done)
        with pytest.raises(HaltError, match="another state of the ledger"):
            net.client.failed.result()
        assert net.height == 1

    run(tmp_path, story)


def test_a_peer_that_is_stopping_takes_no_more_blocks(tmp_path: Path) -> None:
    async def story(net: Net) -> None:
        net.commits = False
        net.block()
        task = net.client._task
        assert task is not None
        await until(task.done)
        assert net.height == 0
        assert not net.client.failed.done()

    run(tmp_path, story)


def test_there_is_no_engine_to_ask() -> None:
    async def ask() -> None:
        with pytest.raises(RpcError, match="runs no engine"):
            await NoEngine().status()

    asyncio.run(ask())
