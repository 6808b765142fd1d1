"""Mutual authentication for plaintext payload connections (``encrypt_payloads = false``).

::

    dialer   -> magic (16) | dialer's name (32, zero-padded) | nonce (32)
    listener -> nonce (32) | signature of the transcript (64)
    dialer   -> signature of the transcript (64)
    transcript = sha256(run_id, dialer, listener, dialer's nonce, listener's nonce)

This is the three-pass mutual authentication of ISO/IEC 9798-3. Each side signs under its own
domain, so a signature cannot be reflected.

The challenge keeps non-members out but does not protect the bytes that follow. Those are verified
chunk by chunk against a root from the ledger. An on-path attacker can read or interrupt a transfer,
but cannot change what is stored.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
from collections.abc import Mapping

from torchbft.net.framing import recv_exactly
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SIGNATURE_BYTES, SigningKey, verify

MAGIC = b"torchbft-clear/1"
NAME_BYTES = 32
NONCE_BYTES = 32
_DIALER, _LISTENER = "clear/dialer", "clear/listener"


def _transcript(
    run_id: bytes, dialer: str, listener: str, dialer_nonce: bytes, listener_nonce: bytes
) -> bytes:
    parts = (run_id, dialer.encode(), listener.encode(), dialer_nonce, listener_nonce)
    return sha256("clear/transcript", *parts)


async def prove_as_dialer(
    sock: socket.socket, me: PeerId, key: SigningKey, run_id: bytes, peer: PeerId, public: bytes
) -> None:
    """Authenticate as ``me``, and check that the listener is ``peer``.

    Raises:
        DecodeError: The listener failed to authenticate.
        OSError: The connection failed.
    """
    loop = asyncio.get_running_loop()
    nonce = secrets.token_bytes(NONCE_BYTES)
    await loop.sock_sendall(sock, MAGIC + me.encode().ljust(NAME_BYTES, b"\0") + nonce)
    reply = await recv_exactly(sock, NONCE_BYTES + SIGNATURE_BYTES)
    transcript = _transcript(run_id, me, peer, nonce, reply[:NONCE_BYTES])
    if not verify(public, _LISTENER, transcript, reply[NONCE_BYTES:]):
        raise DecodeError(f"the peer failed to authenticate as {peer}", code="bad-challenge")
    await loop.sock_sendall(sock, key.sign(_DIALER, transcript))


async def check_as_listener(
    sock: socket.socket, me: PeerId, key: SigningKey, run_id: bytes, roster: Mapping[PeerId, bytes]
) -> PeerId:
    """Authenticate as ``me``, and return the member that dialed. Raises DecodeError, OSError."""
    loop = asyncio.get_running_loop()
    hello = await recv_exactly(sock, len(MAGIC) + NAME_BYTES + NONCE_BYTES)
    name = hello[len(MAGIC) : -NONCE_BYTES].rstrip(b"\0").decode("ascii", "replace")
    public = roster.get(PeerId(name))
    if not hello.startswith(MAGIC) or public is None or name == me:
        raise DecodeError(f"{name!r} is not another member of this run", code="not-a-member")
    nonce = secrets.token_bytes(NONCE_BYTES)
    transcript = _transcript(run_id, name, me, hello[-NONCE_BYTES:], nonce)
    await loop.sock_sendall(sock, nonce + key.sign(_LISTENER, transcript))
    if not verify(public, _DIALER, transcript, await recv_exactly(sock, SIGNATURE_BYTES)):
        raise DecodeError(f"the peer failed to authenticate as {name}", code="bad-challenge")
    return PeerId(name)
