"""The inputs and effects that all sans-I/O protocol state machines share.

A state machine offers ``handle(input, now) -> list[Effect]`` and ``deadline() -> float | None``.
Its host executes the effects in order, and makes all earlier ``Persist`` effects durable before it
sends anything. Each protocol adds inputs and effects of its own.
"""

from __future__ import annotations

from dataclasses import dataclass

from torchbft.primitives.ids import PeerId


@dataclass(frozen=True, slots=True)
class Received:
    """Input: a control message from an authenticated peer."""

    sender: PeerId
    message: bytes


@dataclass(frozen=True, slots=True)
class Tick:
    """Input: the machine's deadline has passed."""


@dataclass(frozen=True, slots=True)
class Persist:
    """Effect: durably append a record to a log before any later effect is executed."""

    log: str
    """``votes``, ``blocks`` or ``statements``. The records are replayed in order after a restart.
    """

    record: bytes


@dataclass(frozen=True, slots=True)
class Send:
    """Effect: send a control message to one peer. Delivery is best effort; protocols retransmit."""

    to: PeerId
    message: bytes


@dataclass(frozen=True, slots=True)
class Broadcast:
    """Effect: send a control message to every other member."""

    message: bytes


Effect = object
"""``Persist``, ``Send``, ``Broadcast``, or an effect that a protocol package defines."""
