"""Test, in the first training batch, that a prior does what it is meant to.

The shift must reach the model's output unchanged, and the loss must treat that output as logits.
Both tests read gradients, so they depend neither on the layers nor on the loss function that a
script uses.

Shape suffixes: P positions (samples, tokens or pixels), C outputs of the layer, N values.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from torchbft.primitives.configuration import accept_hint, is_accepted
from torchbft.primitives.errors import MisuseError
from torchbft.pytorch.classes.loss_kinds import (
    MIN_VALUES,
    by_position,
    has_softmax,
    is_regression,
    softmax_scale,
)
from torchbft.pytorch.judging import is_judging
from torchbft.tensors.dtensors import is_dtensor

PRIOR = "prior"
"""The name under which a user accepts a prior that fails these tests."""

TOLERANCE = 0.1
"""The relative error with which the shift may arrive. That allows for 16-bit values."""
MAX_SCALE = 1.5
"""Label smoothing of up to a third can look like such a factor of the logits."""
MASKED = -1e3
"""A lower logit has been masked, and cannot move."""
MAX_VALUES = 1 << 16

_WRAP = (
    "end the model with a module that returns the logits as the loss takes them, set out_features"
    " on that, and pass it to ClassPrior"
)


class PriorChecks:
    """Sees the shifted logits, and the model's output if the prior was given the model.

    Args:
        is_exclusive: The outputs compete in a softmax.
        has_channels: The outputs are the second dimension, and not the last.
    """

    def __init__(self, *, is_exclusive: bool, has_channels: bool) -> None:
        self._is_exclusive = is_exclusive
        self._has_channels = has_channels
        self.has_run = False
        """A pass that records gradients has called the layer."""
        self._is_in_run = False
        """Until then, a pass in evaluation mode may be for a saliency map, and have no loss."""
        self._pairs_N2 = torch.empty(0, 2)
        """Logits and their gradients that have not yet shown the kind of loss."""
        self._needs_output = True
        self._needs_loss = True
        self._is_probing = False
        """The backward pass in progress is not that of the loss."""
        self._logits: list[Tensor] | None = None
        """Those of the model's forward pass in progress."""

    def __deepcopy__(self, memo: object) -> PriorChecks:
        """Copies of the model share the prior, and so its tests."""
        return self

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_logits": None, "_pairs_N2": torch.empty(0, 2)}

    def end_round(self) -> None:
        """Raise MisuseError if a round's training has gone around the prior."""
        self._is_in_run = True
        if not (self.has_run or is_accepted(PRIOR)):
            raise _unfit(
                "a whole round has trained without calling the layer that has the prior",
                "pass the layer that gives the logits. Turn off a fused loss, which skips it",
            )

    def before_model(self, model: nn.Module, inputs: object) -> None:
        """Begin to collect logits."""
        if not torch.compiler.is_compiling():
            self._logits = [] if self._needs_output else None

    def see_logits(self, layer: nn.Module, logits: Tensor) -> None:
        """Take the layer's shifted output, in a pass that records gradients."""
        if not (self._needs_loss or self._logits is not None):
            return
        is_training = (layer.training or self._is_in_run) and not is_judging()
        if not is_training or torch._C._is_tracing() or is_accepted(PRIOR):
            return
        # Opacus and FSDP2 hook the backward pass, and must not see one that is not training's.
        is_watched = layer._backward_hooks or any(map(is_dtensor, layer.parameters()))
        if self._logits is not None and not is_watched:
            self._logits.append(logits)
        if self._needs_loss:
            values = logits.detach().clone()  # a later layer may work in place
            logits.register_hook(lambda gradient: self._check_loss(values, gradient))  # type: ignore[no-untyped-call]

    def after_model(self, model: nn.Module, inputs: object, output: object) -> None:
        """Raise MisuseError if the output depends on the shift, but does not move by it."""
        if torch.compiler.is_compiling():
            return
        logits, self._logits = self._logits, None
        if not logits:
            return
        self._needs_output = False
        tensors = (x for x in tree_leaves(output) if isinstance(x, Tensor) and x.requires_grad)
        self._is_probing = True
        try:
            errors = [error for tensor in tensors for error in self._errors(tensor, logits)]
        finally:
            self._is_probing = False
        if errors and min(errors) > TOLERANCE:
            self._needs_output = True
            raise _unfit(
                "the model changes the output of its last layer, as a scale or a ReLU does, and"
                " so would change the prior",
                _WRAP,
            )

    def _errors(self, output: Tensor, logits: list[Tensor]) -> Iterator[float]:
        """Yield the error of each reading of an output as logits or as probabilities."""
        outputs = logits[0].shape[1 if self._has_channels else -1]
        if not output.ndim:
            return
        if outputs == 1:
            output = output.reshape(-1, 1)
        for axis in (axis for axis in range(output.ndim) if output.shape[axis] == outputs):
            output_PC = output.movedim(axis, -1).reshape(-1, outputs).float()
            readings = [output_PC]
            if 0 <= output_PC.min() <= output_PC.max() <= 1:
                shares_PC = output_PC.clamp(1e-6, 1 - 1e-6)
                readings.append(shares_PC.log() if self._is_exclusive else shares_PC.logit())
            for reading_PC in readings:
                if (error := self._error(reading_PC, output_PC, logits)) is not None:
                    yield error

    def _error(self, reading_PC: Tensor, output_PC: Tensor, logits: list[Tensor]) -> float | None:
        """Compare how a weighted sum of the reading moves with the shift, and how it should."""
        outputs = reading_PC.shape[1]
        is_free_PC = output_PC > MASKED
        if reading_PC is not output_PC:
            is_free_PC = (output_PC > 1e-4) & (output_PC < 1 - 1e-2)  # not saturated
        elif outputs > 1:
            is_free_PC &= output_PC.any(1, keepdim=True)  # not padding
        weights_PC = torch.linspace(1, 2, outputs, device=output_PC.device) * is_free_PC
        if self._is_exclusive:  # a softmax ignores what all classes have in common
            means_P1 = weights_PC.sum(1, keepdim=True) / is_free_PC.sum(1, keepdim=True).clamp(1)
            weights_PC = (weights_PC - means_P1) * is_free_PC
        gradients = torch.autograd.grad(
            reading_PC, logits, weights_PC, retain_graph=True, allow_unused=True
        )
        moved = [self._by_position(each).sum(0) for each in gradients if each is not None]
        expected_C = weights_PC.sum(0)
        if not moved or not expected_C.any():
            return None
        error = (torch.stack(moved).sum(0) - expected_C).norm() / expected_C.norm()
        return float(error) if error.isfinite() else None

    def _by_position(self, values: Tensor) -> Tensor:
        return by_position(values, has_channels=self._has_channels)

    def _check_loss(self, logits: Tensor, gradient: Tensor) -> None:
        if not self._needs_loss or self._is_probing or not gradient.isfinite().all():
            return
        logits_PC, gradient_PC = self._by_position(logits), self._by_position(gradient)
        check = self._check_softmax if self._is_exclusive else self._check_sigmoids
        self._needs_loss = not check(logits_PC, gradient_PC)

    def _check_softmax(self, logits_PC: Tensor, gradient_PC: Tensor) -> bool:
        """Return whether the batch has shown enough. Raises MisuseError."""
        if gradient_PC.min() == gradient_PC.max():  # no label has had an effect
            return False
        if not has_softmax(gradient_PC):
            raise _unfit(
                "the labels are class indices, but the loss applies no softmax to the logits",
                "for a binary cross-entropy, pass a target for each output. For a regression,"
                " remove the prior",
            )
        is_used_P = gradient_PC.any(1)
        rows = max(MAX_VALUES // logits_PC.shape[1], 1)
        scale = softmax_scale(logits_PC[is_used_P][:rows], gradient_PC[is_used_P][:rows])
        if scale is not None and not 1 / MAX_SCALE < scale < MAX_SCALE:
            raise _unfit(f"the logits, and so the prior, reach the loss times {scale:.2g}", _WRAP)
        return True

    def _check_sigmoids(self, logits_PC: Tensor, gradient_PC: Tensor) -> bool:
        """As above. A batch may have a single sample, so earlier ones count too."""
        pairs_N2 = torch.stack([logits_PC, gradient_PC], -1)[gradient_PC != 0][:MAX_VALUES]
        self._pairs_N2 = torch.cat([self._pairs_N2[:MIN_VALUES], pairs_N2.cpu().double()])
        answer = is_regression(*self._pairs_N2.T)
        if answer:
            raise _unfit(
                "the loss is a squared or absolute error of the output, but a prior adds log odds",
                "use binary_cross_entropy_with_logits, or remove the prior",
            )
        if answer is not None:
            self._pairs_N2 = torch.empty(0, 2)
        return answer is not None


def _unfit(what: str, remedy: str) -> MisuseError:
    hint = f"{remedy}. If the prior is right as it is, {accept_hint(PRIOR)}"
    return MisuseError(what, where="ClassPrior", hint=hint, code="prior-unfit")
