"""The plaintext challenge: both sides authenticate, and a signature cannot be reused."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from torchbft.net.challenge import (
    MAGIC,
    NAME_BYTES,
    NONCE_BYTES,
    check_as_listener,
    prove_as_dialer,
)
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SIGNATURE_BYTES, SigningKey

A, B, M = (PeerId(name) for name in "abm")
KEYS = {name: SigningKey.derive(bytes(32), name) for name in (A, B, M)}
ROSTER = {name: KEYS[name].public for name in (A, B)}
RUN, OTHER_RUN = bytes(32), b"\1" * 32
Side = Callable[[socket.socket], Coroutine[Any, Any, Any]]


def handshake(dialer: Side, listener: Side) -> tuple[Any, Any]:
    """Run both sides over a socket pair and return each one's result or exception."""

    async def scenario() -> tuple[Any, Any]:
        left, right = socket.socketpair()
        for sock in (left, right):
            sock.setblocking(False)

        async def side(run: Side, sock: socket.socket) -> Any:
            try:
                return await run(sock)
            finally:
                sock.close()

        async with asyncio.timeout(10):
            return tuple(
                await asyncio.gather(
                    side(dialer, left), side(listener, right), return_exceptions=True
                )
            )  # type: ignore[return-value]

    return asyncio.run(scenario())


def dialer(me: PeerId = A, key: PeerId = A, run: bytes = RUN, expects: PeerId = B) -> Side:
    return lambda sock: prove_as_dialer(sock, me, KEYS[key], run, expects, KEYS[expects].public)


def listener(me: PeerId = B, key: PeerId = B, run: bytes = RUN) -> Side:
    return lambda sock: check_as_listener(sock, me, KEYS[key], run, ROSTER)


def test_two_members_authenticate_each_other() -> None:
    assert handshake(dialer(), listener()) == (None, A)


@pytest.mark.parametrize(
    ("dialling", "listening", "detecting_side"),
    [
        (dialer(key=M), listener(), 1),  # a non-member under a member's name
        (dialer(me=M, key=M), listener(), 1),  # a non-member under its own name
        (dialer(me=B, key=B), listener(), 1),  # a copy of the listener
        (dialer(), listener(key=M), 0),  # a non-member at a member's address
        (dialer(run=OTHER_RUN), listener(), 0),  # members of different runs
    ],
)
def test_impostors_and_other_runs_are_rejected(
    dialling: Side, listening: Side, detecting_side: int
) -> None:
    results = handshake(dialling, listening)
    assert isinstance(results[detecting_side], DecodeError)
    assert not isinstance(results[1], str)


def test_a_listener_cannot_pose_as_another_member() -> None:
    """b listens at a's address and replies with its own valid signature."""
    results = handshake(dialer(me=B, key=B, expects=A), listener(me=B, key=B))
    assert all(isinstance(result, DecodeError) for result in results)


def test_a_replayed_signature_is_rejected() -> None:
    recorded = bytearray()

    async def replaying(sock: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        await loop.sock_sendall(sock, bytes(recorded[: len(MAGIC) + NAME_BYTES + NONCE_BYTES]))
        await loop.sock_recv(sock, NONCE_BYTES + SIGNATURE_BYTES)
        await loop.sock_sendall(sock, bytes(recorded[-SIGNATURE_BYTES:]))

    async def recording(sock: socket.socket) -> PeerId:
        loop = asyncio.get_running_loop()
        inner, outer = socket.socketpair()
        for end in (inner, outer):
            end.setblocking(False)
        checking = asyncio.create_task(check_as_listener(outer, B, KEYS[B], RUN, ROSTER))
        hello = await loop.sock_recv(sock, 4096)
        await loop.sock_sendall(inner, hello)
        await loop.sock_sendall(sock, await loop.sock_recv(inner, 4096))
        proof = await loop.sock_recv(sock, 4096)
        await loop.sock_sendall(inner, proof)
        recorded.extend(hello + proof)
        peer = await checking
        inner.close()
        outer.close()
        return peer

    assert handshake(dialer(), recording) == (None, A)
    _, result = handshake(replaying, listener())
    assert isinstance(result, DecodeError)
    assert result.code == "bad-challenge"


@pytest.mark.parametrize(
    "data",
    [b"", b"x", MAGIC, MAGIC + bytes(NAME_BYTES + NONCE_BYTES), b"\xff" * 80, bytes(4096)],
)
def test_garbage_raises_a_decode_or_socket_error(data: bytes) -> None:
    async def noise(sock: socket.socket) -> None:
        await asyncio.get_running_loop().sock_sendall(sock, data)

    _, result = handshake(noise, listener())
    assert isinstance(result, DecodeError | OSError)
