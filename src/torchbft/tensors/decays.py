"""What a round does to the moving averages of the weights, and how the members agree on that.

An average is part of the agreed state. After a round it becomes d·average + (1 − d)·model, where
the model is the round's result. Each update states the d that its author's script arrived at, and
the round takes the median. See ``docs/protocol/outer-step.md``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import msgspec

from torchbft.primitives import wire
from torchbft.primitives.errors import DecodeError

MAX_AVERAGES = 4
"""Limit on the averages of a run. Each adds a copy of the trained weights to the state."""
MAX_DECAY_BYTES = 512
"""Limit on the result of ``encode_decays``."""
_LENGTH_BYTES = 8

AverageName = Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}\Z")]
_Share = Annotated[float, msgspec.Meta(ge=0.0, le=1.0)]


class Decay(wire.Wire, frozen=True):
    """The effect of some consecutive updates of one average.

    Attributes:
        name: The average's key in ``keep``.
        parameters: The share of its old parameters that remains.
        buffers: That of its float buffers. It is 0 for an average that copies them.
        updates: How often the script has updated it.
    """

    name: AverageName
    parameters: _Share = 1.0
    buffers: _Share = 1.0
    updates: Annotated[int, msgspec.Meta(ge=0, le=2**32)] = 0

    def then(self, later: Decay) -> Decay:
        """Return the effect of these updates, followed by others."""
        shares = self.parameters * later.parameters, self.buffers * later.buffers
        return Decay(self.name, *shares, self.updates + later.updates)


_Decays = Annotated[tuple[Decay, ...], msgspec.Meta(min_length=1, max_length=MAX_AVERAGES)]


def encode_decays(decays: tuple[Decay, ...]) -> bytes:
    """Return a length and the decays, padded to a multiple of 8 bytes, or nothing without any."""
    if not decays:
        return b""
    data = wire.encode(decays)
    return len(data).to_bytes(_LENGTH_BYTES, "little") + data + bytes(-len(data) % 8)


def decode_decays(data: bytes | memoryview) -> tuple[Decay, ...]:
    """Parse the decays that untrusted bytes begin with.

    Raises:
        DecodeError: They are missing, out of range, not in order of name, or not canonical.
    """
    length = int.from_bytes(data[:_LENGTH_BYTES], "little")
    body = data[_LENGTH_BYTES : _LENGTH_BYTES + min(length, MAX_DECAY_BYTES)]
    decays: tuple[Decay, ...] = wire.decode(body, _Decays, limit=MAX_DECAY_BYTES)
    names = [decay.name for decay in decays]
    encoded = encode_decays(decays)
    if names != sorted(set(names)) or bytes(data[: len(encoded)]) != encoded:
        raise DecodeError("the averages' decays are not canonical", code="payload-not-canonical")
    return decays


def agreed_decays(stated: Sequence[tuple[Decay, ...]]) -> tuple[Decay, ...]:
    """Return the median decay of each average that most of a round's updates name.

    A round has more than 2f updates. So attackers can neither add an average nor remove one that
    all honest members keep, and each median lies between two honest values.

    Example:
        >>> honest = [(Decay("ema", share, 0.0, 10),) for share in (0.5, 0.6)]
        >>> agreed_decays([*honest, (Decay("ema", 1.0, 1.0, 0), Decay("other"))])
        (Decay(name='ema', parameters=0.6, buffers=0.0, updates=10),)
    """
    by_name: dict[str, list[Decay]] = {}
    for decays in stated:
        for decay in decays:
            by_name.setdefault(decay.name, []).append(decay)
    names = sorted(name for name, found in by_name.items() if 2 * len(found) > len(stated))
    return tuple(_median(by_name[name]) for name in names[:MAX_AVERAGES])


def _median(decays: Sequence[Decay]) -> Decay:
    """Of two middle values, take the one that belongs to more updates. Adding 0 turns −0 into 0."""
    middle = (len(decays) - 1) // 2
    return Decay(
        decays[0].name,
        sorted(decay.parameters + 0.0 for decay in decays)[middle],
        sorted(decay.buffers + 0.0 for decay in decays)[middle],
        sorted((decay.updates for decay in decays), reverse=True)[middle],
    )
