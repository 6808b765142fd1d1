"""A site's own class prior, added to the logits of its model.

This is logit adjustment (Menon et al. 2021, "Long-tail learning via logit adjustment"), with a
prior for each site as in Zhang et al. 2022, "Federated learning with label distribution skew via
logits calibration". The weights then need not learn how common each class is at this site, which
is most of what makes the updates of sites with skewed labels disagree.

Shape suffixes: C outputs of the model, S samples, M modes (evaluation and training).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, Subset

from torchbft.primitives.errors import MisuseError
from torchbft.pytorch.classes.checks import PriorChecks
from torchbft.pytorch.classes.counts import ClassCounts
from torchbft.pytorch.classes.hook import LogitShift, disabling, shifts_of
from torchbft.pytorch.classes.labels import Activation, LabelReader
from torchbft.pytorch.classes.output_layer import find_output_layer, width_of


class ClassPrior:
    """Add the log of this site's class shares to a model's logits, in training and in prediction.

    It hooks the model's output layer, so it also applies to judging and to a loss that the model
    computes itself. It adds no parameter or buffer: the counts stay on this machine, and the
    agreed model is that of equally common classes. Every site should use it, or none.

    A class that the site lacks counts as seen once. The site teaches nothing about it, unless the
    model would predict it.

    The output layer is the last one with ``out_features`` or ``out_channels``. With one output, or
    with a target for each, the outputs are taken to have sigmoids. Otherwise they have a softmax.
    The first training batch tests that the shift reaches the loss unchanged, and that the loss has
    that activation.

    Args:
        model: The model, or its output layer if that is not the last. A prior that the layer
            already has is replaced.
        labels: Each training sample's target: a class index, a mask or a sequence of those, or a
            value from 0 to 1 for each output, also as a sparse tensor or matrix. NaN and negative
            values are skipped. Only ``balance`` reads it again.
        ignore_index: Another value to skip, such as 255 in a mask.
        activation: ``"softmax"`` or ``"sigmoid"``, as the loss has it. One-hot and fractional
            targets need this.
        public: The labels need no protection. The counts have no noise, so a member that trains
            with differential privacy may have a prior only if this is set.

    Attributes:
        layer: The output layer.
        shift: What is added to each of its outputs in evaluation mode.

    Raises:
        MisuseError: The model has no output layer or several, or a label is no class of it. The
            first training batch raises it if the prior does not fit the model or the loss.

    Example:
        >>> model = nn.Linear(4, 3)
        >>> prior = ClassPrior(model, [0, 0, 0, 0, 0, 1, 1])
        >>> prior.shift.softmax(0)
        tensor([0.6000, 0.3000, 0.1000])
    """

    def __init__(
        self,
        model: nn.Module,
        labels: Iterable[Any],
        *,
        ignore_index: int | None = None,
        activation: Activation | None = None,
        public: bool = False,
    ) -> None:
        self.layer = find_output_layer(model)
        outputs, has_channels = width_of(self.layer)
        reader = LabelReader(outputs, 0 if has_channels else -1, ignore_index, activation)
        counts = ClassCounts(labels, reader, outputs, activation)
        checks = PriorChecks(outputs, is_exclusive=counts.is_exclusive, has_channels=has_channels)
        self._model = model
        self._counts = counts
        self.shift = counts.log_prior()
        shifts_MC = self.shift.repeat(2, 1)
        self._hook = LogitShift(
            shifts_MC,
            counts.lacking(),
            counts.scarce(),
            counts.is_exclusive,
            has_channels,
            checks,
            public,
        )
        for layer, key, replaced in shifts_of(self.layer):
            replaced.checks.has_run = True
            del layer._forward_hooks[key]
        self._hook.layers.add(self.layer)
        self._handles = [self.layer.register_forward_hook(self._hook)]
        if model is not self.layer:
            self._handles.append(model.register_forward_hook(checks.after_model))

    def balance[Sample](self, dataset: Dataset[Sample]) -> Subset[Sample]:
        """Return the dataset with the samples of rare classes repeated. Train and judge on that.

        A class that is k times rarer than the commonest is repeated √k times, or less often if the
        dataset would grow more than eightfold. In training mode, the prior is from then on that of
        the repeated samples. In evaluation mode it stays the site's.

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
        self._hook.shifts_MC[1] = self._counts.log_prior(repeats_S)
        return Subset(dataset, torch.repeat_interleave(repeats_S).tolist())

    def disabled(self) -> AbstractContextManager[None]:
        """Predict with no prior within this context, as the agreed model does."""
        return disabling(self._hook)

    @contextmanager
    def folded(self) -> Iterator[None]:
        """Put the prior into the output layer's bias within this context, to save both together.

        That includes the model's copies, such as the one that ``tune`` returns. Such a model is not
        the signed one, and reveals this site's class shares.

        Raises:
            MisuseError: The layer has no bias, or an adapter has left that frozen.

        Example:
            >>> model = nn.Linear(4, 2)
            >>> with ClassPrior(model, [0, 1, 1]).folded():
            ...     torch.save(model.state_dict(), "own.pt")  # doctest: +SKIP
        """
        hook = self._hook
        layers = (layer for layer in hook.layers if hook in layer._forward_hooks.values())
        by_bias = {
            id(getattr(layer, "bias", None)): layer for layer in layers
        }  # copies may share it
        is_partly_frozen = any(each.requires_grad for each in self._model.parameters())
        biases = [getattr(layer, "bias", None) for layer in by_bias.values()]
        if is_partly_frozen and all(isinstance(x, Tensor) and not x.requires_grad for x in biases):
            raise _no_bias("the output layer's bias is frozen, so an adapter's file would omit it")
        with ExitStack() as stack:
            stack.callback(setattr, hook, "is_folded", hook.is_folded)
            hook.is_folded = True
            for layer in by_bias.values():
                stack.enter_context(_adding_to_bias(layer, self.shift))
            stack.enter_context(self.disabled())
            yield

    def remove(self) -> None:
        """Take the prior off the model, and disable it in the model's copies."""
        self._hook.is_enabled = False
        for handle in self._handles:
            handle.remove()


def _no_bias(what: str) -> MisuseError:
    hint = "save prior.shift beside the model, and add it to the logits"
    return MisuseError(what, where="ClassPrior.folded", hint=hint, code="no-output-bias")


@contextmanager
def _adding_to_bias(layer: nn.Module, shift_C: Tensor) -> Iterator[None]:
    bias_C = getattr(layer, "bias", None)
    if not isinstance(bias_C, Tensor) or bias_C.shape != shift_C.shape:
        raise _no_bias(f"the output layer, a {type(layer).__name__}, has no bias to hold the prior")
    # A state_dict that is taken here keeps these values, since it shares only their storage.
    agreed_C = bias_C.data
    bias_C.data = agreed_C + shift_C.to(agreed_C)
    try:
        yield
    finally:
        bias_C.data = agreed_C
