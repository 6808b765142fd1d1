"""The ABCI 2.0 socket server: framing, connection limits and response order.

CometBFT opens four connections and keeps at most one state-changing request in flight. Responses
follow the order of the requests on their connection. A failure is sent as an ``exception``
response, upon which CometBFT exits and is restarted. See ``spec/abci`` in CometBFT v0.40.

The Unix socket is in a directory that only this user can enter. No input makes the server raise or
exceed its memory bounds.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from pathlib import Path

from google.protobuf.message import DecodeError as ProtobufError

from torchbft.cometbft.framing import DelimitedDecoder, encode_delimited
from torchbft.cometbft.proto import abci_pb2 as pb
from torchbft.net.tasks import TaskSet
from torchbft.primitives.errors import DecodeError
from torchbft.storage.fsync import storage_error

MAX_CONNECTIONS = 4
"""Served at once: consensus, mempool, query and snapshot."""

MAX_WAITING = 4
"""Connections of a restarted engine, which wait until the old ones are seen to be closed."""

READ_BYTES = 64 * 1024


def parse_request(body: bytes) -> pb.Request:
    """Decode a request. Raises DecodeError if it is malformed or of an unsupported kind."""
    try:
        request = pb.Request.FromString(body)
    except ProtobufError as error:
        raise DecodeError(f"malformed request: {error}", where="ABCI") from None
    if request.WhichOneof("value") is None:
        raise DecodeError("unsupported request", where="ABCI", code="abci-unsupported")
    return request


class AbciServer:
    """Serves one engine at a time.

    Args:
        answer: Returns the response to a request.
        on_error: Called with any exception from decoding or ``answer``. The engine receives it too.
    """

    def __init__(
        self,
        answer: Callable[[pb.Request], Awaitable[pb.Response]],
        on_error: Callable[[BaseException], None],
    ) -> None:
        self._answer, self._on_error = answer, on_error
        self._slots = asyncio.Semaphore(MAX_CONNECTIONS)
        self._connections = TaskSet()
        self._server: asyncio.Server | None = None

    async def open(self, path: str) -> None:
        """Listen on a Unix socket. Raises StorageError."""
        self._path = Path(path)
        # A crash leaves the socket behind. The directory lock guarantees that nobody listens on it.
        self._path.unlink(missing_ok=True)
        try:
            self._server = await asyncio.start_unix_server(self._accept, path)
        except OSError as error:
            raise storage_error(error, self._path, "opening a socket") from error

    async def close(self) -> None:
        """Close all connections and remove the socket. Idempotent."""
        if self._server is not None:
            self._server.close()
            await self._connections.cancel()
            self._server = None
            self._path.unlink(missing_ok=True)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._connections) >= MAX_CONNECTIONS + MAX_WAITING:
            writer.close()
        else:
            self._connections.spawn(self._serve(reader, writer))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        decoder, failed = DelimitedDecoder(), False
        with closing(writer), suppress(OSError):  # the engine died; its supervisor handles that
            async with self._slots:
                while not failed and (data := await reader.read(READ_BYTES)):
                    responses = bytearray()
                    try:
                        for body in decoder.feed(data):
                            responses += encode_delimited(await self._answer(parse_request(body)))
                    except Exception as error:
                        self._on_error(error)
                        exception = pb.Exception(error=str(error) or type(error).__name__)
                        responses += encode_delimited(pb.Response(exception=exception))
                        failed = True
                    # A request arrives together with its flush, so one write wakes the engine once.
                    writer.write(responses)
                    await writer.drain()
