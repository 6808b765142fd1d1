"""The AES-GCM record layer: tamper detection, key rotation and key exchange."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Callable

import pytest

from torchbft.net import aead
from torchbft.net.aead import (
    ENCRYPTED_CHUNK_BYTES,
    KeyExchange,
    SessionKeys,
    TamperedError,
    TrafficKey,
    encrypted_size,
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


def decrypted(receiving: TrafficKey, wire: bytes, size: int) -> bytes:
    cipher, buffer = receiving.reserve(size), memoryview(bytearray(size))
    return bytes(cipher.decrypt(memoryview(wire), buffer))


@pytest.mark.parametrize("size", [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, len(PLAIN)])
def test_a_record_decrypts_only_at_its_position(size: int) -> None:
    sending, receiving = TrafficKey(KEY), TrafficKey(KEY)
    first, second = (b"".join(sending.encrypt(PLAIN[:size])) for _ in range(2))
    assert len(first) == encrypted_size(size)
    assert decrypted(receiving, first, size) == PLAIN[:size]
    if size:
        assert first != second
        with pytest.raises(TamperedError):
            decrypted(receiving, first, size)


def flip_bit(wire: bytes, at: int) -> bytes:
    return wire[:at] + bytes([wire[at] ^ 1]) + wire[at + 1 :]


@pytest.mark.parametrize(
    "tamper",
    [
        lambda wire: flip_bit(wire, 0),
        lambda wire: flip_bit(wire, ENCRYPTED_CHUNK_BYTES - 1),
        lambda wire: flip_bit(wire, len(wire) - 1),
        lambda wire: wire[ENCRYPTED_CHUNK_BYTES:],
        lambda wire: (
            wire[ENCRYPTED_CHUNK_BYTES : 2 * ENCRYPTED_CHUNK_BYTES] + wire[:ENCRYPTED_CHUNK_BYTES]
        ),
    ],
    ids=["first byte", "a tag", "last byte", "a chunk dropped", "chunks swapped"],
)
def test_modified_records_fail_to_decrypt(tamper: Callable[[bytes], bytes]) -> None:
    wire = b"".join(TrafficKey(KEY).encrypt(PLAIN))
    assert decrypted(TrafficKey(KEY), wire, len(PLAIN)) == PLAIN
    with pytest.raises(TamperedError):
        decrypted(TrafficKey(KEY), tamper(wire), len(PLAIN))


def test_both_ends_rotate_the_key_at_the_same_point(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(aead, "CHUNKS_PER_KEY", 6)
    sending, receiving = TrafficKey(KEY), TrafficKey(KEY)
    wires = [b"".join(sending.encrypt(PLAIN)) for _ in range(5)]
    assert [decrypted(receiving, wire, len(PLAIN)) for wire in wires] == [PLAIN] * 5
    assert len(set(wires)) == 5
    assert sending._key != KEY
    assert sending._key == receiving._key


def key_of(name: str) -> SigningKey:
    return SigningKey.derive(bytes(32), name)


def contexts(listener_knows: str) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Return the contexts of b, which listens and trusts these members, and of a, which dials."""
    known = {PeerId(name): key_of(name).public for name in listener_knows}
    listening = server_context(B, key_of(B), known, ["service"])
    return listening, client_context(A, key_of(A), {B: key_of(B).public}, "service")


async def exchange(
    sock: socket.socket, context: ssl.SSLContext, *, server_side: bool
) -> SessionKeys:
    handshake = KeyExchange(sock, context, server_side=server_side)
    try:
        await handshake.authenticate()
        return await handshake.exchange_keys()
    finally:
        if server_side:
            sock.shutdown(socket.SHUT_WR)


async def connect(listener_knows: str) -> list[SessionKeys | BaseException]:
    near, far = socket.socketpair()
    with near, far:
        near.setblocking(False)
        far.setblocking(False)
        listening, dialling = contexts(listener_knows)
        async with asyncio.timeout(20):
            return await asyncio.gather(
                exchange(near, listening, server_side=True),
                exchange(far, dialling, server_side=False),
                return_exceptions=True,
            )


def test_a_key_exchange_gives_both_ends_two_fresh_keys() -> None:
    seen = set()
    for _ in range(2):
        b, a = asyncio.run(connect("ab"))
        assert isinstance(a, SessionKeys)
        assert isinstance(b, SessionKeys)
        for sending, receiving in ((a.sending, b.receiving), (b.sending, a.receiving)):
            assert decrypted(receiving, b"".join(sending.encrypt(PLAIN)), len(PLAIN)) == PLAIN
            seen.add(sending._key)
    assert len(seen) == 4


def test_a_non_member_gets_a_tls_alert_and_no_key() -> None:
    b, a = asyncio.run(connect("bc"))
    assert isinstance(b, ssl.SSLCertVerificationError)
    assert isinstance(a, ssl.SSLError)


def test_garbage_instead_of_tls_is_rejected() -> None:
    async def scenario() -> None:
        near, far = socket.socketpair()
        with near, far:
            near.setblocking(False)
            far.sendall(b"GET / HTTP/1.1\r\n" * 2000)
            far.close()
            with pytest.raises((ssl.SSLError, DecodeError)):
                await KeyExchange(near, contexts("ab")[0], server_side=True).authenticate()

    asyncio.run(scenario())
