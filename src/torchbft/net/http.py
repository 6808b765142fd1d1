r"""A minimal HTTP/1.1 server and client for local traffic, built on ``h11``.

Each connection carries one request. The server listens on loopback and the client dials a Unix
socket. Other users of the machine can still reach a loopback port, so header size, body size,
time and the number of connections are all bounded.

Example:
    >>> async def ping(request: HttpRequest) -> HttpResponse:
    ...     return HttpResponse(200, b"pong", "text/plain")
    >>> async def main() -> bytes:
    ...     server = HttpServer(ping)
    ...     reader, writer = await asyncio.open_connection(LOOPBACK, await server.open())
    ...     writer.write(b"GET /ping HTTP/1.0\r\n\r\n")
    ...     reply = await reader.read()
    ...     writer.close()
    ...     await server.close()
    ...     return reply[-4:]
    >>> asyncio.run(main())
    b'pong'
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from http import HTTPStatus
from typing import NamedTuple

import h11

from torchbft.net.origins import cross_site_error
from torchbft.net.ports import listening_sockets
from torchbft.primitives.errors import DecodeError

LOOPBACK = "127.0.0.1"
MAX_HEAD_BYTES = 16 * 1024
"""Default limit on the start line and headers. Real clients send a few hundred bytes."""
READ_BYTES = 64 * 1024


class HttpRequest(NamedTuple):
    """A complete request. ``target`` is the path with its query string."""

    method: str
    target: str
    body: bytes


class HttpResponse(NamedTuple):
    """The response that a handler returns."""

    status: int
    body: bytes = b""
    content_type: str = "application/json"


class HttpServer:
    """Serves one request per connection on a loopback port.

    A request that is malformed, too large or too slow gets status 400, and one from another web
    site 403. Neither reaches the handler.

    Args:
        handler: Returns the response to a request.
        max_connections: Connections served at once. Further ones are closed without a response.
        max_head_bytes: Limit on the request line and headers.
        max_body_bytes: Limit on the request body.
        timeout: Seconds allowed for reading the request, and again for writing the response.
    """

    def __init__(
        self,
        handler: Callable[[HttpRequest], Awaitable[HttpResponse]],
        *,
        max_connections: int = 8,
        max_head_bytes: int = MAX_HEAD_BYTES,
        max_body_bytes: int = 0,
        timeout: float = 5.0,
    ) -> None:
        self._handler, self._timeout = handler, timeout
        self._limits = max_head_bytes, max_body_bytes
        self._slots = asyncio.Semaphore(max_connections)
        self._server: asyncio.Server | None = None

    async def open(self, port: int = 0) -> int:
        """Start listening and return the port. Port 0 lets the system choose.

        Raises:
            ConfigError: The port is in use.
        """
        (sock,) = await listening_sockets(LOOPBACK, port)
        self._server = await asyncio.start_server(self._serve, sock=sock)
        return int(sock.getsockname()[1])

    async def close(self) -> None:
        """Stop listening. Idempotent."""
        if self._server is not None:
            self._server.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):  # the client left, or stopped reading
            if self._slots.locked():
                return
            async with self._slots:
                status, body, content_type = await self._respond(reader)
                headers = _headers(body, content_type)
                head = h11.Response(
                    status_code=status, headers=headers, reason=HTTPStatus(status).phrase
                )
                async with asyncio.timeout(self._timeout):
                    await _send(h11.Connection(h11.SERVER), writer, head, body)

    async def _respond(self, reader: asyncio.StreamReader) -> HttpResponse:
        connection = h11.Connection(h11.SERVER, self._limits[0])
        try:
            async with asyncio.timeout(self._timeout):
                head, body = await _receive(connection, reader, *self._limits)
        except DecodeError, TimeoutError:
            return HttpResponse(HTTPStatus.BAD_REQUEST)
        assert isinstance(head, h11.Request)
        if error := cross_site_error(head.headers):
            return HttpResponse(HTTPStatus.FORBIDDEN, error.encode(), "text/plain")
        return await self._handler(HttpRequest(head.method.decode(), head.target.decode(), body))


async def post_json(socket_path: str, body: bytes, *, max_body_bytes: int) -> bytes:
    """POST a JSON document to the server on a Unix socket and return the response body.

    The status is ignored, because JSON-RPC reports errors in the body. The caller sets the timeout.

    Raises:
        OSError: The connection failed.
        DecodeError: The response is malformed, incomplete or too large.
    """
    reader, writer = await asyncio.open_unix_connection(socket_path)
    with closing(writer):
        connection = h11.Connection(h11.CLIENT, MAX_HEAD_BYTES)
        headers = [("Host", "localhost"), *_headers(body, "application/json")]
        head = h11.Request(method="POST", target="/", headers=headers)
        await _send(connection, writer, head, body)
        return (await _receive(connection, reader, MAX_HEAD_BYTES, max_body_bytes))[1]


def _headers(body: bytes, content_type: str) -> list[tuple[str, str]]:
    length = str(len(body))
    return [("Content-Type", content_type), ("Content-Length", length), ("Connection", "close")]


async def _send(
    connection: h11.Connection, writer: asyncio.StreamWriter, head: h11.Event, body: bytes
) -> None:
    events = (head, h11.Data(data=body), h11.EndOfMessage())
    writer.write(b"".join(connection.send(event) or b"" for event in events))
    await writer.drain()


async def _receive(
    connection: h11.Connection, reader: asyncio.StreamReader, max_head: int, max_body: int
) -> tuple[h11.Request | h11.Response, bytes]:
    """Read one message and return its head and body. Raises DecodeError."""
    head, body, declared = None, bytearray(), 0
    while max(declared, len(body)) <= max_body:
        try:
            event = connection.next_event()
        except h11.RemoteProtocolError as error:
            raise DecodeError(f"malformed HTTP message: {error}", code="http-malformed") from None
        if event is h11.NEED_DATA:
            # h11 checks the size of an incomplete head only, so never read far past the limit.
            size = READ_BYTES if head else max_head + 1 - len(connection.trailing_data[0])
            connection.receive_data(await reader.read(size))
        elif isinstance(event, h11.Request | h11.Response):
            head, declared = event, int(dict(event.headers).get(b"content-length", 0))
        elif isinstance(event, h11.Data):
            body += event.data
        elif isinstance(event, h11.EndOfMessage) and head:
            return head, bytes(body)
        else:
            raise DecodeError("expected an HTTP message, got none", code="http-malformed")
    raise DecodeError(f"HTTP body exceeds the limit of {max_body} bytes", code="http-too-large")
