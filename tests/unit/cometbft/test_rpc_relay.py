"""Relaying RPC calls and blocks between members, and the light client's RPC proxy."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, cast

import pytest

from checks import raises
from fake_engine import until
from torchbft.cometbft.rpc.client import RpcError
from torchbft.cometbft.sync import rpc_relay
from torchbft.cometbft.sync.rpc_proxy import MAX_REQUEST_BYTES, RpcProxy
from torchbft.cometbft.sync.rpc_relay import (
    BATCH_BYTES,
    BLOCKS,
    MAX_BATCH_BLOCKS,
    MAX_PER_PEER,
    MAX_RESPONSE_BYTES,
    RelayRequest,
    RelayResponse,
    RpcRelay,
)
from torchbft.primitives.errors import CorruptLogError, DecodeError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import encode

A, B, C = (PeerId(f"peer-{letter}") for letter in "abc")
LIMIT = 60.0


class Engine:
    """A fake RPC client that records calls and returns a configurable result."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, dict[str, Any]]] = []
        self.result: Any = {"fine": True}
        self.error: RpcError | None = None
        self.open = asyncio.Event()
        self.open.set()

    async def call(self, method: str, **parameters: Any) -> Any:
        self.calls.append((method, parameters))
        await self.open.wait()
        if self.error is not None:
            raise self.error
        return self.result


class Net:
    """The relays of three members, connected in memory."""

    def __init__(self) -> None:
        self.engines = {name: Engine() for name in (A, B, C)}
        self.lost = False
        self.nodes = {name: RpcRelay(self.engines[name], self._from(name)) for name in (A, B, C)}

    def _from(self, sender: PeerId) -> Callable[[PeerId, bytes], None]:
        def send(to: PeerId, message: bytes) -> None:
            if not self.lost:
                asyncio.get_running_loop().call_soon(self.nodes[to].on_message, sender, message)

        return send


def run(scenario: Callable[[Net], Awaitable[None]]) -> None:
    async def main() -> None:
        net = Net()
        try:
            async with asyncio.timeout(LIMIT):
                await scenario(net)
        finally:
            for node in net.nodes.values():
                await node.close()

    asyncio.run(main())


def test_a_call_reaches_the_chosen_members_engine() -> None:
    async def scenario(net: Net) -> None:
        assert await net.nodes[A].call(B, "commit", 7) == {"fine": True}
        await net.nodes[A].call(B, "validators", 7)
        await net.nodes[A].call(B, "status")
        assert net.engines[B].calls == [
            ("commit", {"height": "7"}),
            ("validators", {"height": "7", "per_page": "100"}),
            ("status", {}),
        ]
        assert net.engines[A].calls == net.engines[C].calls == []

    run(scenario)


def test_errors_are_relayed_with_their_original_text(monkeypatch: pytest.MonkeyPatch) -> None:
    """A light client recognizes a future height from that text."""

    async def scenario(net: Net) -> None:
        words = "height 9 must be less than or equal to the current blockchain height 8"
        net.engines[B].error = RpcError(f"rejected (Internal error: {words})", where="", rpc_code=1)
        with pytest.raises(RpcError, match=words):
            await net.nodes[A].call(B, "commit", 9)
        net.engines[B].error, net.engines[B].result = None, "x" * MAX_RESPONSE_BYTES
        with pytest.raises(RpcError, match="too large"):
            await net.nodes[A].call(B, "commit", 9)
        monkeypatch.setattr(rpc_relay, "TIMEOUT_SECONDS", 0.01)
        net.lost = True
        with pytest.raises(RpcError, match="peer-b"):
            await net.nodes[A].call(B, "commit", 9)
        assert net.nodes[A]._pending == {}

    run(scenario)


def test_only_allowed_methods_reach_the_engine() -> None:
    async def scenario(net: Net) -> None:
        allowed = encode(RelayRequest(0, "commit", 1))
        for message in (
            b"",
            b"\xff" * 100,
            encode(["engine.question", 0, "broadcast_tx_sync", 1]),
            encode(["engine.question", 0, "commit", -1]),
            encode(["engine.question", 0, "commit", "1"]),
            allowed + b"\0",
            encode(["engine.answer", 0, b"x" * (MAX_RESPONSE_BYTES + 1)]),
            encode(RelayResponse(0, b"unsolicited")),
        ):
            net.nodes[B].on_message(A, message)
        await net.nodes[A].call(B, "commit", 3)  # the earlier messages are handled by now
        assert net.engines[B].calls == [("commit", {"height": "3"})]

    run(scenario)


def test_concurrent_calls_are_limited_per_member() -> None:
    async def scenario(net: Net) -> None:
        engine = net.engines[B]
        engine.open.clear()
        for number in range(100):
            net.nodes[B].on_message(A, encode(RelayRequest(number, "commit", 1)))
        other = asyncio.ensure_future(net.nodes[C].call(B, "commit", 2))
        await until(lambda: len(engine.calls) > MAX_PER_PEER)
        engine.open.set()
        await other
        assert [p["height"] for _, p in engine.calls].count("1") == MAX_PER_PEER
        await until(lambda: not net.nodes[B]._in_flight[A])
        await net.nodes[A].call(B, "commit", 3)
        assert engine.calls[-1] == ("commit", {"height": "3"})

    run(scenario)


def test_only_the_asked_member_can_respond() -> None:
    async def scenario(net: Net) -> None:
        net.engines[B].open.clear()
        pending = asyncio.ensure_future(net.nodes[A].call(B, "commit", 1))
        await until(lambda: bool(net.engines[B].calls))
        net.nodes[A].on_message(C, encode(RelayResponse(0, b'{"result":"false"}')))
        net.engines[B].open.set()
        assert await pending == {"fine": True}

    run(scenario)


@pytest.mark.parametrize("body", [b"", b"[]", b"{}", b"\xff", b"[" * 100_000, b'{"error":3}'])
def test_a_malformed_response_is_an_rpc_error(body: bytes) -> None:
    async def scenario(net: Net) -> None:
        net.lost = True
        pending = asyncio.ensure_future(net.nodes[A].call(B, "commit", 1))
        await until(lambda: bool(net.nodes[A]._pending))
        net.nodes[A].on_message(B, encode(RelayResponse(0, body)))
        with raises(RpcError, "rpc-malformed"):
            await pending

    run(scenario)


def test_block_batches_are_bounded_and_wait_for_new_records() -> None:
    small, full, too_long = b"s" * 1000, b"f" * BATCH_BYTES, b"t" * (MAX_RESPONSE_BYTES + 1)
    log = {1: [small] * 1000, 2: [small, full], 3: [full, small], 4: [too_long], 5: []}

    def blocks(height: int) -> Iterator[bytes]:
        if height == 9:
            raise CorruptLogError("damaged", where="chain.log", offset=0)
        yield from log[height]

    async def scenario(net: Net) -> None:
        node = net.nodes[B] = RpcRelay(net.engines[B], net._from(B), blocks)
        given = [await net.nodes[A].blocks(B, height) for height in (1, 2, 3)]
        assert given == [(small,) * MAX_BATCH_BLOCKS, (small,), (full,)]
        assert not node.has_waiters
        for height in (9, 4, 5):
            node.on_message(A, encode(RelayRequest(0, BLOCKS, height)))
        assert list(node._long_polls.values()) == [RelayRequest(0, BLOCKS, 5)], (
            "one request is held per member"
        )
        waiting = asyncio.ensure_future(net.nodes[C].blocks(B, 5))
        await until(lambda: len(node._long_polls) == 2)
        node.on_log_extended()
        assert node.has_waiters
        log[5] = [small]
        node.on_log_extended()
        assert not node.has_waiters
        assert await waiting == (small,)
        assert not net.engines[B].calls

    run(scenario)


def test_a_malformed_block_batch_is_rejected() -> None:
    async def scenario(net: Net) -> None:
        net.lost = True
        for garbage in (b"", encode([1]), encode([b""] * (MAX_BATCH_BLOCKS + 1))):
            pending = asyncio.ensure_future(net.nodes[A].blocks(B, 1))
            await until(lambda: bool(net.nodes[A]._pending))
            [(_, number)] = net.nodes[A]._pending
            net.nodes[A].on_message(B, encode(RelayResponse(number, garbage)))
            with pytest.raises(DecodeError):
                await pending

    run(scenario)


# The RPC proxy


async def post(
    address: str, request: object, *, path: str | None = None, length: int | None = None
) -> tuple[int, Any]:
    """Send a request as CometBFT would, and return the status and the decoded body."""
    where, _, secret = address.removeprefix("http://").partition("/")
    host, _, port = where.partition(":")
    body = request if isinstance(request, bytes) else json.dumps(request).encode()
    reader, writer = await asyncio.open_connection(host, int(port))
    head = f"POST {path or '/' + secret} HTTP/1.1\r\nHost: {where}\r\nUser-Agent: Go\r\n"
    head += f"Content-Length: {len(body) if length is None else length}\r\n\r\n"
    writer.write(head.encode() + body)
    try:
        answer = await reader.read()
    except ConnectionResetError:
        answer = b""
    writer.close()
    status, _, rest = answer.partition(b"\r\n")
    content = rest.partition(b"\r\n\r\n")[2]
    return int(status.split()[1]) if status else 0, json.loads(content) if content else None


def call(method: str, **parameters: object) -> dict[str, object]:
    return {"jsonrpc": "2.0", "id": 5, "method": method, "params": parameters}


def with_proxy(scenario: Callable[[Net, str], Awaitable[None]]) -> None:
    async def main(net: Net) -> None:
        server = RpcProxy(net.nodes[A], B)
        try:
            await scenario(net, await server.open())
        finally:
            await server.close()

    run(main)


def test_the_proxy_relays_to_one_member_and_keeps_the_request_id() -> None:
    async def scenario(net: Net, address: str) -> None:
        status, answer = await post(address, call("commit", height="4"))
        assert (status, answer) == (200, {"jsonrpc": "2.0", "id": 5, "result": {"fine": True}})
        await post(address, call("validators", height="4", page="1", per_page="100"))
        await post(address, call("consensus_params", height="4"))
        await post(address, {"jsonrpc": "2.0", "id": 6, "method": "commit"})
        assert [method for method, _ in net.engines[B].calls] == [
            "commit", "validators", "consensus_params", "commit",
        ]  # fmt: skip
        assert net.engines[B].calls[-1][1] == {}, "the latest height"
        net.engines[B].error = RpcError("rejected (no such height)", where="", rpc_code=1)
        _, answer = await post(address, call("commit", height="4"))
        assert answer["error"]["data"] == "rejected (no such height)"

    with_proxy(scenario)


def test_the_proxy_rejects_a_wrong_path() -> None:
    async def scenario(net: Net, address: str) -> None:
        for path in ("/", "/status", address[-32:], "/" + "0" * 32):
            assert (await post(address, call("commit", height="1"), path=path))[0] == 404
        assert net.engines[B].calls == []

    with_proxy(scenario)


def test_the_proxy_rejects_other_methods_and_bad_requests() -> None:
    async def scenario(net: Net, address: str) -> None:
        for method in ("broadcast_tx_sync", "broadcast_evidence", "status", "unsafe_flush_mempool"):
            _, answer = await post(address, call(method, height="1"))
            assert answer["error"]["message"] == "Method not found"
        for body in (b"garbage", b"{}", b"[1]", b'{"id":1,"method":3}'):
            assert (await post(address, body))[0] == 400
        assert (await post(address, b"x" * 10, length=MAX_REQUEST_BYTES + 1))[0] == 400
        assert (await post(address, call("x" * 5000, height="1")))[0] == 400
        assert net.engines[B].calls == []

    with_proxy(scenario)


def test_the_proxy_turns_a_malformed_response_into_an_error() -> None:
    async def scenario(net: Net, address: str) -> None:
        async def garbage(*_: object) -> bytes:
            return b"[" * 100_000

        cast(Any, net.nodes[A]).request = garbage
        status, answer = await post(address, call("commit", height="1"))
        assert (status, answer["error"]["data"]) == (200, "no response")

    with_proxy(scenario)


def test_the_proxy_closes_excess_connections() -> None:
    async def scenario(net: Net, address: str) -> None:
        net.engines[B].open.clear()
        pending = [
            asyncio.ensure_future(post(address, call("commit", height="1")))
            for _ in range(MAX_PER_PEER + 2)
        ]
        done, _ = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        assert {task.result()[0] for task in done} == {0}
        net.engines[B].open.set()
        await asyncio.gather(*pending)

    with_proxy(scenario)
