"""Continue the state of Lightning's callbacks after a restart."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import AbstractContextManager
from typing import Any

from lightning.pytorch.callbacks import Timer
from lightning.pytorch.utilities import rank_zero_warn

from torchbft.integrations.patching import replacing
from torchbft.integrations.state_file import is_storable


def capture_callbacks(callbacks: Iterable[Any]) -> dict[str, Any]:
    """Return the callbacks' states, except that of ``max_time``, which limits one process."""
    states = {x.state_key: x.state_dict() for x in callbacks if not isinstance(x, Timer)}
    for key in [key for key, state in states.items() if not is_storable(state)]:
        rank_zero_warn(f"the state of {key} survives a restart only with fit(ckpt_path=...)")
        del states[key]
    return states


def restore_callbacks(callbacks: Iterable[Any], states: dict[str, Any], movable: list[Any]) -> None:
    """Load ``states``. The ``movable`` checkpoint callbacks return to their earlier directory.

    By default each process gets a new one, in which Lightning would forget the best checkpoint.
    """
    for callback in callbacks:
        if state := states.get(callback.state_key):
            if callback in movable:
                callback.dirpath = state.get("dirpath", callback.dirpath)
            callback.load_state_dict(state)


def sparing_optimizers(strategy: Any) -> AbstractContextManager[None]:
    """Keep a sharded strategy from loading the optimizers while it reads a checkpoint."""
    load = strategy.load_checkpoint

    def load_rest(*args: Any, **kwargs: Any) -> Any:
        with replacing(strategy, "_optimizers", []):
            return load(*args, **kwargs)

    return replacing(strategy, "load_checkpoint", load_rest)
