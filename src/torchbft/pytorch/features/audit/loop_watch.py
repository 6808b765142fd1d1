"""Notice when a training loop does something new in a step, at almost no cost.

A step's *signature* holds what can be observed without computing: how often the step function and
the optimizers ran, how often tensors were changed in place, and whether the batch, the options and
the modes were the expected ones. A member replays its own round once for each new signature.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable, Sequence
from types import CodeType, FrameType
from typing import Any, NamedTuple

from torch import Tensor
from torch.optim import Optimizer

from torchbft.pytorch.features.audit.loop_replica import ModelFlags
from torchbft.pytorch.features.audit.schedule import Options, Schedule
from torchbft.pytorch.loading.prefetch import tensors_in
from torchbft.pytorch.round.model_sync import checksum
from torchbft.pytorch.round.optimizers.optimizer_state import around_gradients, hookables


class Signature(NamedTuple):
    """What a loop did in one step.

    Attributes:
        entries: For each call of the step function: whether its tensors were the batch's own and
            unchanged, its other arguments the defaults, and the options the schedule's.
        steps: For each optimizer step: whether its options and the train modes were as expected.
        writes: The numbers of in-place changes that gradients, parameters and buffers had.
        is_moved: The weights changed after the optimizers' step. Checked in a round's last step.
    """

    entries: tuple[tuple[frozenset[bool], bool, bool], ...]
    steps: tuple[tuple[bool, bool], ...]
    writes: tuple[frozenset[int], ...]
    is_moved: bool


class LoopWatch:
    """Observes one member's steps. Call ``begin``, ``expect`` for each batch, and ``end``.

    Args:
        optimizers: The member's optimizers.
        flags: The model's flags, whose train modes are noted again in the first step.
        schedule: Reads the optimizers' options.
        function: The step function, if the script calls it.
    """

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        flags: ModelFlags,
        schedule: Schedule,
        function: Callable[..., Any] | None,
    ) -> None:
        self._flags, self._schedule, self._code = flags, schedule, _code_of(function)
        declared = inspect.signature(function).parameters.values() if function else ()
        self._defaults = {x.name: x.default for x in declared if x.default is not x.empty}
        self._is_first, self._was_entered = True, False
        self._armed: Callable[[FrameType, str, object], None] | None = None
        self.begin([], is_last=False)
        for optimizer in optimizers:
            for target in hookables(optimizer):
                target.register_step_pre_hook(around_gradients(self._before_step))
                target.register_step_post_hook(self._after_step)

    def begin(self, options: Options, *, is_last: bool) -> None:
        """Begin a step that should have these options."""
        self._options, self._is_last, self._sums = options, is_last, list[int]()
        self._entries: list[tuple[frozenset[bool], bool, bool]] = []
        self._steps: list[tuple[bool, bool]] = []
        self._gradient_writes: set[int] = set()
        trained = [each for each, is_trained in self._flags.trained if is_trained]
        buffers = [x for module, _ in self._flags.modes for x in module._buffers.values()]
        self._tensors: list[Sequence[Tensor]] = [trained, [x for x in buffers if x is not None]]
        self._versions = [[*map(_version, tensors)] for tensors in self._tensors]

    def expect(self, batch: object, on_entry: Callable[[], None]) -> None:
        """Call ``on_entry`` when the script next calls its step function.

        Python's profile hook reports that call, and is removed at once. Under a profiler, nothing
        is reported.
        """
        self.disarm()
        if self._code is None or sys.getprofile() is not None:
            return
        code, given = self._code, {id(x): (x, _version(x)) for x in tensors_in(batch)}

        def on_event(frame: FrameType, event: str, _: object) -> None:
            if event == "call" and frame.f_code is code:
                self.disarm()
                found = tensors_in([*frame.f_locals.values()])
                own = frozenset(id(x) in given and given[id(x)][1] == _version(x) for x in found)
                is_plain = all(frame.f_locals.get(k, x) is x for k, x in self._defaults.items())
                self._entries.append((own, is_plain, self._schedule.current() == self._options))
                self._was_entered = True
                on_entry()

        self._armed = on_event
        sys.setprofile(on_event)

    def disarm(self) -> None:
        """Stop waiting for the step function."""
        if self._armed is not None and sys.getprofile() is self._armed:
            sys.setprofile(None)
        self._armed = None

    def end(self) -> Signature:
        """Return the signature of the step since ``begin``."""
        self.disarm()
        if self._steps and not self._was_entered:  # the loop has its own copy of that code
            self._code = None
        writes = (
            frozenset(_version(x) - old for x, old in zip(tensors, versions, strict=True))
            for tensors, versions in zip(self._tensors, self._versions, strict=True)
        )
        is_moved = bool(self._sums) and self._sums != [*map(checksum, self._tensors[0])]
        all_writes = (frozenset(self._gradient_writes), *writes)
        return Signature(tuple(self._entries), tuple(self._steps), all_writes, is_moved)

    def _before_step(self, _: Optimizer) -> None:
        if self._is_first:
            self._flags.note_modes()
            self._is_first = False
        self._steps.append(
            (self._schedule.current() == self._options, self._flags.are_modes_alike())
        )
        # A view, such as one of DDP's buckets, counts its writes over all steps.
        gradients = (each.grad for each in self._tensors[0])
        self._gradient_writes |= {
            x._version for x in gradients if x is not None and x._base is None
        }

    def _after_step(self, *_: object) -> None:
        if self._is_last:
            self._sums = [*map(checksum, self._tensors[0])]


def _version(tensor: Tensor) -> int:
    return 0 if tensor.is_inference() else tensor._version


def _code_of(function: Any) -> CodeType | None:
    while isinstance(function, functools.partial):
        function = function.func
    is_object = function is not None and not inspect.isroutine(function)
    return getattr(type(function).__call__ if is_object else function, "__code__", None)
