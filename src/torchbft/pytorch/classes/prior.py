"""A site's own class prior, added to the logits of its model.

This is logit adjustment (Menon et al. 2021, "Long-tail learning via logit adjustment"), with a
prior for each site as in Zhang et al. 2022, "Federated learning with label distribution skew via
logits calibration". The weights then need not learn how common each class is at this site, which
is most of what makes the updates of sites with skewed labels disagree.

Shape suffixes: C outputs of the model, S samples, M modes (evaluation and training).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves
from torch.utils.data import Dataset, Subset

from torchbft.primitives.errors import MisuseError
from torchbft.pytorch.classes.counts import count_classes

_Sample = TypeVar("_Sample")


class ClassPrior:
    """Add the log of this site's class shares to a model's logits, in training and in prediction.

    It hooks the model's output layer, so it also applies to judging and to a loss that the model
    computes itself. It adds no parameter or buffer: the counts stay in this process, and the agreed
    model is that of equally common classes. Every site should use it, or none.

    In training mode, a class that the site lacks is ruled out, so the site teaches nothing about
    it. In evaluation mode, it counts as seen once.

    The output layer is the last one with ``out_features`` or ``out_channels``. With one output, or
    with a target for each, the outputs are taken to have sigmoids. Otherwise they have a softmax.

    Args:
        model: The model, or its output layer if that is not the last. A prior that the layer
            already has is replaced.
        labels: Each training sample's target: a class index, a mask or a sequence of those, or a
            value from 0 to 1 for each output. It is read once. NaN and negative values are skipped.
        ignore_index: Another value to skip, such as 255 in a mask.

    Attributes:
        layer: The output layer.
        shift: What is added to each of its outputs in evaluation mode.

    Raises:
        MisuseError: The model has no output layer, or a label is no class of it. The model's
            forward pass raises it if its outputs cannot be that layer's.

    Example:
        >>> model = nn.Linear(4, 3)
        >>> prior = ClassPrior(model, [0, 0, 0, 0, 0, 1, 1])
        >>> prior.shift.softmax(0)
        tensor([0.6000, 0.3000, 0.1000])
    """

    def __init__(
        self, model: nn.Module, labels: Iterable[Any], *, ignore_index: int | None = None
    ) -> None:
        self.layer = _output_layer(model)
        outputs, self._has_channels = _width(self.layer)
        class_axis = 0 if self._has_channels else -1
        self._counts = count_classes(labels, outputs, class_axis, ignore_index)
        self.shift = self._counts.log_prior()
        self._shifts_MC = torch.stack([self.shift, self._counts.training_shift()])
        self._is_enabled = True
        for earlier in priors_of(self.layer):
            earlier.remove()
        self._hooks = [self.layer.register_forward_hook(self)]
        if model is not self.layer and outputs > 1:
            self._hooks.append(model.register_forward_hook(self._check_output))

    def __call__(self, layer: nn.Module, inputs: object, logits: Tensor) -> Tensor:
        """Return the shifted logits. This is the layer's forward hook."""
        if not self._is_enabled:
            return logits
        if self._shifts_MC.device != logits.device:
            self._shifts_MC = self._shifts_MC.to(logits.device)
        shift_C = self._shifts_MC[int(layer.training)].to(logits.dtype)
        if self._has_channels:
            return logits + shift_C.view(-1, *[1] * (logits.ndim - 2))
        return logits + shift_C

    def _check_output(self, model: nn.Module, inputs: object, output: object) -> None:
        """A prior on a hidden layer would silently ruin training."""
        if torch.compiler.is_compiling():
            return
        tensors = (each for each in tree_leaves(output) if isinstance(each, Tensor))
        shapes = [tuple(each.shape) for each in tensors if each.requires_grad and each.ndim > 1]
        if shapes and not any(len(self.shift) in shape[1:] for shape in shapes):
            raise MisuseError(
                f"the model returns the shape {shapes[0]}, but the prior is on its last layer,"
                f" which has {len(self.shift)} outputs",
                where="ClassPrior",
                hint="pass the layer that returns the logits, as in ClassPrior(model.head, labels)",
                code="no-output-layer",
            )

    def balance(self, dataset: Dataset[_Sample]) -> Subset[_Sample]:
        """Return the dataset with the samples of rare classes repeated. Train and judge on that.

        A class that is k times rarer than the commonest is repeated √k times. In training mode, the
        prior is from then on that of the repeated samples. In evaluation mode it stays the site's.

        Args:
            dataset: The samples of ``labels``, in the same order.

        Raises:
            MisuseError: It has another length.

        Example:
            >>> labels = [0, 0, 0, 0, 1]
            >>> list(ClassPrior(nn.Linear(4, 2), labels).balance(labels))
            [0, 0, 0, 0, 1, 1]
        """
        size = len(dataset) if hasattr(dataset, "__len__") else "no length"
        if size != self._counts.samples:
            raise MisuseError(
                f"the prior has the labels of {self._counts.samples} samples, but the dataset has"
                f" {size}",
                where="ClassPrior.balance",
                hint="pass the dataset that the labels are from",
                code="invalid-labels",
            )
        repeats_S = self._counts.repeats()
        self._shifts_MC = torch.stack([self.shift, self._counts.training_shift(repeats_S)])
        return Subset(dataset, torch.repeat_interleave(repeats_S).tolist())

    @contextmanager
    def disabled(self) -> Iterator[None]:
        """Predict with no prior within this context, as the agreed model does."""
        was_enabled = self._is_enabled
        self._is_enabled = False
        try:
            yield
        finally:
            self._is_enabled = was_enabled

    @contextmanager
    def folded(self) -> Iterator[None]:
        """Put the prior into the output layer's bias within this context, to save both together.

        Such a model is not the signed one, and reveals this site's class shares.

        Raises:
            MisuseError: The layer has no bias.

        Example:
            >>> model = nn.Linear(4, 2)
            >>> with ClassPrior(model, [0, 1, 1]).folded():
            ...     torch.save(model.state_dict(), "own.pt")  # doctest: +SKIP
        """
        bias_C = getattr(_innermost_output(self.layer), "bias", None)
        if not isinstance(bias_C, Tensor) or bias_C.shape != self.shift.shape:
            raise MisuseError(
                f"the output layer, a {type(self.layer).__name__}, has no bias to hold the prior",
                where="ClassPrior.folded",
                hint="save prior.shift beside the model, and add it to the logits",
                code="no-output-bias",
            )
        # A state_dict that is taken here keeps these values, since it shares only their storage.
        agreed_C = bias_C.data
        bias_C.data = agreed_C + self.shift.to(agreed_C)
        try:
            with self.disabled():
                yield
        finally:
            bias_C.data = agreed_C

    def remove(self) -> None:
        """Take the prior off the model."""
        for hook in self._hooks:
            hook.remove()


def priors_of(model: nn.Module) -> list[ClassPrior]:
    """Return the priors on a model's layers."""
    hooks = (hook for module in model.modules() for hook in module._forward_hooks.values())
    return [hook for hook in hooks if isinstance(hook, ClassPrior)]


def _width(layer: nn.Module) -> tuple[int, bool]:
    """Return the number of a layer's outputs, or 0, and whether they are channels."""
    for name in ("out_features", "out_channels"):
        if isinstance(width := getattr(layer, name, None), int):
            return width, name == "out_channels"
    return 0, False


def _outermost_layers(module: nn.Module) -> Iterator[nn.Module]:
    """A wrapper, such as LoRA's, has the width of the layer within, and gives the real output."""
    if _width(module)[0]:
        yield module
    else:
        for child in module.children():
            yield from _outermost_layers(child)


def _output_layer(model: nn.Module) -> nn.Module:
    if not (layers := [*_outermost_layers(model)]):
        raise MisuseError(
            f"the model, a {type(model).__name__}, has no layer with out_features or out_channels",
            where="ClassPrior",
            hint="set out_features on the module that returns the logits, and pass that module",
            code="no-output-layer",
        )
    return layers[-1]


def _innermost_output(layer: nn.Module) -> nn.Module:
    """Return the layer itself, or for a block without a bias, the last layer within."""
    inner = [each for child in layer.children() for each in _outermost_layers(child)]
    return layer if hasattr(layer, "bias") or not inner else _innermost_output(inner[-1])
