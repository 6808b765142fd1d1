"""The RPC server that an engine's light client believes to speak with: one member's, forwarded.

JSON-RPC over HTTP on loopback, for the one client that knows the secret path; every other request
is turned away. One request a connection, of a few hundred bytes.
Source: CometBFT v0.40.0, ``light/provider/http`` and ``rpc/jsonrpc/client``.
"""

from __future__ import annotations

import asyncio
import re
import secrets
from contextlib import suppress
from typing import Any, get_args

import msgspec

from torchbft.cometbft.rpc.client import RpcError
from torchbft.cometbft.sync.rpc_relay import AT_ONCE, Forwarder, Method
from torchbft.primitives.ids import PeerId

MAX_HEAD_BYTES = 4096
MAX_BODY_BYTES = 4096
"""A method and its parameters."""
REQUEST_SECONDS = 5.0
MAX_CONNECTIONS = AT_ONCE
METHODS = frozenset(get_args(Method)) - {"status"}
"""What a light client needs; it reports liars as well, which nobody could do anything with."""
_LENGTH = re.compile(rb"\r\ncontent-length: *(\d{1,6})\r\n", re.IGNORECASE)


class _Request(msgspec.Struct):
    method: str
    id: int
    params: dict[str, Any] | None = None


class LightServer:
    """Serves what ``peer``'s engine says, from ``open`` to ``close``."""

    def __init__(self, forward: Forwarder, peer: PeerId) -> None:
        self._forward, self._peer = forward, peer
        self._path = f"/{secrets.token_hex(16)}"
        self._server: asyncio.Server | None = None
        self._connections = 0

    async def open(self) -> str:
        """Listen; returns the address for the engine, which nobody else may learn."""
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0, limit=MAX_HEAD_BYTES)
        return f"http://127.0.0.1:{self._server.sockets[0].getsockname()[1]}{self._path}"

    async def close(self) -> None:
        """May be called twice."""
        if self._server is not None:
            self._server.close()
            self._server = None

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._connections += 1
        try:
            if self._connections <= MAX_CONNECTIONS:
                status, body = await self._answered(reader)
                head = f"HTTP/1.1 {status}\r\nContent-Type: application/json\r\n"
                head += f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
                writer.write(head.encode() + body)
                await writer.drain()
        except OSError:
            pass  # the engine did not wait
        finally:
            self._connections -= 1
            writer.close()

    async def _answered(self, reader: asyncio.StreamReader) -> tuple[str, bytes]:
        try:
            async with asyncio.timeout(REQUEST_SECONDS):
                request = await self._request(reader)
        except (TimeoutError, EOFError, asyncio.LimitOverrunError, msgspec.DecodeError):
            return "400 Bad Request", b""
        if request is None:
            return "404 Not Found", b""
        return "200 OK", await self._asked(request)

    async def _request(self, reader: asyncio.StreamReader) -> _Request | None:
        """None for whoever does not know the path. Raises EOFError, DecodeError at nonsense."""
        head = await reader.readuntil(b"\r\n\r\n")
        line = head.split(b"\r\n", 1)[0].split(b" ")
        if len(line) != 3 or not secrets.compare_digest(line[1], self._path.encode()):
            return None
        length = _LENGTH.search(head)
        if length is None or int(length[1]) > MAX_BODY_BYTES:
            raise EOFError("no length, or one too long")
        return msgspec.json.decode(await reader.readexactly(int(length[1])), type=_Request)

    async def _asked(self, request: _Request) -> bytes:
        """The member's answer with this request's number."""
        answer: dict[str, Any] = {"error": {"code": -32601, "message": "Method not found"}}
        if request.method in METHODS:
            answer = {"error": {"code": -32603, "message": "Internal error", "data": "no answer"}}
            with suppress(RpcError, msgspec.DecodeError, RecursionError):
                height = _height(request.params)
                body = await self._forward.body(self._peer, request.method, height)  # type: ignore[arg-type]
                answer = msgspec.json.decode(body, type=dict[str, Any])
        told = {key: answer[key] for key in ("result", "error") if key in answer}
        return msgspec.json.encode({"jsonrpc": "2.0", "id": request.id, **told})


def _height(parameters: dict[str, Any] | None) -> int:
    """0 where none is given: the newest."""
    given = str((parameters or {}).get("height", "0"))
    return int(given) if given.isascii() and given.isdigit() and len(given) < 19 else 0
