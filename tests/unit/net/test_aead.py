"""Sealed connections: what does not open, how keys change, and who gets them."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Callable

import pytest

from torchbft.net import aead as sealing
from torchbft.net.aead import (
    ENCRYPTED_CHUNK_BYTES,
    Handshake,
    SessionKeys,
    TamperedError,
    TrafficKey,
    sealed_size,
)
from torchbft.net.tls import client_context, server_context
from torchbft.primitives.digests import CHUNK_BYTES
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey

KEY = bytes(range(32))
PLAIN = bytes(range(251)) * 800
"""Four chunks, the last one short."""
A, B, C = (PeerId(name) for name in "abc")


def opened(receiving: TrafficKey, wire: bytes, size: int) -> bytes:
    seal, room = receiving.reserve(size), memoryview(bytearray(size))
    return bytes(seal.decrypt(memoryview(wire), room))


@pytest.mark.parametrize("size", [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, len(PLAIN)])
def test_what_is_sealed_opens_once_and_in_its_place(size: int) -> None:
    sending, receiving = TrafficKey(KEY), TrafficKey(KEY)
    first, second = (b"".join(sending.encrypt(PLAIN[:size])) for _ in range(2))
    assert len(first) == sealed_size(size)
    assert opened(receiving, first, size) == PLAIN[:size]
    if size:
        assert first != second
        with pytest.raises(TamperedError):
            opened(receiving, first, size)


def changed(wire: bytes, at: int) -> bytes:
    return wire[:at] + bytes([wire[at] ^ 1]) + wire[at + 1 :]


@pytest.mark.parametrize(
    "meddle",
    [
        lambda wire: changed(wire, 0),
        lambda wire: changed(wire, ENCRYPTED_CHUNK_BYTES - 1),
        lambda wire: changed(wire, len(wire) - 1),
        lambda wire: wire[ENCRYPTED_CHUNK_BYTES:],
        lambda wire: (
            wire[ENCRYPTED_CHUNK_BYTES : 2 * ENCRYPTED_CHUNK_BYTES] + wire[:ENCRYPTED_CHUNK_BYTES]
        ),
    ],
    ids=["first byte", "a tag", "last byte", "a chunk left out", "chunks exchanged"],
)
def test_what_was_changed_on_the_way_does_not_open(meddle: Callable[[bytes], bytes]) -> None:
    wire = b"".join(TrafficKey(KEY).encrypt(PLAIN))
    assert opened(TrafficKey(KEY), wire, len(PLAIN)) == PLAIN
    with pytest.raises(TamperedError):
        opened(TrafficKey(KEY), meddle(wire), len(PLAIN))


def test_both_ends_change_the_key_before_it_is_worn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sealing, "CHUNKS_PER_KEY", 6)
    sending, receiving = TrafficKey(KEY), TrafficKey(KEY)
    wires = [b"".join(sending.encrypt(PLAIN)) for _ in range(5)]
    assert [opened(receiving, wire, len(PLAIN)) for wire in wires] == [PLAIN] * 5
    assert len(set(wires)) == 5
    assert sending._key != KEY
    assert sending._key == receiving._key


def key_of(name: str) -> SigningKey:
    return SigningKey.derive(bytes(32), name)


def contexts(listener_knows: str) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """For b, which listens and knows these members, and for a, which dials it."""
    known = {PeerId(name): key_of(name).public for name in listener_knows}
    listening = server_context(B, key_of(B), known, ["service"])
    return listening, client_context(A, key_of(A), {B: key_of(B).public}, "service")


async def shake(sock: socket.socket, context: ssl.SSLContext, *, listens: bool) -> SessionKeys:
    handshake = Handshake(sock, context, listens=listens)
    try:
        await handshake.prove()
        return await handshake.exchange()
    finally:
        if listens:
            sock.shutdown(socket.SHUT_WR)


async def meet(listener_knows: str) -> list[SessionKeys | BaseException]:
    near, far = socket.socketpair()
    with near, far:
        near.setblocking(False)
        far.setblocking(False)
        listening, dialling = contexts(listener_knows)
        async with asyncio.timeout(20):
            return await asyncio.gather(
                shake(near, listening, listens=True),
                shake(far, dialling, listens=False),
                return_exceptions=True,
            )


def test_a_handshake_gives_both_ends_the_same_two_fresh_keys() -> None:
    seen = set()
    for _ in range(2):
        b, a = asyncio.run(meet("ab"))
        assert isinstance(a, SessionKeys)
        assert isinstance(b, SessionKeys)
        for sending, receiving in ((a.sending, b.receiving), (b.sending, a.receiving)):
            assert opened(receiving, b"".join(sending.encrypt(PLAIN)), len(PLAIN)) == PLAIN
            seen.add(sending._key)
    assert len(seen) == 4


def test_a_stranger_gets_no_key_and_hears_why() -> None:
    b, a = asyncio.run(meet("bc"))
    assert isinstance(b, ssl.SSLCertVerificationError)
    assert isinstance(a, ssl.SSLError)


def test_what_is_no_tls_is_refused_without_waiting_for_more() -> None:
    async def story() -> None:
        near, far = socket.socketpair()
        with near, far:
            near.setblocking(False)
            far.sendall(b"GET / HTTP/1.1\r\n" * 2000)
            far.close()
            with pytest.raises((ssl.SSLError, DecodeError)):
                await Handshake(near, contexts("ab")[0], listens=True).prove()

    asyncio.run(story())
