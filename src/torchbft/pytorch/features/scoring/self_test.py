"""Find out how a member's loss has to be called, and whether it gives the same result twice."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import NamedTuple

import torch

from torchbft.protocols.abstentions import CAUSES, AbstentionCause
from torchbft.pytorch.devices import compute_devices
from torchbft.pytorch.features.scoring.batches import BatchSource, DrawnBatch
from torchbft.pytorch.features.scoring.loss_call import CallSetup, LossCall
from torchbft.pytorch.features.training_state import changeable_parameters

TRIES = 8
"""A judge draws so many times before it concludes that no batch has a finite loss."""

CPU_TOLERANCE = 1e-5
DEVICE_TOLERANCE = 1e-2
"""An accelerator's kernels may add in any order, and round the result to bfloat16."""

_REMEDIES: dict[AbstentionCause, str] = {
    "no-data": "Pass score_with a map-style dataset, and the collate_fn that its samples need",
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
        try:
            failure = _test_source(call, source, allows_gradients=allows_gradients)
        except Exception as error:  # noqa: BLE001  (the user's dataset may raise anything)
            failure = Inability.of(error, "no-data")
        if failure is None:
            (call.watches_collectives,) = call.ranks.any([call.has_collectives])
            return source
        failures.append(failure)
    return failures[0]


def _test_source(
    call: LossCall, source: BatchSource, *, allows_gradients: bool
) -> Inability | None:
    failure = Inability("no-data", "training has read none yet")
    for number in range(TRIES):
        batch = source.draw(1, bytes([number]))
        for setup in _setups(call, allows_gradients=allows_gradients) if batch else ():
            call.setup = setup
            if math.isfinite(first := _first_loss(call, batch)):
                return _difference(call, first, *call.losses(batch))
            if failure.cause == "no-data":
                failure = Inability("raises" if call.fault else "no-signal", call.fault)
            if not call.fault:  # the call is right, but the batch has no loss
                break
    return failure


def _setups(call: LossCall, *, allows_gradients: bool) -> Iterator[CallSetup]:
    """Yield the least that a loop may do first."""
    accelerators = sorted(compute_devices(call.model) - {torch.device("cpu")}, key=str)
    for needs_gradients in (False, True) if allows_gradients else (False,):
        for device in (None, *accelerators[:1]):
            yield CallSetup({}, device, needs_gradients)


def _first_loss(call: LossCall, batch: list[DrawnBatch]) -> float:
    """Measure, with training's autocast unless the loss turns that on itself."""
    loop = call.loop
    missing: set[str] = set()

    def note_precision(*_: object) -> None:
        missing.difference_update(kind for kind in loop.autocast if torch.is_autocast_enabled(kind))

    with ExitStack() as stack:
        if loop.autocast and loop.first_module is not None:
            missing.update(loop.autocast)
            is_inside = any(loop.first_module is module for module in call.model.modules())
            module = loop.first_module if is_inside else call.model
            stack.enter_context(module.register_forward_pre_hook(note_precision))
        (loss,) = call.losses(batch)
    if call.ranks.any([bool(missing)])[0]:
        call.setup = replace(call.setup, autocast=loop.autocast)
        (loss,) = call.losses(batch)
    return loss


def _difference(call: LossCall, first: float, second: float) -> Inability | None:
    is_cpu = compute_devices(call.model) <= {torch.device("cpu")}
    tolerance = CPU_TOLERANCE if is_cpu else DEVICE_TOLERANCE
    if math.isclose(first, second, rel_tol=tolerance):
        return None
    return Inability("varies", call.fault or f"{first:.6g}, then {second:.6g}")
