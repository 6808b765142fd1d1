"""Swap the step hooks of a loop's optimizers during a replay."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from torch.optim import Optimizer

from torchbft.pytorch.round.optimizers.optimizer_state import hookables

_HOOKS = ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks")


class ReplayHooks:
    """Lets a replay's step hooks take the place of the member's. The script's own hooks stay."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        targets = [target for optimizer in optimizers for target in hookables(optimizer)]
        self._tables: list[dict[int, Any]] = [
            getattr(target, name) for target in targets for name in _HOOKS
        ]
        self._own: list[dict[int, Any]] = [{} for _ in self._tables]

    @contextmanager
    def collecting(self) -> Iterator[None]:
        """Take the hooks that the block registers as the replay's, and remove them."""
        before = [set(table) for table in self._tables]
        yield
        for table, known, own in zip(self._tables, before, self._own, strict=True):
            for key in [*table]:
                if key not in known:
                    own[key] = table.pop(key)

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Replace the member's hooks for the duration of the block."""
        before = [dict(table) for table in self._tables]
        for table, hooks, own in zip(self._tables, before, self._own, strict=True):
            table.clear()
            for key, hook in hooks.items():
                if getattr(hook, "__module__", "").startswith("torchbft."):
                    table.update(own)  # all take the position of the member's first hook
                else:
                    table[key] = hook
        try:
            yield
        finally:
            for table, hooks in zip(self._tables, before, strict=True):
                table.clear()
                table.update(hooks)
