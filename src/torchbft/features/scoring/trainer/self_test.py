"""Find out how a member's loss has to be called, and whether it measures the model's weights."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from torchbft.features.scoring.trainer.batches import BatchSource, DrawnBatch
from torchbft.features.scoring.trainer.loss_call import CallSetup, LossCall
from torchbft.protocols.abstentions import CAUSES, AbstentionCause
from torchbft.pytorch.devices import compute_devices
from torchbft.pytorch.extensions.observed_loop import current_autocast
from torchbft.pytorch.extensions.training_state import changeable_parameters
from torchbft.pytorch.sharding.box import row_blocks
from torchbft.tensors.dtensors import local_values

TRIES = 8
"""A judge draws so many times before it concludes that no batch has a useful loss."""

CPU_TOLERANCE = 1e-5
DEVICE_TOLERANCE = 1e-2
"""An accelerator's kernels may add in any order, and round the result to bfloat16."""

SHAKE = 0.1
"""The relative size of the noise that shows whether the loss depends on a parameter."""
SHAKE_OF_ZEROS = 0.01
"""Its absolute size for a parameter that is still zero."""
SCALES = (1e-3, 4.0)
"""Factors of the weights, for a loss that the noise does not move: a hinge at 0, or bfloat16."""

_REMEDIES: dict[AbstentionCause, str] = {
    "no-data": "Pass score_with a function that returns a batch, or a map-style dataset and the"
    " collate_fn that its samples need",
    "raises": "Pass score_with a function that takes the model and a batch, and returns the mean"
    " loss as one number",
    "out-of-memory": "Pass score_with a dataset of its own and a smaller batch_size",
    "varies": "It changes a global variable, advances an iterator, or draws from a generator that"
    " it creates itself. Keep such state in the model, or leave it alone while"
    " torchbft.is_judging()",
    "no-signal": "Check the labels, and that the loss uses the model that was passed to join",
    "device": "Start it again, and make the loss raise for values that its kernels reject",
}


class Inability(NamedTuple):
    """Why a member cannot judge. Only its own script gets the ``detail``."""

    cause: AbstentionCause
    detail: str = ""

    def describe(self) -> str:
        """Return the cause and the remedy."""
        if self.cause not in _REMEDIES:
            return f"{CAUSES[self.cause]}; {self.detail}"
        detail = f" ({self.detail})" if self.detail else ""
        return f"{CAUSES[self.cause]}{detail}. {_REMEDIES[self.cause]}"

    @staticmethod
    def of(error: Exception, cause: AbstentionCause = "raises") -> Inability:
        """Return the one that an exception shows."""
        is_memory = isinstance(error, MemoryError) or "memory" in str(error)
        return Inability("out-of-memory" if is_memory else cause, f"{error!r:.200}")


def run_self_test(
    call: LossCall, sources: Sequence[BatchSource], *, allows_gradients: bool
) -> BatchSource | Inability:
    """Measure the model as it is. Return the source that works, and set ``call.setup``.

    If nothing works, return the first failure. Collective.
    """
    call.watched = changeable_parameters(call.model)
    call.watches_collectives = call.is_alone or call.ranks.size > 1
    failures = []
    for source in sources:
        call.is_eager = True
        failure = _test_source(call, source, allows_gradients=allows_gradients)
        if failure is not None and failure.cause == "out-of-memory":
            call.is_eager = False  # compiled attention, for one, needs far less
            failure = _test_source(call, source, allows_gradients=allows_gradients)
        if failure is None:
            (call.watches_collectives,) = call.ranks.any([call.has_collectives])
            return source
        failures.append(failure)
    return failures[0]


def precision_warning(call: LossCall) -> str:
    """After the self-test, return how the judge's precision may differ from training's."""
    loop = call.loop
    remedy = "put the autocast of your training step into the loss that score_with gets"
    if not loop.modes:
        if not loop.has_trained or call.precision:
            return ""
        return (
            "this member judges without autocast, and could not check that against training, whose"
            f" forward pass it did not see. If that has autocast, {remedy}"
        )
    if call.precision in (None, loop.autocast):
        return ""
    judged = _describe_autocast(call.precision or {})
    trained = _describe_autocast(loop.autocast)
    return f"this member judges {judged}, but trains {trained}; {remedy}"


def _describe_autocast(autocast: dict[str, torch.dtype]) -> str:
    names = sorted({str(dtype).removeprefix("torch.") for dtype in autocast.values()})
    return f"with autocast to {' and '.join(names)}" if names else "without autocast"


def shake_(parameters: Iterable[Tensor]) -> None:
    """Add noise to parameters. It keeps their signs, which some kernels assert."""
    for parameter in parameters:
        values = local_values(parameter).data
        is_zero = not values.any()
        for block in row_blocks(values):
            noise = torch.randn_like(block)
            if is_zero:
                block.add_(noise.abs_(), alpha=SHAKE_OF_ZEROS)
            else:
                block.addcmul_(block, noise, value=SHAKE)


def _test_source(
    call: LossCall, source: BatchSource, *, allows_gradients: bool
) -> Inability | None:
    failures = []
    try:
        for number in range(TRIES):
            if not (batches := source.draw(1, bytes([number]))):
                break
            failure = _test_batch(call, batches[0], allows_gradients=allows_gradients)
            if failure is None or failure.cause == "varies":
                return failure
            failures.append(failure)
    except Exception as error:  # noqa: BLE001  (the user's dataset may raise anything)
        return Inability.of(error, "no-data")
    return failures[0] if failures else Inability("no-data", "training has read none yet")


def _test_batch(call: LossCall, batch: DrawnBatch, *, allows_gradients: bool) -> Inability | None:
    faults = []
    for setup in _setups(call, allows_gradients=allows_gradients):
        call.setup = setup
        if math.isfinite(first := _first_loss(call, batch)):
            return _test_loss(call, batch, first)
        faults.append(call.fault)
        if not call.fault:  # the call is right, but the batch has no loss
            break
    return Inability("raises" if faults[0] else "no-signal", faults[0])


def _setups(call: LossCall, *, allows_gradients: bool) -> Iterator[CallSetup]:
    """Yield the least that a loop may do first."""
    accelerators = sorted(compute_devices(call.model) - {torch.device("cpu")}, key=str)
    for needs_gradients in (False, True) if allows_gradients else (False,):
        for device in (None, *accelerators[:1]):
            yield CallSetup({}, device, needs_gradients)


def _first_loss(call: LossCall, batch: DrawnBatch) -> float:
    """Measure, with training's autocast unless the loss turns one on itself."""
    loss = _loss_and_precision(call, batch)
    is_missing = not call.loop.autocast.keys() <= (call.precision or {}).keys()
    if call.ranks.any([is_missing])[0]:
        call.setup = replace(call.setup, autocast=call.loop.autocast)
        loss = _loss_and_precision(call, batch)
    return loss


def _loss_and_precision(call: LossCall, batch: DrawnBatch) -> float:
    """Measure, and set ``call.precision`` to the autocast on entering training's first module."""
    first = call.loop.first_module
    module = next((module for module in call.model.modules() if module is first), call.model)
    call.precision = None

    def note_precision(*_: object) -> None:
        if call.precision is None:
            call.precision = current_autocast(call.model)

    with ExitStack() as stack:
        if call.is_eager and not isinstance(module, torch.jit.ScriptModule):
            stack.enter_context(module.register_forward_pre_hook(note_precision))
        (loss,) = call.losses([batch])
    return loss


def _test_loss(call: LossCall, batch: DrawnBatch, first: float) -> Inability | None:
    """The loss must be the same with the same weights, and another with other weights."""
    (second,) = call.losses([batch])
    fault = call.fault
    trained = [parameter for parameter in call.watched if parameter.requires_grad]
    shaken = call.loss_after(partial(shake_, trained), batch)
    call.sensitivity = abs(shaken - first) if math.isfinite(shaken) else 0.0

    is_cpu = compute_devices(call.model) <= {torch.device("cpu")}
    tolerance = CPU_TOLERANCE if is_cpu else DEVICE_TOLERANCE
    # Near a loss of zero, the kernels' noise is small only in relation to the sensitivity.
    if not math.isclose(first, second, rel_tol=tolerance, abs_tol=tolerance * call.sensitivity):
        return Inability("varies", fault or f"{first:.6g}, then {second:.6g}")
    if shaken != first or not call.ranks.any([bool(trained)])[0]:
        return None
    if all(call.loss_after(partial(_scale_, trained, x), batch) == first for x in SCALES):
        return Inability("no-signal", "it does not change with the model's weights")
    return None


def _scale_(parameters: Iterable[Tensor], factor: float) -> None:
    for parameter in parameters:
        local_values(parameter).data.mul_(factor)
