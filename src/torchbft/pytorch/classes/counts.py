"""Count the classes in a site's labels.

Shape suffixes: S samples, C outputs of the model, K classes, E entries of a sparse S x K table.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from torchbft.primitives.errors import MisuseError

IGNORED_TOKEN = -100
"""The label that PyTorch's and transformers' losses skip."""

_REMEDY = (
    "pass each training sample's target as the loss gets it: a class index, a mask of those, or a"
    " value from 0 to 1 for each output"
)

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class ClassCounts:
    """How often each sample has each class.

    Attributes:
        samples: How many there are.
        outputs: The width of the model's output.
        is_exclusive: The outputs compete in a softmax, and are the classes. Otherwise each has a
            sigmoid: class c is a positive target of output c, and class C + c a negative one.
    """

    samples: int
    outputs: int
    is_exclusive: bool
    samples_E: Tensor
    classes_E: Tensor
    counts_E: Tensor

    def log_prior(self, repeats_S: Tensor | None = None) -> Tensor:
        """Return the shift of each logit, which is 0 if the classes are equally common.

        Every class gets one more count, so that one that the site lacks has a finite shift.
        """
        counts_E = self.counts_E if repeats_S is None else self.counts_E * repeats_S[self.samples_E]
        totals_K = self._per_class(counts_E) + 1
        if self.is_exclusive:
            return (totals_K / totals_K.mean()).log().float()
        positives_C, negatives_C = totals_K.chunk(2)
        return (positives_C / negatives_C).log().float()

    def lacking(self) -> Tensor | None:
        """Return -1 for each output that is never positive, and 1 for one never negative."""
        is_seen_K = (self._per_class(self.counts_E) > 0).to(torch.int8)
        if self.is_exclusive:
            lacking_C = is_seen_K - 1
        else:
            has_positives_C, has_negatives_C = is_seen_K.chunk(2)
            lacking_C = has_positives_C - has_negatives_C
        return lacking_C if lacking_C.any() else None

    def is_one_hot(self) -> bool:
        """Return whether every position has exactly one positive target, of several sigmoids."""
        if self.is_exclusive or self.outputs == 1:
            return False
        positives = self.counts_E[self.classes_E < self.outputs].sum()
        return bool(torch.isclose(positives * self.outputs, self.counts_E.sum()))

    def repeats(self) -> Tensor:
        """Return how often to draw each sample, by the square root of its rarest class's rarity.

        This is repeat factor sampling (Gupta, Dollár and Girshick 2019, "LVIS"). Equal shares would
        repeat a few samples so often that the model memorizes them.
        """
        holders_K = self._per_class(torch.ones_like(self.counts_E))
        factors_E = (holders_K.max() / holders_K[self.classes_E]).sqrt()
        factors_S = factors_E.new_ones(self.samples)
        factors_S.scatter_reduce_(0, self.samples_E, factors_E, "amax")
        # Rounding the running sum keeps the mean of equal factors, which are neighbours here.
        order_S = factors_S.argsort(stable=True)
        ends_S = factors_S[order_S].cumsum(0).round().long()
        repeats_S = torch.empty_like(ends_S)
        repeats_S[order_S] = ends_S.diff(prepend=ends_S.new_zeros(1))
        return repeats_S

    def _per_class(self, values_E: Tensor) -> Tensor:
        classes = self.outputs if self.is_exclusive else 2 * self.outputs
        return values_E.new_zeros(classes).index_add_(0, self.classes_E, values_E)


def count_classes(
    labels: Iterable[Any], outputs: int, class_axis: int, ignore_index: int | None
) -> ClassCounts:
    """Read the labels once.

    Args:
        labels: Each sample's target.
        outputs: The width of the model's output.
        class_axis: Where a target that has a value for each output has them: 0 or -1.
        ignore_index: Marks a missing label, as NaN and negative values do.

    Raises:
        MisuseError: There is no label, or one is no class of such a model.
    """
    entries = []
    samples = 0
    has_minus_one = False
    is_exclusive = None
    for block in _blocks(labels):
        if is_exclusive is None:
            is_exclusive = outputs > 1 and _has_indices(block, outputs, class_axis)
        is_known = block >= 0
        if ignore_index is not None:
            is_known &= block != ignore_index
        if is_exclusive:
            rows_E, classes_E, counts_E = _count_indices(block, is_known, outputs)
        else:
            rows_E, classes_E, counts_E = _count_targets(block, is_known, outputs, class_axis)
        entries.append((rows_E + samples, classes_E, counts_E))
        samples += len(block)
        has_minus_one |= bool((block == -1).any())
    if not any(len(rows_E) for rows_E, _, _ in entries):
        raise _invalid_labels(f"there is no label among {samples} samples")
    columns = map(torch.cat, zip(*entries, strict=True))
    counts = ClassCounts(samples, outputs, bool(is_exclusive), *columns)
    has_only_positives = outputs == 1 and not counts.classes_E.any()
    if has_minus_one and has_only_positives:
        raise _invalid_labels("the labels are -1 and 1", "use 0 and 1, and NaN for a missing label")
    if counts.is_one_hot():
        _log.warning(
            "ClassPrior takes each output to have a sigmoid, but the labels look one-hot. If the"
            " loss has a softmax, pass the class indices instead, as in labels.argmax(1)"
        )
    return counts


def _blocks(labels: Iterable[Any]) -> Iterator[Tensor]:
    """Yield the targets of consecutive samples. Masks may be large or differ in shape."""
    if hasattr(labels, "columns") and hasattr(labels, "to_numpy"):  # a DataFrame yields its keys
        labels = labels.to_numpy()
    if isinstance(labels, str | bytes | Mapping) or not isinstance(labels, Iterable):
        raise _invalid_labels(f"labels must have an entry for each sample, got {labels!r:.60}")
    if isinstance(labels, Tensor | np.ndarray) and labels.ndim in (1, 2):
        yield _as_numbers(labels)
        return
    scalars = []
    for label in labels:
        if isinstance(label, int | float | np.number):
            scalars.append(label)
            continue
        if scalars:
            yield _as_numbers(scalars)
            scalars = []
        yield _as_numbers(label)[None]
    if scalars:
        yield _as_numbers(scalars)


def _as_numbers(values: Any) -> Tensor:
    if isinstance(values, Tensor):
        return values.detach().cpu().double()
    try:
        array = np.asarray(values)
        if array.dtype.kind not in "US":  # NumPy would parse "3"
            return torch.from_numpy(array.astype(np.float64))
    except (TypeError, ValueError, RuntimeError):
        pass
    raise _invalid_labels(f"a label must be numeric, got {values!r:.60}")


def _has_each_output(block: Tensor, outputs: int, class_axis: int) -> bool:
    shape = block.shape[1:]
    return bool(shape) and shape[class_axis] == outputs


def _has_indices(block: Tensor, outputs: int, class_axis: int) -> bool:
    """Return whether the targets are class indices, of which there may be one per output."""
    if not _has_each_output(block, outputs, class_axis):
        return True
    return bool((block == IGNORED_TOKEN).any() or ((block > 1) & (block < outputs)).any())


def _count_indices(block: Tensor, is_known: Tensor, outputs: int) -> tuple[Tensor, Tensor, Tensor]:
    known = block[is_known]
    if len(wrong := known[(known >= outputs) | (known != known.round())]):
        raise _invalid_labels(
            f"the label {float(wrong[0]):g} is no class of a model with {outputs} outputs",
            f"{_REMEDY}. If it marks unlabelled data, pass it as ignore_index",
        )
    rows = is_known.nonzero()[:, 0]
    cells_E, counts_E = torch.unique(rows * outputs + known.long(), return_counts=True)
    return cells_E // outputs, cells_E % outputs, counts_E.double()


def _count_targets(
    block: Tensor, is_known: Tensor, outputs: int, class_axis: int
) -> tuple[Tensor, Tensor, Tensor]:
    if outputs > 1 and not _has_each_output(block, outputs, class_axis):
        raise _invalid_labels(f"a target of shape {tuple(block.shape[1:])} lacks {outputs} values")
    if len(wrong := block[is_known & (block > 1)]):
        raise _invalid_labels(f"the target {float(wrong[0]):g} of a sigmoid is not between 0 and 1")

    def per_output(values: Tensor) -> Tensor:
        values = torch.where(is_known, values, 0.0)
        if outputs > 1 and class_axis == 0:
            values = values.movedim(1, -1)
        return values.reshape(len(block), -1, outputs).sum(1)

    counts_SK = torch.cat([per_output(block), per_output(1 - block)], dim=1)
    rows_E, classes_E = counts_SK.nonzero(as_tuple=True)
    return rows_E, classes_E, counts_SK[rows_E, classes_E]


def _invalid_labels(what: str, hint: str = _REMEDY) -> MisuseError:
    return MisuseError(what, where="ClassPrior", hint=hint, code="invalid-labels")
