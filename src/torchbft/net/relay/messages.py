"""The messages between a relay and its clients. Each is one binary WebSocket message.

::

    relay  -> client   a random challenge
    client -> relay    Greeting, with a request: Listen, Dial or Answer
    relay  -> client   RelayResult

After ``Listen``, the relay sends a ``Ring`` for each caller, and the member sends ``Vouch`` and
``Decline``. After ``Dial`` and ``Answer``, the relay copies messages between the two (``pipe.py``).
"""

from __future__ import annotations

import logging
from enum import IntEnum
from typing import Annotated, Any

import msgspec
from websockets.asyncio.connection import Connection
from websockets.exceptions import WebSocketException

from torchbft.primitives import wire
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.runspec import MAX_ROSTER

DOMAIN = "relay/greeting/1"
MAX_MESSAGE_BYTES = 256 * 1024
"""Holds the ``Listen`` request of the largest run."""
STEP_SECONDS = 10.0
"""Timeout for a greeting, and for a member to answer a call."""
TUNNELS_PER_PAIR = 16
"""Tunnels that one key may have opened to one member. A node needs four."""

CONNECTION_ERRORS = (OSError, WebSocketException, DecodeError)

_silent = logging.Logger(__name__, logging.CRITICAL)
SOCKET_OPTIONS: dict[str, Any] = {
    "compression": None,
    "max_size": MAX_MESSAGE_BYTES,
    "max_queue": 1,
    "open_timeout": STEP_SECONDS,
    "close_timeout": 1,
    "ping_interval": None,  # a ping would wait behind a payload, and time out on a slow link
    "logger": _silent,  # or any port scanner could fill the log with tracebacks
}


class Listen(wire.Wire, frozen=True, tag="listen"):
    """Asks to be told of calls.

    Attributes:
        run: The bytes whose hash is the run id.
        signatures: Identity keys, each with its signature of that id.
        is_test: Only asks whether the relay would agree.
    """

    run: bytes
    signatures: Annotated[
        tuple[tuple[wire.Bytes32, wire.Bytes64], ...], msgspec.Meta(max_length=MAX_ROSTER)
    ]
    is_test: bool = False


class Dial(wire.Wire, frozen=True, tag="dial"):
    """Asks for a tunnel to the member with this identity key."""

    member: wire.Bytes32


class Answer(wire.Wire, frozen=True, tag="answer"):
    """Takes the call of a ``Ring``."""

    ticket: wire.Bytes32


RelayRequest = Listen | Dial | Answer


class Greeting(wire.Wire, frozen=True):
    """A request, with ``key``'s signature of ``signed_bytes``."""

    key: wire.Bytes32
    signature: wire.Bytes64
    request: RelayRequest


class RelayResult(IntEnum):
    """A relay's reply to a greeting."""

    OK = 0
    WRONG_URL = 1
    NOT_SERVED = 2
    ABSENT = 3
    DECLINED = 4
    BUSY = 5


class Ring(wire.Wire, frozen=True):
    """Announces a call."""

    caller: wire.Bytes32
    ticket: wire.Bytes32


class Decline(wire.Wire, frozen=True, tag="decline"):
    """Rejects the call of a ``Ring``."""

    ticket: wire.Bytes32


class Vouch(wire.Wire, frozen=True, tag="vouch"):
    """Lists the run's current members, and those that are leaving. It replaces the last list."""

    members: Annotated[tuple[wire.Bytes32, ...], msgspec.Meta(max_length=2 * MAX_ROSTER)]


def signed_bytes(url: str, challenge: bytes, request: RelayRequest) -> bytes:
    """Return what a client signs. With the URL, one relay cannot pose as its client at another."""
    return wire.encode((url, challenge, request))


async def receive_bytes(connection: Connection) -> bytes:
    """Return the next message. Raises one of ``CONNECTION_ERRORS``."""
    message = bytearray()
    async for fragment in connection.recv_streaming(decode=False):  # ``recv`` keeps empty ones
        message += fragment
    return bytes(message)


async def receive(connection: Connection, kind: Any) -> Any:
    """Return the next message, decoded as a ``kind``."""
    return wire.decode(await receive_bytes(connection), kind, limit=MAX_MESSAGE_BYTES)
