"""Questions to other members' engines: what is passed on, and a light client's server."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, cast

import pytest

from fake_engine import until
from torchbft.cometbft.rpc.client import RpcError
from torchbft.cometbft.sync import rpc_relay as forwarding
from torchbft.cometbft.sync.rpc_proxy import MAX_BODY_BYTES, MAX_CONNECTIONS, LightServer
from torchbft.cometbft.sync.rpc_relay import (
    AT_ONCE,
    BLOCKS,
    BLOCKS_BYTES,
    MAX_ANSWER_BYTES,
    MAX_BLOCKS,
    Answer,
    Forwarder,
    Question,
)
from torchbft.primitives.errors import CorruptLogError, DecodeError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import encode

A, B, C = (PeerId(f"peer-{letter}") for letter in "abc")
LIMIT = 60.0


class Engine:
    """An engine's RPC that says what it was asked, or what it is told to."""

    def __init__(self) -> None:
        self.asked: list[tuple[str, dict[str, Any]]] = []
        self.result: Any = {"fine": True}
        self.error: RpcError | None = None
        self.open = asyncio.Event()
        self.open.set()

    async def call(self, method: str, **parameters: Any) -> Any:
        self.asked.append((method, parameters))
        await self.open.wait()
        if self.error is not None:
            raise self.error
        return self.result


class Net:
    """Forwarders of three members, whose messages arrive unless they are lost."""

    def __init__(self) -> None:
        self.engines = {name: Engine() for name in (A, B, C)}
        self.lost = False
        self.nodes = {name: Forwarder(self.engines[name], self._from(name)) for name in (A, B, C)}

    def _from(self, sender: PeerId) -> Callable[[PeerId, bytes], None]:
        def send(to: PeerId, message: bytes) -> None:
            if not self.lost:
                asyncio.get_running_loop().call_soon(self.nodes[to].received, sender, message)

        return send


def run(story: Callable[[Net], Awaitable[None]]) -> None:
    async def told() -> None:
        net = Net()
        try:
            async with asyncio.timeout(LIMIT):
                await story(net)
        finally:
            for node in net.nodes.values():
                await node.close()

    asyncio.run(told())


def test_a_question_reaches_the_engine_of_the_member_that_is_asked() -> None:
    async def story(net: Net) -> None:
        assert await net.nodes[A].ask(B, "commit", 7) == {"fine": True}
        await net.nodes[A].ask(B, "validators", 7)
        await net.nodes[A].ask(B, "status")
        assert net.engines[B].asked == [
            ("commit", {"height": "7"}),
            ("validators", {"height": "7", "per_page": "100"}),
            ("status", {}),
        ]
        assert net.engines[A].asked == net.engines[C].asked == []

    run(story)


def test_what_an_engine_refuses_is_told_in_its_words(monkeypatch: pytest.MonkeyPatch) -> None:
    """A light client reads in them that a height is still to come."""

    async def story(net: Net) -> None:
        words = "height 9 must be less than or equal to the current blockchain height 8"
        net.engines[B].error = RpcError(f"refused (Internal error: {words})", where="", rpc_code=1)
        with pytest.raises(RpcError, match=words):
            await net.nodes[A].ask(B, "commit", 9)
        net.engines[B].error, net.engines[B].result = None, "x" * MAX_ANSWER_BYTES
        with pytest.raises(RpcError, match="too long"):
            await net.nodes[A].ask(B, "commit", 9)
        monkeypatch.setattr(forwarding, "ANSWER_SECONDS", 0.01)
        net.lost = True
        with pytest.raises(RpcError, match="peer-b does not answer"):
            await net.nodes[A].ask(B, "commit", 9)
        assert net.nodes[A]._waiting == {}

    run(story)


def test_nothing_but_the_few_calls_reaches_an_engine() -> None:
    async def story(net: Net) -> None:
        allowed = encode(Question(0, "commit", 1))
        for message in (
            b"",
            b"\xff" * 100,
            encode(["engine.question", 0, "broadcast_tx_sync", 1]),
            encode(["engine.question", 0, "commit", -1]),
            encode(["engine.question", 0, "commit", "1"]),
            allowed + b"\0",
            encode(["engine.answer", 0, b"x" * (MAX_ANSWER_BYTES + 1)]),
            encode(Answer(0, b"nobody asked")),
        ):
            net.nodes[B].received(A, message)
        await net.nodes[A].ask(B, "commit", 3)  # what came before has been looked at by now
        assert net.engines[B].asked == [("commit", {"height": "3"})]

    run(story)


def test_a_member_has_a_few_questions_at_a_time_and_another_is_not_kept_waiting() -> None:
    async def story(net: Net) -> None:
        engine = net.engines[B]
        engine.open.clear()
        for number in range(100):
            net.nodes[B].received(A, encode(Question(number, "commit", 1)))
        other = asyncio.ensure_future(net.nodes[C].ask(B, "commit", 2))
        await until(lambda: len(engine.asked) > AT_ONCE)
        engine.open.set()
        await other
        assert [p["height"] for _, p in engine.asked].count("1") == AT_ONCE
        await until(lambda: not net.nodes[B]._from[A])
        await net.nodes[A].ask(B, "commit", 3)
        assert engine.asked[-1] == ("commit", {"height": "3"})

    run(story)


def test_only_who_was_asked_can_answer() -> None:
    async def story(net: Net) -> None:
        net.engines[B].open.clear()
        asked = asyncio.ensure_future(net.nodes[A].ask(B, "commit", 1))
        await until(lambda: bool(net.engines[B].asked))
        net.nodes[A].received(C, encode(Answer(0, b'{"result":"false"}')))
        net.engines[B].open.set()
        assert await asked == {"fine": True}

    run(story)


@pytest.mark.parametrize("body", [b"", b"[]", b"{}", b"\xff", b"[" * 100_000, b'{"error":3}'])
def test_a_member_that_answers_nonsense_gets_nowhere(body: bytes) -> None:
    async def story(net: Net) -> None:
        net.lost = True
        asked = asyncio.ensure_future(net.nodes[A].ask(B, "commit", 1))
        await until(lambda: bool(net.nodes[A]._waiting))
        net.nodes[A].received(B, encode(Answer(0, body)))
        with pytest.raises(RpcError, match="no answer"):
            await asked

    run(story)


def test_a_member_gives_blocks_of_its_log_as_many_as_fit() -> None:
    small, full, too_long = b"s" * 1000, b"f" * BLOCKS_BYTES, b"t" * (MAX_ANSWER_BYTES + 1)
    log = {1: [small] * 1000, 2: [small, full], 3: [full, small], 4: [too_long], 5: []}

    def blocks(height: int) -> Iterator[bytes]:
        if height == 9:
            raise CorruptLogError("damaged", where="chain.log", offset=0)
        yield from log[height]

    async def story(net: Net) -> None:
        node = net.nodes[B] = Forwarder(net.engines[B], net._from(B), blocks)
        given = [await net.nodes[A].blocks(B, height) for height in (1, 2, 3)]
        assert given == [(small,) * MAX_BLOCKS, (small,), (full,)]
        assert not node.awaited
        for height in (9, 4, 5):
            node.received(A, encode(Question(0, BLOCKS, height)))
        assert list(node._held.values()) == [Question(0, BLOCKS, 5)], "one promise for a member"
        waiting = asyncio.ensure_future(net.nodes[C].blocks(B, 5))
        await until(lambda: len(node._held) == 2)
        node.grown()
        assert node.awaited
        log[5] = [small]
        node.grown()
        assert not node.awaited
        assert await waiting == (small,)
        assert not net.engines[B].asked

    run(story)


def test_what_is_no_block_is_refused() -> None:
    async def story(net: Net) -> None:
        net.lost = True
        for nonsense in (b"", encode([1]), encode([b""] * (MAX_BLOCKS + 1))):
            asked = asyncio.ensure_future(net.nodes[A].blocks(B, 1))
            await until(lambda: bool(net.nodes[A]._waiting))
            [(_, number)] = net.nodes[A]._waiting
            net.nodes[A].received(B, encode(Answer(number, nonsense)))
            with pytest.raises(DecodeError):
                await asked

    run(story)


# --- the server of the light client ---------------------------------------------------------------


async def post(
    address: str, request: object, *, path: str | None = None, length: int | None = None
) -> tuple[int, Any]:
    """An HTTP request as the engine makes it; the status and the JSON of the answer."""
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
    told = rest.partition(b"\r\n\r\n")[2]
    return int(status.split()[1]) if status else 0, json.loads(told) if told else None


def call(method: str, **parameters: object) -> dict[str, object]:
    return {"jsonrpc": "2.0", "id": 5, "method": method, "params": parameters}


def served(story: Callable[[Net, str], Awaitable[None]]) -> None:
    async def told(net: Net) -> None:
        server = LightServer(net.nodes[A], B)
        try:
            await story(net, await server.open())
        finally:
            await server.close()

    run(told)


def test_the_light_client_is_served_by_one_member_and_with_its_own_number() -> None:
    async def story(net: Net, address: str) -> None:
        status, answer = await post(address, call("commit", height="4"))
        assert (status, answer) == (200, {"jsonrpc": "2.0", "id": 5, "result": {"fine": True}})
        await post(address, call("validators", height="4", page="1", per_page="100"))
        await post(address, call("consensus_params", height="4"))
        await post(address, {"jsonrpc": "2.0", "id": 6, "method": "commit"})
        assert [method for method, _ in net.engines[B].asked] == [
            "commit", "validators", "consensus_params", "commit",
        ]  # fmt: skip
        assert net.engines[B].asked[-1][1] == {}, "the newest"
        net.engines[B].error = RpcError("refused (no such height)", where="", rpc_code=1)
        _, answer = await post(address, call("commit", height="4"))
        assert answer["error"]["data"] == "refused (no such height)"

    served(story)


def test_whoever_does_not_know_the_path_is_turned_away() -> None:
    async def story(net: Net, address: str) -> None:
        for path in ("/", "/status", address[-32:], "/" + "0" * 32):
            assert (await post(address, call("commit", height="1"), path=path))[0] == 404
        assert net.engines[B].asked == []

    served(story)


def test_a_light_clients_request_is_one_of_few_and_short() -> None:
    async def story(net: Net, address: str) -> None:
        for method in ("broadcast_tx_sync", "broadcast_evidence", "status", "unsafe_flush_mempool"):
            _, answer = await post(address, call(method, height="1"))
            assert answer["error"]["message"] == "Method not found"
        for body in (b"nonsense", b"{}", b"[1]", b'{"id":1,"method":3}'):
            assert (await post(address, body))[0] == 400
        assert (await post(address, b"x" * 10, length=MAX_BODY_BYTES + 1))[0] == 400
        assert (await post(address, call("x" * 5000, height="1")))[0] == 400
        assert net.engines[B].asked == []

    served(story)


def test_a_member_that_answers_nonsense_gives_the_light_client_an_error() -> None:
    async def story(net: Net, address: str) -> None:
        async def nonsense(*_: object) -> bytes:
            return b"[" * 100_000

        cast(Any, net.nodes[A]).body = nonsense
        status, answer = await post(address, call("commit", height="1"))
        assert (status, answer["error"]["data"]) == (200, "no answer")

    served(story)


def test_more_connections_than_a_light_client_has_are_closed() -> None:
    async def story(net: Net, address: str) -> None:
        net.engines[B].open.clear()
        asked = [
            asyncio.ensure_future(post(address, call("commit", height="1")))
            for _ in range(MAX_CONNECTIONS + 2)
        ]
        done, _ = await asyncio.wait(asked, return_when=asyncio.FIRST_COMPLETED)
        assert {task.result()[0] for task in done} == {0}
        net.engines[B].open.set()
        await asyncio.gather(*asked)

    served(story)
