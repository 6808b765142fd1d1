"""Save and restore schedulers that step on a metric, such as ``ReduceLROnPlateau``.

Other schedulers are replayed from the agreed step after a restart. These cannot be, because the
metrics of earlier rounds are gone, so their state is written to a JSON file before each round.
"""

from __future__ import annotations

import inspect
import json
import logging
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler

from torchbft.primitives.errors import StorageError
from torchbft.primitives.nesting import check_depth
from torchbft.storage.fsync import replace_file

PLATEAU_FILE = "plateau.json"

_log = logging.getLogger(__name__)


class SavedScheduler(msgspec.Struct, frozen=True):
    """One scheduler's class name and state, and the learning rates of its optimizer."""

    kind: str
    state: dict[str, Any]
    learning_rates: list[float]


class SavedPlateaus(msgspec.Struct, frozen=True):
    """The schedulers at the start of the round that began at the agreed step ``inner_step``."""

    inner_step: int
    schedulers: list[SavedScheduler]


def needs_metric(scheduler: LRScheduler) -> bool:
    """Return whether ``scheduler.step`` has a required argument."""
    try:
        inspect.signature(scheduler.step).bind()
    except TypeError:
        return True
    return False


def save_plateaus(path: Path, inner_step: int, schedulers: Sequence[LRScheduler]) -> None:
    """Replace the file atomically. A failure is logged, since training can continue without it."""
    saved = [
        SavedScheduler(
            type(scheduler).__name__,
            _json_entries(scheduler.state_dict()),
            [float(group["lr"]) for group in scheduler.optimizer.param_groups],
        )
        for scheduler in schedulers
    ]
    # Unlike msgspec, json preserves the scheduler's initial best = inf.
    text = json.dumps(msgspec.to_builtins(SavedPlateaus(inner_step, saved)))

    def fill(draft: Path) -> None:
        draft.write_text(text)

    try:
        replace_file(path, fill)
    except (OSError, StorageError) as error:
        _log.warning("the learning-rate scheduler will not survive a restart: %s", error)


def load_plateaus(path: Path, schedulers: Sequence[LRScheduler]) -> SavedPlateaus | None:
    """Read the file. Returns None if it is missing, damaged or written for other schedulers."""
    try:
        text = path.read_text()
        check_depth(text)  # in place of decode_json, which rejects Infinity
        saved = msgspec.convert(json.loads(text), SavedPlateaus)
    except OSError, ValueError, msgspec.MsgspecError:
        return None
    kinds = [type(scheduler).__name__ for scheduler in schedulers]
    return saved if kinds == [entry.kind for entry in saved.schedulers] else None


def restore_plateaus(saved: SavedPlateaus, schedulers: Sequence[LRScheduler]) -> None:
    """Load the saved state into the schedulers, and the learning rates into their optimizers."""
    for scheduler, entry in zip(schedulers, saved.schedulers, strict=True):
        groups = scheduler.optimizer.param_groups
        state = scheduler.state_dict()
        stored = entry.state
        if len(groups) != len(entry.learning_rates):  # per-group lists no longer line up
            stored = {key: value for key, value in stored.items() if not isinstance(value, list)}
        scheduler.load_state_dict({**state, **stored})
        for group, rate in zip(groups, entry.learning_rates, strict=False):
            if isinstance(group["lr"], Tensor):
                group["lr"].fill_(rate)
            else:
                group["lr"] = rate


def _json_entries(state: dict[str, Any]) -> dict[str, Any]:
    """The entries that JSON can hold, with scalar tensors as floats. Callables are left out."""
    entries = {}
    for key, value in state.items():
        with suppress(TypeError, ValueError, RuntimeError):
            entries[key] = json.loads(json.dumps(value, default=float))
    return entries
