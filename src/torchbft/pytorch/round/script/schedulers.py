"""Keep a scheduler that cannot be stepped forward to the agreed step, as torch's own can.

Such a scheduler has a counter that we do not know, or is told its position by the script, as in
``scheduler.step_update(updates)``. The script's own counter starts over after a restart and runs on
in a void round, so that argument is shifted to continue the schedule.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import Any

from torch import Tensor

from torchbft.pytorch.round.script.packing import pack

_POSITIONS = frozenset({"epoch", "num_updates", "step", "global_step", "iteration"})
"""Names of a step method's first argument that make it a position, and not a metric."""


class _Counter:
    """The positions that a script passes to one method."""

    def __init__(self) -> None:
        self.last: int | None = None
        """The latest position that the scheduler got."""
        self.stride = 1
        self._offset = 0
        self._given: int | None = None
        self._is_restored = False

    def restore(self, last: int | None, stride: int) -> None:
        self.last = last
        self.stride = stride
        self._is_restored = last is not None

    def shifted(self, given: int) -> int:
        if self._is_restored and self.last is not None:
            expected = self.last + self.stride
            has_started_over = self._given is None and given < expected
            has_run_on = self._given is not None and given == self._given + self.stride
            if has_started_over or has_run_on:
                self._offset = expected - given
        elif self._given is not None and given > self._given:
            self.stride = given - self._given
        self._is_restored = False
        self._given = given
        self.last = given + self._offset
        return self.last


class KeptScheduler:
    """A scheduler's positions and, ``with_state``, its state and its learning rates."""

    def __init__(self, scheduler: Any, *, with_state: bool) -> None:
        self._scheduler = scheduler
        self._with_state = with_state
        self._class = type(scheduler)
        positions = _position_arguments(self._class)
        self._counters = {method: _Counter() for method in positions}
        if positions:
            # On a subclass, because the scheduler's own attributes are its state_dict.
            methods = {method: self._shifting(method, name) for method, name in positions.items()}
            scheduler.__class__ = type(self._class.__name__, (self._class,), methods)

    @property
    def is_needed(self) -> bool:
        """Whether there is anything to keep."""
        return self._with_state or bool(self._counters)

    def close(self) -> None:
        """Stop shifting positions."""
        self._scheduler.__class__ = self._class

    def _shifting(self, method: str, name: str) -> Callable[..., Any]:
        original = getattr(self._class, method)
        counter = self._counters[method]

        @functools.wraps(original)
        def step(scheduler: Any, *args: Any, **kwargs: Any) -> Any:
            if scheduler is self._scheduler and args and type(args[0]) is int:
                args = (counter.shifted(args[0]), *args[1:])
            elif scheduler is self._scheduler and type(kwargs.get(name)) is int:
                kwargs[name] = counter.shifted(kwargs[name])
            return original(scheduler, *args, **kwargs)

        return step

    def state_dict(self) -> dict[str, Any]:
        """See ``Stateful``."""
        counters = {
            method: (counter.last, counter.stride) for method, counter in self._counters.items()
        }
        if not self._with_state:
            return {"counters": counters}
        own = {key: x for key, x in self._scheduler.state_dict().items() if _is_packable(x)}
        rates = [float(group["lr"]) for group in self._scheduler.optimizer.param_groups]
        return {"counters": counters, "own": own, "rates": rates}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """See ``Stateful``."""
        for method, saved in state["counters"].items():
            self._counters[method].restore(*saved)
        if "own" not in state:
            return
        self._scheduler.load_state_dict({**self._scheduler.state_dict(), **state["own"]})
        for group, rate in zip(
            self._scheduler.optimizer.param_groups, state["rates"], strict=False
        ):
            if isinstance(group["lr"], Tensor):
                group["lr"].fill_(rate)
            else:
                group["lr"] = rate


def _position_arguments(kind: type) -> dict[str, str]:
    """Return the step methods that require a position, with the name of that argument."""
    found = {}
    for method, function in inspect.getmembers(kind, inspect.isfunction):
        arguments = [*inspect.signature(function).parameters.values()][1:2]
        is_required = arguments and arguments[0].default is inspect.Parameter.empty
        if method.startswith("step") and is_required and arguments[0].name in _POSITIONS:
            found[method] = arguments[0].name
    return found


def _is_packable(value: object) -> bool:
    """The rest of a scheduler's state is functions and other settings."""
    try:
        pack(value)
    except TypeError, RecursionError:
        return False
    return True
