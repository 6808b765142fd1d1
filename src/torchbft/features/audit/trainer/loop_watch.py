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

from torchbft.features.audit.trainer.loop_replica import ModelFlags
from torchbft.features.audit.trainer.schedule import Options, Schedule
from torchbft.pytorch.loading.prefetch import tensors_in
from torchbft.pytorch.round.model_sync import checksum
from torchbft.pytorch.round.optimizers.optimizer_state import around_gradients, hookables
from torchbft.pytorch.round.step_hooks import Stage, StepHooks


class FunctionCall(NamedTuple):
    """One call of the step function.

    Attributes:
        are_tensors_given: For its tensors, whether they were the batch's own and unchanged.
        has_default_arguments: Its other arguments were the defaults.
        has_scheduled_options: The optimizers had the schedule's options.
    """

    are_tensors_given: frozenset[bool]
    has_default_arguments: bool
    has_scheduled_options: bool


class OptimizerCall(NamedTuple):
    """One optimizer step: whether the options and the modules' train modes were as expected."""

    has_scheduled_options: bool
    has_first_modes: bool


class Signature(NamedTuple):
    """What a loop did in one step.

    Attributes:
        function_calls: The calls of the step function.
        optimizer_calls: The optimizer steps.
        writes: The numbers of in-place changes that gradients, parameters and buffers had.
        is_moved: The weights changed after the optimizers' step. Checked in a round's last step.
    """

    function_calls: tuple[FunctionCall, ...]
    optimizer_calls: tuple[OptimizerCall, ...]
    writes: tuple[frozenset[int], ...]
    is_moved: bool

    def has_first_modes(self) -> bool:
        """Return whether the modules had the train modes of the member's first step."""
        return all(call.has_first_modes for call in self.optimizer_calls)

    def has_scheduled_options(self) -> bool:
        """Return whether the step began with the schedule's options. It may set others itself."""
        calls = self.function_calls or self.optimizer_calls
        return all(call.has_scheduled_options for call in calls)


class LoopWatch:
    """Observes one member's steps. Call ``begin``, ``expect`` for each batch, and ``end``.

    Args:
        optimizers: The member's optimizers.
        hooks: Its round's step hooks.
        flags: The model's flags, whose train modes are noted again in the first step.
        schedule: Reads the optimizers' options.
        function: The step function, if the script calls it.
    """

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        hooks: StepHooks,
        flags: ModelFlags,
        schedule: Schedule,
        function: Callable[..., Any] | None,
    ) -> None:
        self._flags = flags
        self._schedule = schedule
        self._code = _code_of(function)
        self._defaults = _defaults_of(function) if function else {}
        self._is_first = True
        self._was_entered = False
        self._armed: Callable[[FrameType, str, object], None] | None = None
        self.begin([], is_last=False)
        for optimizer in optimizers:
            for target in hookables(optimizer):
                hooks.before_step(Stage.LOOP_WATCH, target, around_gradients(self._before_step))
                hooks.after_step(Stage.LOOP_WATCH, target, self._after_step)

    def begin(self, options: Options, *, is_last: bool) -> None:
        """Begin a step that should have these options."""
        self._options = options
        self._is_last = is_last
        self._function_calls: list[FunctionCall] = []
        self._optimizer_calls: list[OptimizerCall] = []
        self._gradient_writes: set[int] = set()
        self._checksums: list[int] = []
        """Those of the weights after the optimizers' step, in a round's last step."""
        self._weights = [parameter for parameter, is_trained in self._flags.trained if is_trained]
        self._buffers: list[Tensor] = []
        for module, _ in self._flags.modes:
            for buffer in module._buffers.values():
                if buffer is not None:
                    self._buffers.append(buffer)
        self._weight_versions = [*map(_version, self._weights)]
        self._buffer_versions = [*map(_version, self._buffers)]

    def expect(self, batch: object, on_entry: Callable[[], None]) -> None:
        """Call ``on_entry`` when the script next calls its step function.

        Python's profile hook reports that call, and is removed at once. Under a profiler, nothing
        is reported.
        """
        self.disarm()
        code = self._code
        if code is None or sys.getprofile() is not None:
            return
        # This keeps the tensors alive, so that no other gets their id.
        given = {id(tensor): tensor for tensor in tensors_in(batch)}
        versions = {key: _version(tensor) for key, tensor in given.items()}

        def is_given(tensor: Tensor) -> bool:
            return id(tensor) in given and versions[id(tensor)] == _version(tensor)

        def on_event(frame: FrameType, event: str, _: object) -> None:
            if event == "call" and frame.f_code is code:
                self.disarm()
                self._note_call(dict(frame.f_locals), is_given)
                on_entry()

        self._armed = on_event
        sys.setprofile(on_event)

    def _note_call(self, arguments: dict[str, Any], is_given: Callable[[Tensor], bool]) -> None:
        tensors = tensors_in([*arguments.values()])
        are_tensors_given = frozenset(map(is_given, tensors))
        has_defaults = all(
            arguments.get(name, default) is default for name, default in self._defaults.items()
        )
        call = FunctionCall(are_tensors_given, has_defaults, self._has_scheduled_options())
        self._function_calls.append(call)
        self._was_entered = True

    def _has_scheduled_options(self) -> bool:
        return self._schedule.current() == self._options

    def disarm(self) -> None:
        """Stop waiting for the step function."""
        if self._armed is not None and sys.getprofile() is self._armed:
            sys.setprofile(None)
        self._armed = None

    def end(self) -> Signature:
        """Return the signature of the step since ``begin``."""
        self.disarm()
        if self._optimizer_calls and not self._was_entered:
            self._code = None  # the loop has its own copy of that code
        is_moved = False
        if self._checksums:
            is_moved = self._checksums != [*map(checksum, self._weights)]
        writes = (
            frozenset(self._gradient_writes),
            _write_counts(self._weights, self._weight_versions),
            _write_counts(self._buffers, self._buffer_versions),
        )
        return Signature(
            tuple(self._function_calls), tuple(self._optimizer_calls), writes, is_moved
        )

    def _before_step(self, _: Optimizer) -> None:
        if self._is_first:
            self._flags.note_modes()
            self._is_first = False
        call = OptimizerCall(self._has_scheduled_options(), self._flags.are_modes_alike())
        self._optimizer_calls.append(call)
        for weight in self._weights:
            gradient = weight.grad
            # A view, such as one of DDP's buckets, counts its writes over all steps.
            if gradient is not None and gradient._base is None:
                self._gradient_writes.add(gradient._version)

    def _after_step(self, *_: object) -> None:
        if self._is_last:
            self._checksums = [*map(checksum, self._weights)]


def _version(tensor: Tensor) -> int:
    return 0 if tensor.is_inference() else tensor._version


def _write_counts(tensors: Sequence[Tensor], versions: Sequence[int]) -> frozenset[int]:
    """Return the numbers of in-place changes that tensors have had since these versions."""
    return frozenset(_version(tensor) - old for tensor, old in zip(tensors, versions, strict=True))


def _defaults_of(function: Callable[..., Any]) -> dict[str, Any]:
    parameters = inspect.signature(function).parameters.values()
    return {
        parameter.name: parameter.default
        for parameter in parameters
        if parameter.default is not parameter.empty
    }


def _code_of(function: Any) -> CodeType | None:
    while isinstance(function, functools.partial):
        function = function.func
    if function is not None and not inspect.isroutine(function):
        function = type(function).__call__
    return getattr(function, "__code__", None)
