"""The local HTTP server and client: round trips, and limits on size, time and connections."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from checks import raises
from torchbft.net.http import (
    LOOPBACK,
    MAX_HEAD_BYTES,
    HttpRequest,
    HttpResponse,
    HttpServer,
    post_json,
)
from torchbft.primitives.errors import DecodeError

POST = b"POST /x?y=1 HTTP/1.1\r\nHost: localhost\r\n"
CHUNKED = b"Transfer-Encoding: chunked\r\n\r\n"
OK = b"HTTP/1.1 200 OK\r\n"


async def echo(request: HttpRequest) -> HttpResponse:
    return HttpResponse(200, f"{request.method} {request.target} ".encode() + request.body, "a/b")


async def exchange(port: int, request: bytes) -> bytes:
    reader, writer = await asyncio.open_connection(LOOPBACK, port)
    with closing(writer):
        writer.write(request)
        try:
            return await reader.read()
        except ConnectionResetError:
            return b""


def serve(scenario: Callable[[int], Awaitable[Any]], handler: Any = echo, **limits: Any) -> Any:
    async def main() -> Any:
        server = HttpServer(handler, **limits)
        try:
            return await asyncio.wait_for(scenario(await server.open()), 60)
        finally:
            await server.close()
            await server.close()

    return asyncio.run(main())


@pytest.mark.parametrize(
    "rest", [b"Content-Length: 4\r\n\r\nbody", CHUNKED + b"2\r\nbo\r\n2\r\ndy\r\n0\r\n\r\n"]
)
def test_the_handler_gets_the_request_and_its_response_is_sent(rest: bytes) -> None:
    reply = serve(lambda port: exchange(port, POST + rest), max_body_bytes=4)
    head, body = reply.split(b"\r\n\r\n")
    assert head.startswith(OK + b"Content-Type: a/b\r\nContent-Length: 16\r\n")
    assert body == b"POST /x?y=1 body"


@pytest.mark.parametrize(
    "request_",
    [
        b"\x16\x03\r\n\r\n",
        POST + b"Content-Length: 5\r\n\r\n",
        POST + CHUNKED + b"5\r\n12345\r\n",
        POST + b"X: " + b"x" * 100 + b"\r\n\r\n",
    ],
    ids=["not HTTP", "declared body too large", "chunked body too large", "head too large"],
)
def test_a_bad_request_gets_status_400_without_waiting(request_: bytes) -> None:
    limits = {"max_head_bytes": 100, "max_body_bytes": 4, "timeout": 1e6}
    assert serve(lambda port: exchange(port, request_), **limits).startswith(b"HTTP/1.1 400 ")


def test_an_incomplete_request_times_out() -> None:
    assert serve(lambda port: exchange(port, POST), timeout=0.01).startswith(b"HTTP/1.1 400 ")


def test_connections_beyond_the_limit_are_closed() -> None:
    entered, release = asyncio.Event(), asyncio.Event()

    async def blocked(request: HttpRequest) -> HttpResponse:
        entered.set()
        await release.wait()
        return HttpResponse(200)

    async def scenario(port: int) -> None:
        first = asyncio.create_task(exchange(port, POST + b"\r\n"))
        await entered.wait()
        assert await exchange(port, POST + b"\r\n") == b""
        release.set()
        assert (await first).startswith(OK)
        assert (await exchange(port, POST + b"\r\n")).startswith(OK)

    serve(scenario, blocked, max_connections=1)


def post(directory: Path, reply: bytes) -> bytes:
    """Post to a server that sends ``reply`` and closes."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n{}")
        writer.write(reply)
        writer.close()

    async def main() -> bytes:
        with closing(await asyncio.start_unix_server(respond, directory / "s")):
            return await post_json(str(directory / "s"), b"{}", max_body_bytes=4)

    return asyncio.run(main())


@pytest.mark.parametrize(
    "reply",
    [
        OK + b"Content-Length: 4\r\n\r\nbody",
        OK + CHUNKED + b"4\r\nbody\r\n0\r\n\r\n",
        b"HTTP/1.0 500 Internal Server Error\r\n\r\nbody",
    ],
)
def test_the_client_returns_the_body_for_any_framing_and_status(
    tmp_path: Path, reply: bytes
) -> None:
    assert post(tmp_path, reply) == b"body"


@pytest.mark.parametrize(
    ("reply", "code"),
    [
        (b"", "http-malformed"),
        (OK + b"Content-Length: 4\r\n\r\nbo", "http-malformed"),
        (OK + b"X: " + b"x" * MAX_HEAD_BYTES + b"\r\n\r\n", "http-malformed"),
        (OK + b"\r\n12345", "http-too-large"),
    ],
    ids=["empty", "truncated", "head too large", "body too large"],
)
def test_the_client_rejects_a_bad_response(tmp_path: Path, reply: bytes, code: str) -> None:
    with raises(DecodeError, code):
        post(tmp_path, reply)


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ("Host: 127.0.0.1:9400", 200),
        ("Host: [::1]:9400", 200),
        ("Host: 192.0.2.7:9400", 200),
        ("Host: host.docker.internal:9400", 200),
        ("Host: node.example:9400|Accept-Encoding: gzip", 200),
        ("Host: Mine.example", 200),
        ("Host: localhost:1|Origin: http://localhost:1", 200),
        ("Host: localhost|Origin: https://mine.example", 200),
        ("Host: localhost|Origin: app://editor", 200),
        ("Host: site.example:9400|Accept-Encoding: gzip, deflate", 403),
        ("Host: site.example|Origin: http://site.example", 403),
        ("Host: 127.0.0.1.site.example", 403),
        ("Host: localhost|Origin: http://192.0.2.7", 403),
        ("Host: localhost:1|Origin: http://localhost:2", 403),
        ("Host: localhost|Origin: null", 403),
    ],
)
def test_requests_from_other_web_sites_are_rejected(
    headers: str, status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TORCHBFT_ALLOWED_HOSTS", "other.example, mine.example")
    request = f"GET / HTTP/1.1|{headers}||".replace("|", "\r\n").encode()
    assert serve(lambda port: exchange(port, request)).startswith(b"HTTP/1.1 %d" % status)
