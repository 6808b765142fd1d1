"""Keep other members' weights from disabling a judge's GPU again and again.

A device-side assertion ends the process's use of CUDA. After the first, a judge checks the operands
of torch's asserting kernels on the host, which is too slow to do from the start. If a kernel of
another library still asserts, the judge rests for 4, 16, 64... rounds.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from torchbft.primitives.errors import StorageError
from torchbft.pytorch.extensions.attribution import has_tripped_assertion
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.storage.atomic_file import load_value, save_value

FAULTS_FILE = "judging-faults"
REST_GROWTH = 4


class DeviceFaults:
    """The rounds in which judging has tripped an assertion. Creating it is collective.

    Args:
        ranks: The member's processes.
        folder: The member's directory, on rank 0.
        current_round: Returns the round in progress.
    """

    def __init__(
        self, ranks: Ranks, folder: Path | None = None, current_round: Callable[[], int] = int
    ) -> None:
        self._path = folder / FAULTS_FILE if folder else None
        self._current_round = current_round
        self._ranks = ranks
        rounds: list[int] = []
        with suppress(StorageError, msgspec.DecodeError):
            data = load_value(self._path, "delete it") if self._path else None
            rounds = msgspec.json.decode(data or b"[]", type=list[int])
        self._earlier = ranks.broadcast(rounds)

    @property
    def has_any(self) -> bool:
        """Whether an earlier process had one."""
        return bool(self._earlier)

    @property
    def must_rest(self) -> bool:
        """Whether the judge abstains in the round in progress."""
        repeats = len(self._earlier) - 1
        return repeats > 0 and self._current_round() <= self._earlier[-1] + REST_GROWTH**repeats

    def record_if_tripped(self) -> bool:
        """After an error, return whether some rank's device is disabled. Collective."""
        (has_tripped,) = self._ranks.any([has_tripped_assertion()])
        if has_tripped and self._path is not None:
            rounds = [*self._earlier, self._current_round()]
            save_value(self._path, msgspec.json.encode(rounds))
        return has_tripped
