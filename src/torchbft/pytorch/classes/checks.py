"""Test, in the first training batch, that a prior does what it is meant to.

The loss must apply the prior's kind of activation, and the shift must reach that unchanged. So the
logits are followed into torch's functions, and autograd tells how a function's input moves with
them. A loss that uses none of those functions is judged by its gradient.

Shape suffixes: P positions (samples, tokens or pixels), C outputs of the layer, N values.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from torchbft.primitives.configuration import accept_hint, is_accepted
from torchbft.primitives.errors import MisuseError
from torchbft.pytorch.classes.following import follow, sources_of
from torchbft.pytorch.classes.loss_kinds import (
    ACTIVATIONS,
    MIN_VALUES,
    OTHER_LOSSES,
    by_position,
    has_softmax,
    is_regression,
)
from torchbft.pytorch.classes.output_layer import check_output
from torchbft.pytorch.judging import is_judging
from torchbft.tensors.dtensors import is_dtensor

PRIOR = "prior"
"""The name under which a user accepts a prior that fails these tests."""

TOLERANCE = 0.1
"""The relative error with which the shift may arrive. That allows for 16-bit values."""
MASKED = -1e3
"""A lower logit has been masked, and cannot move."""
MAX_VALUES = 1 << 16

_FINAL_LAYER = (
    "pass the final logits through an nn.Identity, set its out_features, and give that layer alone"
    " to ClassPrior"
)


class PriorChecks:
    """Sees the shifted logits, and the model's output if the prior was given the model.

    Args:
        outputs: The layer's width.
        is_exclusive: The outputs compete in a softmax.
        has_channels: The outputs are the second dimension, and not the last.

    Attributes:
        is_following: No loss has passed the tests yet.
        has_run: A pass that records gradients has called the layer.
    """

    def __init__(self, outputs: int, *, is_exclusive: bool, has_channels: bool) -> None:
        self.is_following = True
        self.has_run = False
        self._outputs = outputs
        self._activation = "softmax" if is_exclusive else "sigmoid"
        self._has_channels = has_channels
        self._is_in_run = False
        """Until then, a pass in evaluation mode may be for a saliency map, and have no loss."""
        self._needs_output = True
        self._is_probing = False
        """The backward pass in progress is not that of the loss."""
        self._findings: list[MisuseError | None] = []
        """One for each function of the loss that the backward pass has reached. None if it fits."""
        self._pairs_N2 = torch.empty(0, 2)
        """Logits and their gradients that have not yet shown the kind of loss."""

    def __deepcopy__(self, memo: object) -> PriorChecks:
        """Copies of the model share the prior, and so its tests."""
        return self

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_findings": [], "_pairs_N2": torch.empty(0, 2)}

    def end_round(self) -> None:
        """Raise MisuseError if a round's training has gone around the prior."""
        self._is_in_run = True
        if not (self.has_run or is_accepted(PRIOR)):
            raise _unfit(
                "a whole round has trained without calling the layer that has the prior",
                "make the prior for the layer that gives the logits, once the model is complete. A"
                " fused loss skips that layer",
            )

    def see_logits(self, layer: nn.Module, logits: Tensor) -> None:
        """Take the layer's shifted output, in a pass that records gradients."""
        if not self._is_tested(layer):
            return
        values = logits.detach().clone()  # a later layer may work in place
        logits.register_hook(partial(self._check_loss, values))  # type: ignore[no-untyped-call]
        # Opacus and FSDP2 hook the backward pass, and must not see one that is not training's.
        if not (layer._backward_hooks or any(map(is_dtensor, layer.parameters()))):
            follow(logits, self)

    def see_call(self, name: str, given: Tensor, result: Tensor) -> None:
        """Judge a function that the logits have reached. That counts if the loss depends on it."""
        if name == "ctc_loss":
            raise _unfit("the loss is CTC, whose labels are not those of its frames", "remove it")
        if name in ACTIVATIONS:
            self._needs_output = False
            finding = self._activation_error(ACTIVATIONS[name], given)
        elif name in OTHER_LOSSES:
            finding = self._kind_error(f"the loss is {name}")
        else:
            return
        result.register_hook(partial(self._note, finding))  # type: ignore[no-untyped-call]

    def after_model(self, model: nn.Module, inputs: object, output: object) -> None:
        """Raise MisuseError if a model without an activation does not return the shifted logits."""
        if torch.compiler.is_compiling() or not (self._needs_output and self._is_tested(model)):
            return
        check_output(self._outputs, output)
        errors = [error for each in tree_leaves(output) for error in self._shift_errors(each)]
        if min(errors, default=0) > TOLERANCE:
            raise _changed()
        self._needs_output = not errors

    def _is_tested(self, module: nn.Module) -> bool:
        if not self.is_following:
            return False
        is_training = (module.training or self._is_in_run) and not is_judging()
        is_traced = torch._C._is_tracing() or torch._C._are_functorch_transforms_active()
        is_off = self._is_probing or is_traced or is_accepted(PRIOR)
        return is_training and not is_off

    def _activation_error(self, activation: str, given: Tensor) -> MisuseError | None:
        if activation != self._activation:
            if self._outputs == 1:  # a softmax of the logit and 0 is its sigmoid
                return None
            return self._kind_error(f"the loss applies a {activation}")
        if min(self._shift_errors(given), default=0) > TOLERANCE:
            return _changed()
        if len(sources_of([given])) > 1 and self._outputs in given.shape:
            return _unfit("the model adds up heads that each have a prior", _FINAL_LAYER)
        return None

    def _kind_error(self, found: str) -> MisuseError:
        return _unfit(
            f"{found}, but these labels give a prior for a {self._activation}",
            "pass class indices for a cross-entropy, and a target for each output for a binary"
            " one. With any other loss, remove the prior",
        )

    def _shift_errors(self, tensor: Any) -> Iterator[float]:
        """For each axis that may hold the classes, yield how far it is from moving by the shift."""
        if not (edges := [*sources_of([tensor]).get(self, ())]):
            return
        with torch._C.DisableTorchFunctionSubclass():
            if self._outputs == 1 and tensor.shape[1:] != (2,):  # as in [0, logit]
                tensor = tensor.reshape(-1, 1)
            errors = []
            for axis in (i for i, size in enumerate(tensor.shape) if size == self._outputs):
                values_PC = tensor.movedim(axis, -1).reshape(-1, self._outputs).float()
                errors.append(self._shift_error(values_PC, edges))
        yield from (float(error) for error in errors if error.isfinite())

    def _shift_error(self, values_PC: Tensor, edges: list[Any]) -> Tensor:
        """Compare how a weighted sum of the values moves with the shift, and how it should."""
        is_free_PC = values_PC > MASKED
        if self._outputs > 1:
            is_free_PC &= values_PC.any(1, keepdim=True)  # not padding
        weights_PC = torch.linspace(1, 2, self._outputs, device=values_PC.device) * is_free_PC
        if self._activation == "softmax":  # it ignores what all classes have in common
            means_P1 = weights_PC.sum(1, keepdim=True) / is_free_PC.sum(1, keepdim=True).clamp(1)
            weights_PC = (weights_PC - means_P1) * is_free_PC
        self._is_probing = True
        try:
            gradients = torch.autograd.grad(
                values_PC, edges, weights_PC, retain_graph=True, allow_unused=True
            )
        finally:
            self._is_probing = False
        expected_C = weights_PC.sum(0)
        moved_C = sum(self._by_position(each).sum(0) for each in gradients if each is not None)
        error: Tensor = (moved_C - expected_C).norm() / expected_C.norm()
        return error

    def _by_position(self, values: Tensor) -> Tensor:
        return by_position(values, has_channels=self._has_channels)

    def _note(self, finding: MisuseError | None, gradient: Tensor) -> None:
        if not self._is_probing:
            self._findings.append(finding)

    def _check_loss(self, logits: Tensor, gradient: Tensor) -> None:
        """One function that fits is enough, since a loss may have other terms."""
        if self._is_probing or not self.is_following:
            return
        findings, self._findings = self._findings, []
        errors = [each for each in findings if each is not None]
        if errors and len(errors) == len(findings):
            raise errors[-1]
        if findings:
            self.is_following = False
        elif not torch.is_grad_enabled() and gradient.isfinite().all():  # not a gradient penalty
            self._check_gradient(self._by_position(logits), self._by_position(gradient))

    def _check_gradient(self, logits_PC: Tensor, gradient_PC: Tensor) -> None:
        if self._activation == "softmax":
            if not gradient_PC.min() < 0 < gradient_PC.max():  # no label has had an effect
                return
            fits = has_softmax(gradient_PC)
        else:  # a batch may have a single sample, so earlier ones count too
            pairs_N2 = torch.stack([logits_PC, gradient_PC], -1)[gradient_PC != 0][:MAX_VALUES]
            self._pairs_N2 = torch.cat([self._pairs_N2[:MIN_VALUES], pairs_N2.cpu().double()])
            if (answer := is_regression(*self._pairs_N2.T)) is None:
                return
            fits = not answer
        if not fits:
            raise self._kind_error(f"the loss has no {self._activation}")
        self._pairs_N2 = torch.empty(0, 2)
        self.is_following = False


def _changed() -> MisuseError:
    what = "the logits change after the layer that has the prior, as by a scale or a ReLU"
    return _unfit(f"{what}, and so would the prior", _FINAL_LAYER)


def _unfit(what: str, remedy: str) -> MisuseError:
    hint = f"{remedy}. If the prior is right as it is, {accept_hint(PRIOR)}"
    return MisuseError(what, where="ClassPrior", hint=hint, code="prior-unfit")
