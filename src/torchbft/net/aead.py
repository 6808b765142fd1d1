"""Encrypted data connections: TLS proves who is there and carries the keys, AES-256-GCM the bytes.

    mutual TLS 1.3 (``certificates.py``)
    each side -> other     32 random bytes as TLS data: the key of what this side sends from now on
    then, without TLS      frames: the head sealed | each 64 KiB of the body sealed

What is sealed goes under its number on the connection, so what was changed, moved, left out or
repeated on the way does not open. TLS protects its own records like that (RFC 8446, sections 5.2
and 5.3); ours are larger, cost a quarter of the processor time, and are opened on the thread that
checks digests (docs/decisions/payload-encryption.md).

Keys are drawn for one connection and forgotten with it: who steals an identity key later reads
nothing of what was recorded. An end that is cut off needs no proof: the payload's length is known.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import socket
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple, TypeVar

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from torchbft.net.challenge import exactly
from torchbft.net.messages import chunk_count
from torchbft.primitives.digests import CHUNK_BYTES, Buffer, blake3_digest
from torchbft.primitives.errors import DecodeError

KEY_BYTES, NONCE_BYTES, TAG_BYTES = 32, 12, 16
ENCRYPTED_CHUNK_BYTES = CHUNK_BYTES + TAG_BYTES

CHUNKS_PER_KEY = 2**20
"""64 GiB, then both sides derive the next key. RFC 8446, section 5.5, allows AES-GCM six times as
many bytes under one."""

_RECORD_HEAD = 5
"""Of a TLS record: type, version, and as the last two bytes the length of what follows."""

T = TypeVar("T")


class TamperedError(Exception):
    """Bytes that are not what the other end sealed: somebody on the way, and so nobody's fault."""


def sealed_size(size: int) -> int:
    """Bytes on the wire for so many plain ones."""
    return size + chunk_count(size) * TAG_BYTES


@dataclass(frozen=True, slots=True)
class RecordCipher:
    """A key, and the number of the next chunk under it. May be used on any thread."""

    cipher: AESGCM
    number: int

    def encrypt(self, index: int, chunk: Buffer) -> bytes:
        """Seal the chunk that comes so many after the first."""
        return self.cipher.encrypt(self._nonce(index), chunk, None)

    def encrypt_into(self, index: int, chunk: Buffer, into: memoryview) -> None:
        """The same; ``into`` has room for the tag."""
        self.cipher.encrypt_into(self._nonce(index), chunk, None, into)

    def decrypt(self, wire: memoryview, into: memoryview, first: int = 0) -> memoryview:
        """The plain bytes of whole chunks, from this one on. Raises TamperedError."""
        size = 0
        for index, at in enumerate(range(0, len(wire), ENCRYPTED_CHUNK_BYTES), first):
            chunk = wire[at : at + ENCRYPTED_CHUNK_BYTES]
            end = size + len(chunk) - TAG_BYTES
            try:
                self.cipher.decrypt_into(self._nonce(index), chunk, None, into[size:end])
            except InvalidTag:
                raise TamperedError from None
            size = end
        return into[:size]

    def _nonce(self, index: int) -> bytes:
        return (self.number + index).to_bytes(NONCE_BYTES, "big")


class TrafficKey:
    """What one side sends: its key, and how many chunks went under it."""

    def __init__(self, key: bytes) -> None:
        self._key, self._cipher, self._used = key, AESGCM(key), 0

    def reserve(self, size: int) -> RecordCipher:
        """For the next so many plain bytes. Both ends must ask in the order of the wire."""
        if self._used >= CHUNKS_PER_KEY:
            self._key, self._used = blake3_digest("payload/next-key", self._key), 0
            self._cipher = AESGCM(self._key)
        seal = RecordCipher(self._cipher, self._used)
        self._used += chunk_count(size)
        return seal

    def encrypt(self, data: Buffer) -> list[bytes]:
        """All of some bytes, sealed chunk by chunk."""
        plain, seal = memoryview(data), self.reserve(len(data))
        starts = range(0, len(plain), CHUNK_BYTES)
        return [seal.encrypt(i, plain[at : at + CHUNK_BYTES]) for i, at in enumerate(starts)]


class SessionKeys(NamedTuple):
    """Both directions of a connection, as one end sees them."""

    sending: TrafficKey
    receiving: TrafficKey


class Handshake:
    """TLS on a socket for as long as it takes to exchange keys; reads no byte beyond its records.

    Raises ssl.SSLError, OSError, and DecodeError for what is no TLS.
    """

    def __init__(self, sock: socket.socket, context: ssl.SSLContext, *, listens: bool) -> None:
        self._sock = sock
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        name = None if listens else "torchbft"
        self.tls = context.wrap_bio(self._incoming, self._outgoing, listens, name)

    async def prove(self) -> None:
        """Each end proves to hold the key of a member; which one, the caller looks up."""
        await self._drive(self.tls.do_handshake)

    async def exchange(self) -> SessionKeys:
        """Tell the other end our key, and learn its own."""
        key = secrets.token_bytes(KEY_BYTES)
        await self._drive(lambda: self.tls.write(key))
        received = await self._drive(lambda: self.tls.read(KEY_BYTES))
        if len(received) != KEY_BYTES:
            raise DecodeError("it sent no key")
        return SessionKeys(TrafficKey(key), TrafficKey(received))

    async def _drive(self, call: Callable[[], T]) -> T:
        """Carry records to and fro until TLS has what this call needs."""
        while True:
            try:
                result = call()
            except ssl.SSLWantReadError:
                await self._flush()
                head = await exactly(self._sock, _RECORD_HEAD)
                body = await exactly(self._sock, int.from_bytes(head[3:], "big"))
                self._incoming.write(head + body)
            except ssl.SSLError:
                with contextlib.suppress(OSError):
                    await self._flush()  # the alert: so that the other end can say what was wrong
                raise
            else:
                await self._flush()
                return result

    async def _flush(self) -> None:
        if self._outgoing.pending:
            await asyncio.get_running_loop().sock_sendall(self._sock, self._outgoing.read())
