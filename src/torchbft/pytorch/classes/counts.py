"""Count the classes in a site's labels.

Shape suffixes: S samples, C outputs of the model, K classes, E entries of a sparse S x K table,
P positions of one sample, such as its pixels.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from torchbft.primitives.errors import MisuseError

LACKING = 128.0
"""A shift of this size makes a probability exactly 0 or 1 in float32, and fits into float16."""

_REMEDY = (
    "pass each training sample's target as the loss gets it: a class index, a mask of those, or a"
    " value from 0 to 1 for each output"
)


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

    def log_prior(self) -> Tensor:
        """Return the shift of each logit for prediction. It is 0 for equally common classes.

        Every class gets one more count, so that one that the site lacks can still be predicted.
        """
        return self._log_odds(self._per_class(self.counts_E))

    def training_shift(self, repeats_S: Tensor | None = None) -> Tensor:
        """Return the shift for training on the samples, each repeated so often.

        A class that the site lacks gets no gradient at all. Adam would scale even a tiny one up to
        a full step, and undo what the other sites teach about that class.
        """
        counts_E = self.counts_E if repeats_S is None else self.counts_E * repeats_S[self.samples_E]
        totals_K = self._per_class(counts_E)
        shift_C = self._log_odds(totals_K)
        if self.is_exclusive:
            return shift_C.masked_fill(totals_K == 0, -LACKING)
        has_positives_C, has_negatives_C = (totals_K > 0).float().chunk(2)
        signs_C = has_positives_C - has_negatives_C
        return torch.where(signs_C == 0, shift_C, LACKING * signs_C)

    def _log_odds(self, totals_K: Tensor) -> Tensor:
        smoothed_K = totals_K + 1
        if self.is_exclusive:
            return (smoothed_K / smoothed_K.mean()).log().float()
        positives_C, negatives_C = smoothed_K.chunk(2)
        return (positives_C / negatives_C).log().float()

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
    is_exclusive = None
    for block in _blocks(labels):
        if is_exclusive is None:
            is_exclusive = outputs > 1 and not _has_each_output(block, outputs, class_axis)
        is_known = block >= 0
        if ignore_index is not None:
            is_known &= block != ignore_index
        if is_exclusive:
            rows_E, classes_E, counts_E = _count_indices(block, is_known, outputs)
        else:
            rows_E, classes_E, counts_E = _count_targets(block, is_known, outputs, class_axis)
        entries.append((rows_E + samples, classes_E, counts_E))
        samples += len(block)
    if not any(len(rows_E) for rows_E, _, _ in entries):
        raise _label_error(f"there is no label among {samples} samples")
    return ClassCounts(
        samples, outputs, bool(is_exclusive), *map(torch.cat, zip(*entries, strict=True))
    )


def _blocks(labels: Iterable[Any]) -> Iterator[Tensor]:
    """Yield the targets of consecutive samples. Masks may be large or differ in shape."""
    if isinstance(labels, str | bytes) or not isinstance(labels, Iterable):
        raise _label_error(f"labels must have an entry for each sample, got {labels!r:.60}")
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
    raise _label_error(f"a label must be numeric, got {values!r:.60}")


def _has_each_output(block: Tensor, outputs: int, class_axis: int) -> bool:
    shape = block.shape[1:]
    return bool(shape) and shape[class_axis] == outputs


def _count_indices(block: Tensor, is_known: Tensor, outputs: int) -> tuple[Tensor, Tensor, Tensor]:
    known = block[is_known]
    if len(wrong := known[(known >= outputs) | (known != known.round())]):
        raise _label_error(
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
        raise _label_error(f"a target of shape {tuple(block.shape[1:])} lacks {outputs} values")
    if len(wrong := block[is_known & (block > 1)]):
        raise _label_error(f"the target {float(wrong[0]):g} of a sigmoid is not between 0 and 1")

    def per_output(values: Tensor) -> Tensor:
        values = torch.where(is_known, values, 0.0)
        if outputs > 1 and class_axis == 0:
            values = values.movedim(1, -1)
        return values.reshape(len(block), -1, outputs).sum(1)

    counts_SK = torch.cat([per_output(block), per_output(1 - block)], dim=1)
    rows_E, classes_E = counts_SK.nonzero(as_tuple=True)
    return rows_E, classes_E, counts_SK[rows_E, classes_E]


def _label_error(what: str, hint: str = _REMEDY) -> MisuseError:
    return MisuseError(what, where="ClassPrior", hint=hint, code="invalid-labels")
