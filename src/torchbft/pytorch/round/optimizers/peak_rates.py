"""The highest learning rates of a member's training, from which tuning takes its own."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
from torch import Tensor
from torch.optim import Optimizer

from torchbft.primitives.nesting import decode_json
from torchbft.pytorch.round.optimizers.optimizer_state import param_groups
from torchbft.storage.fsync import swap_in

RATES_FILE = "rates.json"


class PeakRates:
    """Watches each param group's rate. The file lets a script tune when it is started again.

    Args:
        optimizers: The script's.
        folder: The member's directory, or None to save nothing.
    """

    def __init__(self, optimizers: Sequence[Optimizer], folder: Path | None) -> None:
        self._optimizers = optimizers
        self._path = folder and folder / RATES_FILE
        self._groups = self.groups()
        self._peaks: dict[int, float] = {}
        self._saved: dict[int, float] = {}

    def groups(self) -> list[dict[str, float]]:
        """Return the groups of the optimizers, and of those that they wrap."""
        return [group for optimizer in self._optimizers for group in param_groups(optimizer)]

    def note(self, *, ends_round: bool) -> None:
        """Look at the rates of a step. A tensor is read once in a round, which waits for it."""
        if ends_round:
            self._groups = self.groups()
        for index, group in enumerate(self._groups):
            rate = group.get("lr")
            if rate is not None and (ends_round or not isinstance(rate, Tensor)):
                self._peaks[index] = max(self._peaks.get(index, 0.0), float(rate))
        if ends_round and self._path and self._peaks != self._saved:
            data = msgspec.json.encode(self._with_earlier())
            with suppress(OSError):
                swap_in(self._path, lambda draft: draft.write_bytes(data), is_durable=False)
            self._saved = dict(self._peaks)

    def highest(self) -> list[float]:
        """Return the rate for each of ``groups``, or 0 if its optimizer chooses its own."""
        peaks = self._with_earlier()
        return [
            peaks.get(index) or float(group.get("initial_lr") or group.get("lr") or 0.0)
            for index, group in enumerate(self.groups())
        ]

    def _with_earlier(self) -> dict[int, float]:
        earlier: dict[int, float] = {}
        with suppress(OSError, ValueError, msgspec.MsgspecError):
            earlier = decode_json(self._path.read_bytes(), dict[int, float]) if self._path else {}
        return earlier | {i: max(rate, earlier.get(i, 0.0)) for i, rate in self._peaks.items()}
