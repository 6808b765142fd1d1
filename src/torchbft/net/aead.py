"""Encrypted payload connections: TLS for authentication and keys, AES-256-GCM for the data.

::

    mutual TLS 1.3 handshake (``tls.py``)
    each side -> other    32 random bytes as TLS data: the key for everything this side sends next
    then, outside TLS     frames: one record for the header, and one per 64 KiB of the body

A record's nonce is its sequence number, so a record that is modified, reordered, dropped or
replayed fails to decrypt. TLS protects its own records the same way (RFC 8446, sections 5.2 and
5.3). These records are larger, need a quarter of the CPU time, and can be decrypted on the thread
that verifies digests. See docs/decisions.md.

Keys are ephemeral, so a later theft of an identity key does not expose recorded traffic. Truncation
needs no protection, because the receiver knows the payload's length.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import socket
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM, AESOCB3

from torchbft.net.framing import recv_exactly
from torchbft.net.messages import chunk_count
from torchbft.primitives.digests import CHUNK_BYTES, Buffer, blake3_digest
from torchbft.primitives.errors import DecodeError

KEY_BYTES, NONCE_BYTES, TAG_BYTES = 32, 12, 16
ENCRYPTED_CHUNK_BYTES = CHUNK_BYTES + TAG_BYTES

CHUNKS_PER_KEY = 2**20
"""Both sides derive a new key after 64 GiB. RFC 8446, section 5.5, allows six times as much for
AES-GCM.
"""

_TLS_HEADER_BYTES = 5
"""A TLS record header: type (1), version (2) and length (2)."""


Cipher = AESGCM | AESOCB3


class TamperedError(Exception):
    """A record failed to decrypt. Anyone on the path can cause this, so the peer is not blamed."""


def encrypted_size(size: int) -> int:
    """Return the size on the wire of ``size`` plaintext bytes."""
    return size + chunk_count(size) * TAG_BYTES


@dataclass(frozen=True, slots=True)
class RecordCipher:
    """A key and the sequence number of the first record in a reserved range. Thread-safe."""

    cipher: Cipher
    sequence: int

    def encrypt(self, index: int, chunk: Buffer) -> bytes:
        """Encrypt the chunk at position ``index`` of the range."""
        return self.cipher.encrypt(self._nonce(index), chunk, None)

    def encrypt_into(self, index: int, chunk: Buffer, into: memoryview) -> None:
        """Like ``encrypt``, but write to ``into``, which must also have space for the tag."""
        self.cipher.encrypt_into(self._nonce(index), chunk, None, into)

    def decrypt(self, wire: memoryview, into: memoryview, first: int = 0) -> memoryview:
        """Decrypt whole records from position ``first`` on. Return the filled part of ``into``.

        Raises:
            TamperedError: A record failed authentication.
        """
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
        return (self.sequence + index).to_bytes(NONCE_BYTES, "big")


class TrafficKey:
    """The key and record counter for one direction of a connection.

    Example:
        >>> sender, receiver = TrafficKey(bytes(32)), TrafficKey(bytes(32))
        >>> (record,) = sender.encrypt(b"update")
        >>> bytes(receiver.reserve(6).decrypt(memoryview(record), memoryview(bytearray(6))))
        b'update'
    """

    def __init__(self, key: bytes, create: Callable[[bytes], Cipher] = AESGCM) -> None:
        self._key, self._create, self._cipher, self._used = key, create, create(key), 0

    def with_cipher(self, create: Callable[[bytes], Cipher]) -> TrafficKey:
        """Return an independent key for another cipher."""
        return TrafficKey(blake3_digest("payload/other-cipher", self._key), create)

    def reserve(self, size: int) -> RecordCipher:
        """Reserve nonces for ``size`` plaintext bytes. Both ends must call it in wire order."""
        first = self._advance(chunk_count(size))
        return RecordCipher(self._cipher, first)

    def _advance(self, records: int) -> int:
        if self._used >= CHUNKS_PER_KEY:
            self._key, self._used = blake3_digest("payload/next-key", self._key), 0
            self._cipher = self._create(self._key)
        self._used += records
        return self._used - records

    def encrypt_record(self, data: Buffer) -> bytes:
        """Encrypt ``data`` as the next record, whatever its size."""
        nonce = self._advance(1).to_bytes(NONCE_BYTES)
        return self._cipher.encrypt(nonce, data, None)

    def encrypt_record_into(self, data: Buffer, into: memoryview) -> None:
        """Like ``encrypt_record``, but write to ``into``, which also takes the tag."""
        nonce = self._advance(1).to_bytes(NONCE_BYTES)
        self._cipher.encrypt_into(nonce, data, None, into)

    def decrypt_record(self, record: memoryview, into: Buffer | None = None) -> Buffer:
        """Decrypt the next record into ``into``, or a new writable buffer. Raises TamperedError."""
        nonce = self._advance(1).to_bytes(NONCE_BYTES)
        into = bytearray(len(record) - TAG_BYTES) if into is None else into
        try:
            self._cipher.decrypt_into(nonce, record, None, into)
        except InvalidTag:
            raise TamperedError from None
        return into

    def encrypt(self, data: Buffer) -> list[bytes]:
        """Encrypt ``data`` as one record per chunk."""
        plain, cipher = memoryview(data), self.reserve(len(data))
        starts = range(0, len(plain), CHUNK_BYTES)
        return [cipher.encrypt(i, plain[at : at + CHUNK_BYTES]) for i, at in enumerate(starts)]


class SessionKeys(NamedTuple):
    """The keys for both directions of a connection, from one side's point of view."""

    sending: TrafficKey
    receiving: TrafficKey


class KeyExchange:
    """Runs TLS on a socket just long enough to exchange keys, never reading past a TLS record.

    The methods raise ``ssl.SSLError``, OSError or DecodeError.
    """

    def __init__(self, sock: socket.socket, context: ssl.SSLContext, *, server_side: bool) -> None:
        self._sock = sock
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        name = None if server_side else "torchbft"
        self.tls = context.wrap_bio(self._incoming, self._outgoing, server_side, name)

    async def authenticate(self) -> None:
        """Complete the TLS handshake. The caller then identifies the peer from ``tls``."""
        await self._drive(self.tls.do_handshake)

    async def exchange_keys(self) -> SessionKeys:
        """Send our traffic key and receive the peer's."""
        key = secrets.token_bytes(KEY_BYTES)
        await self._drive(lambda: self.tls.write(key))
        received = await self._drive(lambda: self.tls.read(KEY_BYTES))
        if len(received) != KEY_BYTES:
            raise DecodeError("the peer sent no traffic key", code="handshake-failed")
        return SessionKeys(TrafficKey(key), TrafficKey(received))

    async def _drive[T](self, call: Callable[[], T]) -> T:
        """Exchange TLS records with the socket until ``call`` succeeds."""
        while True:
            try:
                result = call()
            except ssl.SSLWantReadError:
                await self._flush()
                header = await recv_exactly(self._sock, _TLS_HEADER_BYTES)
                body = await recv_exactly(self._sock, int.from_bytes(header[3:], "big"))
                self._incoming.write(header + body)
            except ssl.SSLError:
                with contextlib.suppress(OSError):
                    await self._flush()  # send the alert, so the peer can report the cause
                raise
            else:
                await self._flush()
                return result

    async def _flush(self) -> None:
        if self._outgoing.pending:
            await asyncio.get_running_loop().sock_sendall(self._sock, self._outgoing.read())
