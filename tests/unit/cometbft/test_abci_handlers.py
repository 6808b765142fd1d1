"""What the ABCI handlers add to the application: proposal wait, peer filter and snapshots."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from fake_engine import LIMIT, AppServer, Chain, Connection, Node
from round_world import World
from torchbft.cometbft.abci import handlers
from torchbft.cometbft.abci.handlers import DUPLICATE_VOTE
from torchbft.cometbft.proto import abci_pb2 as pb
from torchbft.cometbft.protocol.messages import address_of
from torchbft.primitives.abci import FinalizeResult, Misbehaviour, TxResult, ValidatorUpdate
from torchbft.protocols.peer import CommitBlock, SnapshotRestored

FOREVER = 10.0 * LIMIT
"""A wait longer than any test's timeout."""


def run(scenario: Callable[[], Awaitable[None]]) -> None:
    asyncio.run(asyncio.wait_for(scenario(), 2 * LIMIT))  # type: ignore[arg-type]


@pytest.fixture
def world() -> World:
    return World(4)


def app_server(world: World, directory: Path, wait: float) -> AppServer:
    return AppServer(world.genesis, directory / "app", wait)


async def start_node(app: AppServer) -> Node:
    await app.up()
    node = Node(app)
    await node.up([])
    return node


def proposal(*txs: bytes, height: int = 1) -> pb.Request:
    call = pb.RequestPrepareProposal(max_tx_bytes=1 << 20, txs=txs, height=height)
    return pb.Request(prepare_proposal=call)


async def check(node: Node, tx: bytes) -> int:
    answer = await node.ask("mempool", "check_tx", pb.RequestCheckTx(tx=tx))
    return int(answer.code)


# The proposal wait


def test_a_proposal_waits_until_the_phase_is_complete(world: World, tmp_path: Path) -> None:
    app = app_server(world, tmp_path, FOREVER)
    readies = [world.ready(name) for name in world.names]

    async def scenario() -> None:
        node = await start_node(app)
        await check(node, readies[0])
        consensus = node.connections["consensus"]
        consensus.send(proposal(readies[0]))
        for tx in readies[1:]:
            assert app.fed == []
            await check(node, tx)  # the other connections are served meanwhile
        assert list((await consensus.receive()).prepare_proposal.txs) == readies
        await app.down()

    run(scenario)


def test_transactions_from_the_control_channel_end_the_wait(world: World, tmp_path: Path) -> None:
    app = app_server(world, tmp_path, FOREVER)
    readies = [world.ready(name) for name in world.names]

    async def scenario() -> None:
        node = await start_node(app)
        await check(node, readies[0])
        consensus = node.connections["consensus"]
        consensus.send(proposal(readies[0]))
        await check(node, readies[1])
        for tx in readies[2:]:
            assert app.application.check_tx(tx).code == 0
        app.handlers.on_tx_admitted()
        assert list((await consensus.receive()).prepare_proposal.txs) == readies
        await app.down()

    run(scenario)


def test_an_empty_proposal_does_not_wait(world: World, tmp_path: Path) -> None:
    """The empty block after a round must not use up the next phase's wait."""
    app = app_server(world, tmp_path, FOREVER)

    async def scenario() -> None:
        node = await start_node(app)
        consensus = node.connections["consensus"]
        consensus.send(proposal())
        assert list((await consensus.receive()).prepare_proposal.txs) == []
        assert app.handlers._wait._expired_window is None
        await app.down()

    run(scenario)


def test_the_wait_times_out_once_per_phase(world: World, tmp_path: Path) -> None:
    app = app_server(world, tmp_path, 0.01)
    readies = [world.ready(name) for name in world.names]
    commits = [world.commit(name, 0) for name in world.names]

    async def scenario() -> None:
        node = await start_node(app)
        await check(node, readies[0])
        consensus = node.connections["consensus"]
        consensus.send(proposal(readies[0]))
        assert list((await consensus.receive()).prepare_proposal.txs) == readies[:1]
        app.handlers._wait._seconds = FOREVER
        consensus.send(proposal(readies[0]))  # as after another proposer's round
        assert list((await consensus.receive()).prepare_proposal.txs) == readies[:1]
        await node.finalize(1, readies)
        await node.ask("consensus", "commit")
        await check(node, commits[0])
        consensus.send(proposal(commits[0], height=2))
        assert await check(node, commits[1]) == 0
        assert app.handlers._wait._expired_window == (0, "ready")
        for tx in commits[2:]:
            await check(node, tx)
        assert list((await consensus.receive()).prepare_proposal.txs) == commits
        await app.down()

    run(scenario)


# Peer filter and queries


@pytest.mark.parametrize(
    ("path", "admitted"),
    [
        ("/p2p/filter/addr/127.0.0.1:26656", True),
        ("/p2p/filter/id/friend", True),
        ("/p2p/filter/id/outsider", False),
        ("/p2p/filter/id/", False),
        ("/p2p/filter/id/friend/x", False),
        ("/p2p/filter/", False),
        ("/p2p/filter/friend", False),
    ],
)
def test_only_members_may_connect(world: World, tmp_path: Path, path: str, admitted: bool) -> None:
    app = app_server(world, tmp_path, 0.0)

    async def scenario() -> None:
        node = await start_node(app)
        answer = await node.ask("query", "query", pb.RequestQuery(path=path))
        assert (answer.code == 0) == admitted
        assert bool(answer.log) != admitted
        await app.down()

    run(scenario)


def test_queries_reach_the_application(world: World, tmp_path: Path) -> None:
    app = app_server(world, tmp_path, 0.0)

    async def scenario() -> None:
        node = await start_node(app)
        answer = await node.ask("query", "query", pb.RequestQuery(path="height"))
        assert (answer.code, answer.value) == (0, b"0")
        answer = await node.ask("query", "query", pb.RequestQuery(path="nothing"))
        assert answer.code != 0
        assert "nothing" in answer.log
        assert not app.faults, "an unknown query does not stop the engine"
        await app.down()

    run(scenario)


# Block results


def test_only_double_votes_of_known_keys_are_reported(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = app_server(world, tmp_path, 0.0)
    key = world.keys["peer-2"].public
    reported: list[Misbehaviour] = []

    def finalize(height: int, txs: Any, misbehaviour: Any) -> FinalizeResult:
        reported.extend(misbehaviour)
        return FinalizeResult((), bytes(32))

    def of(kind: int, address: bytes) -> pb.Misbehavior:
        return pb.Misbehavior(type=kind, validator=pb.Validator(address=address), height=4)

    async def scenario() -> None:
        node = await start_node(app)
        monkeypatch.setattr(app.application, "finalize_block", finalize)
        call = pb.RequestFinalizeBlock(
            height=1,
            misbehavior=[
                of(DUPLICATE_VOTE, address_of(key)),
                of(2, address_of(world.keys["peer-1"].public)),
                of(DUPLICATE_VOTE, bytes(20)),
            ],
        )
        await node.ask("consensus", "finalize_block", call)
        await app.down()

    run(scenario)
    assert reported == [Misbehaviour(key, 4)]


def test_results_and_validator_updates_use_cometbft_units(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = app_server(world, tmp_path, 0.0)
    result = FinalizeResult(
        (TxResult(), TxResult(2, "late", b"digest")),
        b"h" * 32,
        (ValidatorUpdate(b"k" * 32, 3), ValidatorUpdate(b"l" * 32, 0)),
    )

    async def scenario() -> None:
        node = await start_node(app)
        monkeypatch.setattr(app.application, "finalize_block", lambda *_: result)
        answer = await node.finalize(1, [b"one", b"two"])
        assert [(each.code, each.data) for each in answer.tx_results] == [(0, b""), (2, b"digest")]
        assert [(v.pub_key.ed25519, v.power) for v in answer.validator_updates] == [
            (b"k" * 32, 30),
            (b"l" * 32, 0),
        ]
        assert answer.app_hash == b"h" * 32
        await app.down()

    run(scenario)


def test_a_committed_block_is_reported_with_its_size(world: World, tmp_path: Path) -> None:
    app = app_server(world, tmp_path, 0.0)
    readies = [world.ready(name) for name in world.names]

    async def scenario() -> None:
        node = await start_node(app)
        for tx in readies:
            await check(node, tx)
        await node.finalize(1, readies)
        await node.ask("consensus", "commit")
        await node.finalize(2, [])
        await node.ask("consensus", "commit")
        await app.down()

    run(scenario)
    first, second = app.fed
    assert isinstance(first, CommitBlock)
    assert isinstance(second, CommitBlock)
    assert (first.txs, first.size) == (4, sum(map(len, readies)))
    assert first.seconds > 0.0
    assert first.events
    assert second == CommitBlock(0, 0, 0.0, ())


# Snapshots


async def play_round(chain: Chain, world: World) -> None:
    """Play one round, so that a snapshot exists."""
    groups: list[list[bytes]] = [
        [world.ready(name) for name in world.names],
        [world.commit(name, 0) for name in world.names],
        [world.open(name, 0) for name in world.names],
        [world.attest(name, 0) for name in world.names],
    ]
    for txs in groups:
        for tx in txs:
            await chain.submit(tx)
        await chain.order()
        world.state = chain.nodes[0].app.application.state


def test_a_snapshot_is_offered_after_two_more_blocks_and_restores_a_peer(
    world: World, tmp_path: Path
) -> None:
    chain = Chain([app_server(world, tmp_path, 0.05)])
    joiner = AppServer(world.genesis, tmp_path / "joiner")

    async def scenario() -> None:
        await chain.start()
        await play_round(chain, world)
        (node,) = chain.nodes
        for height, count in ((4, 0), (5, 0), (6, 1)):
            assert node.app.application.info().last_height == height
            listed = await node.ask("snapshot", "list_snapshots")
            assert len(listed.snapshots) == count
            await chain.order()
        (snapshot,) = listed.snapshots
        app_hash = chain.results[snapshot.height - 1][0].app_hash
        await joiner.up()
        link = await Connection.open(joiner.address)
        await _restore(node, link, snapshot, app_hash)
        assert joiner.application.info().last_height == snapshot.height == 4
        assert joiner.fed == [SnapshotRestored()]
        await joiner.down()
        await joiner.up()  # before the next block: the snapshot must have been saved
        other = Node(joiner)
        await other.up(chain.blocks)
        assert joiner.saved == node.app.saved
        await chain.stop()
        await joiner.down()

    run(scenario)


async def _restore(node: Node, link: Connection, snapshot: Any, app_hash: bytes) -> None:
    strange = pb.Snapshot(height=snapshot.height, format=9, chunks=1)
    for offered, given, result in (
        (strange, app_hash, 4),
        (pb.Snapshot(height=0, format=1, chunks=1), app_hash, 3),
        (snapshot, app_hash, 1),
    ):
        call = pb.RequestOfferSnapshot(snapshot=offered, app_hash=given)
        assert (await link.ask("offer_snapshot", call)).result == result
    for index in range(snapshot.chunks):
        wanted = pb.RequestLoadSnapshotChunk(height=snapshot.height, format=1, chunk=index)
        chunk = (await node.ask("snapshot", "load_snapshot_chunk", wanted)).chunk
        applied = pb.RequestApplySnapshotChunk(index=index, chunk=chunk)
        assert (await link.ask("apply_snapshot_chunk", applied)).result == 1
    none = pb.RequestLoadSnapshotChunk(height=snapshot.height, format=2, chunk=0)
    assert (await node.ask("snapshot", "load_snapshot_chunk", none)).chunk == b""


def test_a_listed_snapshot_stays_available_after_later_rounds(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A syncing peer spends 5 s on discovery, and the application keeps only two snapshots."""
    chain = Chain([app_server(world, tmp_path, 0.05)])

    async def scenario() -> None:
        await chain.start()
        await play_round(chain, world)
        (node,) = chain.nodes
        await chain.order()
        await chain.order()
        (snapshot,) = (await node.ask("snapshot", "list_snapshots")).snapshots
        wanted = pb.RequestLoadSnapshotChunk(height=snapshot.height, format=1, chunk=0)
        chunk = (await node.ask("snapshot", "load_snapshot_chunk", wanted)).chunk
        assert chunk
        application: Any = node.app.application
        application._snapshots.clear()
        assert (await node.ask("snapshot", "list_snapshots")).snapshots == []
        assert (await node.ask("snapshot", "load_snapshot_chunk", wanted)).chunk == chunk
        monkeypatch.setattr(handlers, "OFFER_SECONDS", -1.0)
        await node.ask("snapshot", "list_snapshots")
        assert (await node.ask("snapshot", "load_snapshot_chunk", wanted)).chunk == b""
        await chain.stop()

    run(scenario)


def test_an_invalid_snapshot_is_rejected_and_changes_nothing(world: World, tmp_path: Path) -> None:
    app = app_server(world, tmp_path, 0.0)

    async def scenario() -> None:
        node = await start_node(app)
        call = pb.RequestOfferSnapshot(
            snapshot=pb.Snapshot(height=4, format=1, chunks=1), app_hash=bytes(32)
        )
        assert (await node.ask("snapshot", "offer_snapshot", call)).result == 1
        chunk = pb.RequestApplySnapshotChunk(index=0, chunk=b"false")
        assert (await node.ask("snapshot", "apply_snapshot_chunk", chunk)).result == 5
        await app.down()

    run(scenario)
    assert app.application.info().last_height == 0
    assert app.fed == []
