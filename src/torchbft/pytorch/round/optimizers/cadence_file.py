"""Keep across restarts how often each scheduler steps, and how far it has got."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Annotated

import msgspec

from torchbft.primitives.nesting import decode_json
from torchbft.storage.fsync import swap_in

_Cadence = Annotated[int, msgspec.Meta(ge=0, lt=1_000_000)]
_Count = Annotated[int, msgspec.Meta(ge=0, lt=1_000_000_000)]


class SavedCadences(msgspec.Struct, frozen=True):
    """Each scheduler's steps per round, and its steps after so many ``rounds``."""

    cadences: list[_Cadence]
    counts: list[_Count]
    rounds: _Count = 0

    def offsets(self) -> list[int]:
        """Return how far each scheduler is ahead of what its cadence alone would give."""
        pairs = zip(self.counts, self.cadences, strict=True)
        return [count - self.rounds * cadence for count, cadence in pairs]


def read_cadences(path: Path | None) -> bytes:
    """Return the file's content, or nothing."""
    with suppress(OSError):
        return path.read_bytes() if path else b""
    return b""


def decode_cadences(data: bytes, schedulers: int) -> SavedCadences | None:
    """Return None unless the data is for so many schedulers. Up to 0.3.0 it had only cadences."""
    try:
        if data.startswith(b"["):
            saved = SavedCadences(decode_json(data, list[_Cadence]), [0] * schedulers)
        else:
            saved = decode_json(data, SavedCadences)
    except ValueError, msgspec.MsgspecError:
        return None
    return saved if len(saved.cadences) == len(saved.counts) == schedulers else None


def save_cadences(path: Path, saved: SavedCadences) -> None:
    """Replace the file. On a full disk, the next start goes by the older one."""
    data = msgspec.json.encode(saved)
    with suppress(OSError):
        swap_in(path, lambda draft: draft.write_bytes(data), is_durable=False)
