"""The RPC client: bounded responses, and an RpcError for every failure."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from checks import raises
from torchbft.cometbft.rpc import client
from torchbft.cometbft.rpc.client import RpcClient, RpcError, SubmitResult, parse_result
from torchbft.primitives.ids import Height

INFINITE_CODE = b'{"error": {"code": Infinity, "message": "x"}}'
HEAD = b"HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n\r\n"
Reply = Callable[[dict[str, Any]], bytes]


def result(value: object) -> bytes:
    return HEAD + json.dumps({"jsonrpc": "2.0", "id": 1, "result": value}).encode()


def failure(data: str, code: int = -32603) -> bytes:
    error = {"code": code, "message": "Internal error", "data": data}
    return HEAD + json.dumps({"jsonrpc": "2.0", "id": 1, "error": error}).encode()


def call_server(
    path: Path, reply: Reply, work: Callable[[RpcClient], Awaitable[Any]], **options: Any
) -> Any:
    """Run ``work`` against a server that sends these replies, and return its result."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        length = int(head.lower().split(b"content-length:")[1].split(b"\r\n")[0])
        writer.write(reply(json.loads(await reader.readexactly(length))))
        writer.close()

    async def main() -> Any:
        server = await asyncio.start_unix_server(serve, path / "rpc")
        try:
            return await work(RpcClient(str(path / "rpc"), **options))
        finally:
            server.close()

    return asyncio.run(main())


def test_a_call_sends_its_parameters_and_returns_the_result(tmp_path: Path) -> None:
    seen: list[dict[str, Any]] = []

    def reply(request: dict[str, Any]) -> bytes:
        seen.append(request)
        return result({"a": 1})

    async def work(rpc: RpcClient) -> Any:
        await rpc.validators(Height(7))
        await rpc.block(Height(7))
        await rpc.dial(["x"], unconditional=True)
        return await rpc.commit(Height(7))

    assert call_server(tmp_path, reply, work) == {"a": 1}
    assert [(r["method"], r["params"]) for r in seen] == [
        ("validators", {"height": "7", "per_page": "100"}),
        ("block", {"height": "7"}),
        ("dial_peers", {"peers": ["x"], "unconditional": True}),
        ("commit", {"height": "7"}),
    ]


def test_blocks_are_fetched_in_one_batch_with_the_last_commit(tmp_path: Path) -> None:
    def reply(requests: Any) -> bytes:
        results = [{"result": [one["method"], one["params"]["height"]]} for one in requests]
        return HEAD + json.dumps(results).encode()

    blocks, commit = call_server(tmp_path, reply, lambda rpc: rpc.blocks(Height(3), Height(5)))
    assert blocks == [["block", "3"], ["block", "4"], ["block", "5"]]
    assert commit == ["commit", "5"]


@pytest.mark.parametrize(
    "response", [b"[]", b"{}", b'[{"result": 1}]', b"no json", b'[{"result": 1}, 3]', b"[1, 2]"]
)
def test_an_incomplete_batch_is_an_rpc_error(tmp_path: Path, response: bytes) -> None:
    with raises(RpcError, "rpc-malformed"):
        call_server(
            tmp_path, lambda _: HEAD + response, lambda rpc: rpc.blocks(Height(3), Height(3))
        )


def test_a_transaction_is_submitted(tmp_path: Path) -> None:
    def reply(request: dict[str, Any]) -> bytes:
        assert base64.b64decode(request["params"]["tx"]) == b"statement"
        return result({"code": 3, "log": "too early", "data": "", "hash": "AB"})

    got = call_server(tmp_path, reply, lambda rpc: rpc.submit(b"statement"))
    assert got == SubmitResult(3, "too early")


def test_a_duplicate_transaction_counts_as_success(tmp_path: Path) -> None:
    got = call_server(
        tmp_path, lambda _: failure(client.DUPLICATE_TX), lambda rpc: rpc.submit(b"x")
    )
    assert got == SubmitResult(0, client.DUPLICATE_TX)


@pytest.mark.parametrize(
    ("text", "code"),
    [
        ("endpoint is closed while node is catching up", 0),
        ("mempool is full: number of txs 5000", 0),
        ("tx too large", -32603),
    ],
)
def test_temporary_rejections_have_rpc_code_zero(tmp_path: Path, text: str, code: int) -> None:
    with pytest.raises(RpcError, match=text[:10]) as caught:
        call_server(tmp_path, lambda _: failure(text), lambda rpc: rpc.submit(b"x"))
    assert caught.value.rpc_code == code


def test_height_peers_and_sync_status_are_parsed(tmp_path: Path) -> None:
    def reply(request: dict[str, Any]) -> bytes:
        if request["method"] == "net_info":
            return result({"peers": [{"node_info": {"id": "ab"}}, {"node_info": {"id": "cd"}}]})
        return result({"sync_info": {"latest_block_height": "12", "catching_up": True}})

    async def work(rpc: RpcClient) -> Any:
        return await rpc.height(), await rpc.connected(), await rpc.catching_up()

    assert call_server(tmp_path, reply, work) == (12, {"ab", "cd"}, True)
    nobody = call_server(tmp_path, lambda _: result({"peers": None}), lambda rpc: rpc.connected())
    assert nobody == frozenset()


@pytest.mark.parametrize(
    "work", [RpcClient.height, RpcClient.connected, RpcClient.catching_up, RpcClient.status]
)
@pytest.mark.parametrize(
    "response",
    [
        HEAD + b"no json",
        HEAD + b"[]",
        HEAD,
        HEAD + b'{"result"',
        HEAD + b'{"error": 3}',
        HEAD + INFINITE_CODE,
    ],
)
def test_a_malformed_response_is_an_rpc_error(
    tmp_path: Path, response: bytes, work: Callable[[RpcClient], Awaitable[Any]]
) -> None:
    with raises(RpcError, "rpc-malformed"):
        call_server(tmp_path, lambda _: response, work)


@pytest.mark.parametrize(
    ("work", "value"),
    [
        (RpcClient.height, {"sync_info": {}}),
        (RpcClient.height, [1]),
        (RpcClient.catching_up, None),
        (RpcClient.connected, {"peers": [{}]}),
        (RpcClient.connected, 3),
        (lambda rpc: rpc.submit(b"x"), {"log": "no code"}),
        (lambda rpc: rpc.submit(b"x"), None),
    ],
)
def test_a_result_without_the_expected_fields_is_an_rpc_error(
    tmp_path: Path, work: Callable[[RpcClient], Awaitable[Any]], value: object
) -> None:
    with raises(RpcError, "rpc-malformed"):
        call_server(tmp_path, lambda _: result(value), work)


def test_responses_are_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "MAX_RESPONSE_BYTES", 1 << 16)
    with pytest.raises(RpcError, match="65536 bytes"):
        call_server(tmp_path, lambda _: result("x" * (1 << 20)), RpcClient.status)
    endless = b"HTTP/1.0 200 OK\r\nX: " + b"x" * (1 << 20)
    with raises(RpcError, "rpc-unavailable"):
        call_server(tmp_path, lambda _: endless, RpcClient.status)


def test_an_absent_or_silent_engine_is_an_rpc_error(tmp_path: Path) -> None:
    with raises(RpcError, "rpc-unavailable") as caught:
        asyncio.run(RpcClient(str(tmp_path / "nobody")).status())
    assert caught.value.rpc_code == 0
    with raises(RpcError, "rpc-unavailable"):
        call_server(tmp_path, lambda _: b"", RpcClient.status)

    async def silent() -> None:
        connections = []  # one that nothing refers to is closed
        server = await asyncio.start_unix_server(
            lambda _, writer: connections.append(writer), tmp_path / "silent"
        )
        try:
            await RpcClient(str(tmp_path / "silent"), seconds=0.01).status()
        finally:
            server.close()

    with pytest.raises(RpcError, match="timed out"):
        asyncio.run(silent())


@given(data=st.binary(max_size=200) | st.from_regex(rb'\{"(error|result)": ?.{0,30}\}'))
def test_any_bytes_are_a_result_or_an_rpc_error(data: bytes) -> None:
    with contextlib.suppress(RpcError):
        parse_result(data, "here")


def test_deep_nesting_is_an_rpc_error() -> None:
    with pytest.raises(RpcError):
        parse_result(b"[" * 100_000, "here")
