"""Connect plain sockets, race several ways to connect, and copy between two sockets."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from torchbft.net.metering import BBR, enable_keepalive, set_congestion_control
from torchbft.net.tasks import TaskSet

CONNECT_SECONDS = 5.0
"""Timeout per address. It covers a lost SYN and its first two retransmissions."""

HEAD_START_SECONDS = 1.5
"""How long an attempt runs alone before the next one starts. It covers one lost SYN."""
LAST_RESORT_SECONDS = 10.0

COPY_BYTES = 256 * 1024

Attempt = Callable[[], Awaitable[socket.socket]]


class AttemptsError(OSError):
    """Several ways to connect have all failed, with ``errors``."""

    def __init__(self, errors: Sequence[OSError]) -> None:
        super().__init__("; ".join(dict.fromkeys(map(describe_failure, errors))))
        self.errors = errors


def describe_failure(error: BaseException) -> str:
    """Explain in a few words why a socket did not connect."""
    if isinstance(error, ConnectionRefusedError):
        return "connection refused"
    if isinstance(error, TimeoutError):
        return "timed out"
    if isinstance(error, socket.gaierror):
        return "the host name does not resolve"
    return getattr(error, "strerror", None) or str(error) or "the connection was closed"


async def first_connected(
    attempts: Sequence[Attempt], last_resorts: Collection[int] = ()
) -> tuple[int, socket.socket]:
    """Start the attempts one after another, as in RFC 8305, and return the first that succeeds.

    The attempts whose indices are in ``last_resorts`` give the earlier ones much more time.

    Raises:
        AttemptsError: Each has raised an OSError.
    """
    started: list[asyncio.Future[socket.socket]] = []
    errors: dict[int, OSError] = {}
    try:
        while len(errors) < len(attempts):
            if len(started) < len(attempts):
                started.append(asyncio.ensure_future(attempts[len(started)]()))
            running = [task for index, task in enumerate(started) if index not in errors]
            patience = LAST_RESORT_SECONDS if len(started) in last_resorts else HEAD_START_SECONDS
            done, _ = await asyncio.wait(
                running, timeout=patience, return_when=asyncio.FIRST_COMPLETED
            )
            for index in sorted(map(started.index, done)):
                if not isinstance(error := started[index].exception(), OSError):
                    return index, started.pop(index).result()
                errors[index] = error
    finally:
        discard_sockets(started)
    raise AttemptsError([errors[index] for index in sorted(errors)])


def discard_sockets(futures: Sequence[asyncio.Future[socket.socket]]) -> None:
    """Cancel the futures, and close the sockets of those that have one."""
    for future in futures:
        if not (future.cancel() or future.cancelled() or future.exception()):
            future.result().close()


async def connect_directly(host: str, port: int, congestion: str = BBR) -> socket.socket:
    """Return a socket to the first of a host's addresses that responds. Raises OSError."""
    try:
        found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (UnicodeError, OverflowError) as error:
        raise socket.gaierror(f"malformed address: {error}") from None
    except RuntimeError as error:  # Python is exiting, and has stopped the resolver's threads
        raise socket.gaierror(str(error)) from None
    attempts = [partial(_connect, info[0], info[4], congestion) for info in found]
    try:
        return (await first_connected(attempts))[1]
    except AttemptsError as failure:
        # A refusal shows that the host is there, even if its other IP version is not.
        raise max(failure.errors, key=lambda x: isinstance(x, ConnectionRefusedError)) from None


async def _connect(family: int, address: Any, congestion: str) -> socket.socket:
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        set_congestion_control(sock, congestion)
        async with asyncio.timeout(CONNECT_SECONDS):
            await asyncio.get_running_loop().sock_connect(sock, address)
    except BaseException:
        sock.close()
        raise
    return sock


async def splice(one: socket.socket, other: socket.socket) -> None:
    """Copy bytes in both directions until either socket closes. Raises OSError."""
    for sock in (one, other):
        if sock.family != socket.AF_UNIX:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            enable_keepalive(sock)
    await TaskSet.race(_copy(one, other), _copy(other, one))


async def _copy(source: socket.socket, sink: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    with suppress(OSError):
        while data := await loop.sock_recv(source, COPY_BYTES):
            await loop.sock_sendall(sink, data)
            await asyncio.sleep(0)  # a socket that is ready never yields, which would delay votes
