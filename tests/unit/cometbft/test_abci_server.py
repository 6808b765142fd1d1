"""The ABCI server: framing, response order, limits, errors and engine restarts."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fake_engine import MAX_BLOCK, AppServer, Chain, Connection, EngineDied, Node, genesis_call
from round_world import World
from torchbft.cometbft.abci.server import (
    MAX_CONNECTIONS,
    MAX_WAITING,
    AbciServer,
)
from torchbft.cometbft.framing import MAX_REQUEST_BYTES, DelimitedDecoder, encode_delimited
from torchbft.cometbft.proto import abci_pb2 as pb
from torchbft.primitives.errors import DecodeError, StorageError

ECHO = pb.Request(echo=pb.Echo(message="hello"))


class ScriptedWorld(World):
    """A world with shortcuts for every member's statement of a phase."""

    def readies(self) -> list[bytes]:
        return [self.ready(name) for name in self.names]

    def commits(self) -> list[bytes]:
        return [self.commit(name, 0) for name in self.names]


@pytest.fixture
def world() -> ScriptedWorld:
    return ScriptedWorld(4)


@pytest.fixture
def chain(world: ScriptedWorld, tmp_path: Path) -> Chain:
    return Chain([AppServer(world.genesis, tmp_path / name) for name in world.names])


@pytest.fixture
def app(world: ScriptedWorld, tmp_path: Path) -> AppServer:
    return AppServer(world.genesis, tmp_path / "alone")


def run(scenario: Callable[[], Awaitable[None]]) -> None:
    asyncio.run(asyncio.wait_for(scenario(), 120.0))  # type: ignore[arg-type]


async def block_of(chain: Chain, txs: Sequence[bytes]) -> list[bytes]:
    for tx in txs:
        assert set(await chain.submit(tx)) == {0}
    return await chain.order()


# DelimitedDecoder


@given(st.lists(st.binary(max_size=400), max_size=6), st.lists(st.integers(1, 50), max_size=40))
def test_messages_do_not_depend_on_how_the_stream_is_split(
    bodies: list[bytes], cuts: list[int]
) -> None:
    messages = [pb.Request(check_tx=pb.RequestCheckTx(tx=body)) for body in bodies]
    stream, frames, found = (
        b"".join(map(encode_delimited, messages)),
        DelimitedDecoder(),
        list[bytes](),
    )
    for size in [*cuts, len(stream)]:
        piece, stream = stream[:size], stream[size:]
        found += frames.feed(piece)
    found += frames.feed(stream)
    assert [pb.Request.FromString(body) for body in found] == messages


@given(st.binary(max_size=60))
def test_the_decoder_raises_only_decode_errors(data: bytes) -> None:
    try:
        for body in DelimitedDecoder().feed(data):
            assert len(body) < len(data)
    except DecodeError:
        assert data[:1] >= b"\x80" or any(byte >= 0x80 for byte in data)


@pytest.mark.parametrize(
    "head", [b"\xff\xff\xff\x7f", b"\xff\xff\xff\xff\x01", b"\x80\x80\x80\x80", b"\x81\x80\x80\x08"]
)
def test_an_oversized_length_is_rejected_before_its_body(head: bytes) -> None:
    with pytest.raises(DecodeError):
        list(DelimitedDecoder().feed(head))


def test_the_largest_message_is_accepted() -> None:
    body = pb.Request(check_tx=pb.RequestCheckTx(tx=bytes(MAX_REQUEST_BYTES - 16)))
    frames, data = DelimitedDecoder(), encode_delimited(body)
    assert list(frames.feed(data[:-1])) == []
    (found,) = frames.feed(data[-1:])
    assert pb.Request.FromString(found) == body


def test_the_largest_snapshot_chunk_that_cometbft_passes_on_is_accepted() -> None:
    chunk = pb.RequestApplySnapshotChunk(chunk=bytes(16_000_000))  # statesync.chunkMsgSize
    (found,) = DelimitedDecoder().feed(encode_delimited(pb.Request(apply_snapshot_chunk=chunk)))
    assert pb.Request.FromString(found).apply_snapshot_chunk == chunk


# One connection


def test_responses_follow_request_order(app: AppServer) -> None:
    async def scenario() -> None:
        await app.up()
        link = await Connection.open(app.address)
        asked = [pb.Request(echo=pb.Echo(message=str(number))) for number in range(200)]
        for request in asked:
            link.send(request, pb.Request(flush=pb.Empty()))
        for request in asked:
            assert (await link.receive()).echo == request.echo
            assert (await link.receive()).WhichOneof("value") == "flush"
        link.close()
        await app.down()

    run(scenario)
    assert app.faults == []


@pytest.mark.parametrize(
    "garbage",
    [
        b"\xff\xff\xff\xff\xff",
        b"\x05hello",
        b"\x00",
        b"\x02\xaa\x01",
        encode_delimited(pb.Request()),
        b"\x04\x0a\x02\x0a\xff",
    ],
)
def test_an_invalid_request_ends_its_connection_with_an_exception(
    app: AppServer, garbage: bytes
) -> None:
    async def scenario() -> None:
        await app.up()
        bad, good = [await Connection.open(app.address) for _ in range(2)]
        bad.send(ECHO)
        assert (await bad.receive()).echo.message == "hello"
        bad.write(garbage)
        assert (await bad.receive()).exception.error
        with pytest.raises(EngineDied):
            await bad.receive()
        good.send(ECHO)
        assert (await good.receive()).echo.message == "hello"
        good.close()
        await app.down()

    run(scenario)
    assert [type(fault) for fault in app.faults] == [DecodeError]


def test_an_unsupported_request_gets_an_exception(app: AppServer) -> None:
    """Field 18 of the request is for vote extensions."""

    async def scenario() -> None:
        await app.up()
        link = await Connection.open(app.address)
        link.write(b"\x03\x92\x01\x00")
        assert (await link.receive()).exception.error
        assert [fault.code for fault in app.faults] == ["abci-unsupported"]
        await app.down()

    run(scenario)


def test_a_disconnect_within_a_message_is_not_an_error(app: AppServer) -> None:
    async def scenario() -> None:
        await app.up()
        for cut in range(1, len(encode_delimited(ECHO))):
            link = await Connection.open(app.address)
            link.write(encode_delimited(ECHO)[:cut])
            link.close()
        link = await Connection.open(app.address)
        link.send(ECHO)
        assert (await link.receive()).echo.message == "hello"
        await app.down()

    run(scenario)
    assert app.faults == []


# Connections


def test_four_connections_are_served_four_wait_and_more_are_closed(app: AppServer) -> None:
    async def scenario() -> None:
        await app.up()
        links = [
            await Connection.open(app.address) for _ in range(MAX_CONNECTIONS + MAX_WAITING + 1)
        ]
        served, waiting, rejected = links[:MAX_CONNECTIONS], links[MAX_CONNECTIONS:-1], links[-1]
        for link in served:
            link.send(ECHO)
            await link.receive()
        with pytest.raises((EngineDied, ConnectionError)):
            await rejected.receive()
        for link in waiting:
            link.send(ECHO)
        for _ in range(3):
            served[0].send(ECHO)
            await served[0].receive()
        assert not any(link.has_response() for link in waiting)
        for link in served:  # the old engine died, so the new one's connections are served
            link.close()
        for link in waiting:
            assert (await link.receive()).echo.message == "hello"
            link.close()
        await app.down()

    run(scenario)


def test_an_engine_can_reconnect_repeatedly(app: AppServer) -> None:
    async def scenario() -> None:
        await app.up()
        for _ in range(5):
            node = Node(app)
            await node.up([])
            node.die()
        await app.down()

    run(scenario)
    assert app.faults == []


def test_a_stale_socket_is_replaced_and_removed_on_close(app: AppServer) -> None:
    async def scenario() -> None:
        app.directory.mkdir()
        (app.directory / "abci").write_text("left behind")
        await app.up()
        link = await Connection.open(app.address)
        link.send(ECHO)
        await link.receive()
        await app.down()
        await app.down()

    run(scenario)
    assert list(app.directory.iterdir()) == []


def test_a_socket_error_names_the_path(tmp_path: Path) -> None:
    async def scenario() -> None:
        async def answer(request: pb.Request) -> pb.Response:
            return pb.Response()

        with pytest.raises(StorageError) as caught:
            await AbciServer(answer, lambda error: None).open(str(tmp_path / "no" / "abci"))
        assert str(tmp_path) in str(caught.value)

    run(scenario)


# Blocks and crashes


def test_four_applications_reach_the_same_state(chain: Chain, world: ScriptedWorld) -> None:
    async def scenario() -> None:
        await chain.start()
        assert await block_of(chain, world.readies()) == world.readies()
        assert await block_of(chain, world.commits()) == world.commits()
        await chain.stop()

    run(scenario)
    states = {node.app.application.state.digest() for node in chain.nodes}
    assert len(states) == 1
    for results in chain.results:
        assert len({result.SerializeToString() for result in results}) == 1
    assert chain.results[-1][0].tx_results[-1].data in states
    assert all(node.app.faults == [] for node in chain.nodes)


@pytest.mark.parametrize("kept", [True, False])
def test_a_crash_between_finalize_and_commit_replays_the_block(
    chain: Chain, world: ScriptedWorld, kept: bool
) -> None:
    async def scenario() -> None:
        await chain.start()
        await block_of(chain, world.readies())
        victim = chain.nodes[1]
        if not kept:
            victim.app.saved = b""  # the file is lost, so all blocks are replayed
        for tx in world.commits():
            await chain.submit(tx)
        await chain.order(dies=lambda node: node is victim)
        assert victim.app.application.info() == chain.nodes[0].app.application.info()
        assert victim.app.saved == chain.nodes[0].app.saved
        await block_of(chain, [world.open(name, 0) for name in world.names])
        await chain.stop()

    run(scenario)
    assert len({node.app.saved for node in chain.nodes}) == 1
    assert chain.nodes[0].app.application.state.phase == "attest"


def test_the_application_keeps_its_state_when_only_the_engine_restarts(
    chain: Chain, world: ScriptedWorld
) -> None:
    async def scenario() -> None:
        await chain.start()
        await block_of(chain, world.readies())
        commits = world.commits()
        for tx in commits[:2]:
            await chain.submit(tx)
        await chain.restart(chain.nodes[0], app=False)
        assert chain.nodes[0].mempool == {}
        for tx in commits[2:]:
            await chain.submit(tx)
        chain.turn = 0  # the restarted node proposes what its application has seen
        assert await chain.order() == commits
        await chain.stop()

    run(scenario)


@pytest.mark.parametrize("height", [-1, 0, 1, 3, 2**62])
def test_only_the_next_height_is_finalized(chain: Chain, world: ScriptedWorld, height: int) -> None:
    async def scenario() -> None:
        await chain.start()
        await block_of(chain, world.readies())
        node = chain.nodes[0]
        with pytest.raises(EngineDied):
            await node.finalize(height, [])
        await chain.stop()

    run(scenario)
    assert chain.nodes[0].app.application.info().last_height == 1
    assert [fault.code for fault in chain.nodes[0].app.faults] == ["unexpected-height"]


def test_a_commit_without_a_block_is_rejected(app: AppServer) -> None:
    async def scenario() -> None:
        await app.up()
        node = Node(app)
        await node.up([])
        with pytest.raises(EngineDied):
            await node.ask("consensus", "commit")
        await app.down()

    run(scenario)
    assert app.fed == []
    assert [fault.code for fault in app.faults] == ["commit-without-block"]


def test_a_failed_save_is_not_acknowledged_to_the_engine(
    chain: Chain, world: ScriptedWorld
) -> None:
    full = StorageError("saving a file failed: the disk is full", where="here", hint="free space")

    def refuse(_: bytes) -> None:
        raise full

    async def scenario() -> None:
        await chain.start()
        await block_of(chain, world.readies())
        victim = chain.nodes[0]
        before, victim.app.save = victim.app.saved, refuse
        await victim.finalize(2, [])
        with pytest.raises(EngineDied, match="the disk is full"):
            await victim.ask("consensus", "commit")
        assert victim.app.saved == before
        victim.app.save = None
        chain.blocks.append([])
        await chain.restart(victim, app=True)
        assert victim.app.application.info().last_height == 2
        await chain.stop()

    run(scenario)
    assert chain.nodes[0].app.faults == [full]


def _with(**changes: Any) -> pb.RequestInitChain:
    call = genesis_call(World(4).genesis)
    for name, value in changes.items():
        setattr(call, name, value)
    return call


def _another_power() -> pb.RequestInitChain:
    call = _with()
    call.validators[2].power = 9
    return call


def _another_age() -> pb.RequestInitChain:
    call = _with()
    call.consensus_params.evidence.max_age_num_blocks = 7
    return call


def _one_less() -> pb.RequestInitChain:
    call = _with()
    del call.validators[0]
    return call


@pytest.mark.parametrize(
    "call",
    [
        _with(chain_id="other"),
        _with(initial_height=2),
        _with(app_state_bytes=b""),
        _with(app_state_bytes=b'{"genesis":"00"}'),
        _with(app_state_bytes=b"[" * 100_000),
        genesis_call(World(7).genesis),
        genesis_call(World(4, m_min=2).genesis),
        _another_power(),
        _another_age(),
        _one_less(),
    ],
)
def test_a_different_genesis_is_rejected(app: AppServer, call: pb.RequestInitChain) -> None:
    async def scenario() -> None:
        await app.up()
        link = await Connection.open(app.address)
        with pytest.raises(EngineDied):
            await link.ask("init_chain", call)
        assert [fault.code for fault in app.faults] == ["genesis-mismatch"]
        await app.down()

    run(scenario)


def test_an_equivalent_genesis_is_accepted(app: AppServer) -> None:
    """CometBFT may reorder validators, reformat JSON and add parameters that we do not know."""
    call = _with()
    call.validators.reverse()
    call.app_state_bytes = call.app_state_bytes.replace(b":", b" : ")
    call.consensus_params.MergeFromString(b"\x32\x00")

    async def scenario() -> None:
        await app.up()
        link = await Connection.open(app.address)
        answer = await link.ask("init_chain", call)
        assert answer.app_hash == app.application.info().last_app_hash
        assert not answer.validators
        await app.down()

    run(scenario)


def test_a_proposal_respects_the_size_limit(chain: Chain, world: ScriptedWorld) -> None:
    async def scenario() -> None:
        await chain.start()
        for tx in world.readies():
            await chain.submit(tx)
        first = chain.nodes[0]
        size = len(world.readies()[0])
        for limit, count in ((0, 0), (size, 0), (2 * size + 16, 2), (MAX_BLOCK, 4)):
            call = pb.RequestPrepareProposal(max_tx_bytes=limit, height=1)
            answer = await first.ask("consensus", "prepare_proposal", call)
            assert len(answer.txs) == count
        await chain.stop()

    run(scenario)
