"""Read a site's labels a block at a time, so that none of them is copied as a whole.

Shape suffixes: S samples of a block, E entries of a sparse table with a row for each of them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor

from torchbft.primitives.errors import MisuseError
from torchbft.tensors.exact import spans

Activation = Literal["softmax", "sigmoid"]

BLOCK_VALUES = 1 << 18

_REMEDY = (
    "pass each training sample's target as the loss gets it: a class index, a mask of those, or a"
    " value from 0 to 1 for each output"
)
_OR_INDICES = f'{_REMEDY}. For sequences of class indices, pass activation="softmax"'


class Entries(NamedTuple):
    """A sparse table of samples by outputs, in order of row. No cell appears twice."""

    rows_E: Tensor
    outputs_E: Tensor
    counts_E: Tensor

    @staticmethod
    def of(rows_E: Tensor, outputs_E: Tensor, counts_E: Tensor, outputs: int) -> Entries:
        """Add up the counts of each cell."""
        cells, places_E = torch.unique(rows_E * outputs + outputs_E, return_inverse=True)
        counts = torch.zeros(len(cells), dtype=torch.float64).index_add_(0, places_E, counts_E)
        return Entries(cells // outputs, cells % outputs, counts)


class LabelBlock(NamedTuple):
    """The labels of consecutive samples.

    Attributes:
        positions: How many targets each has for each output, such as the pixels of its mask.
        positives: The sum of the targets. A class index counts as a target of 1.
        others: What is missing from ``positions`` for a sigmoid's negative targets: the positive
            targets, and the unknown ones.
    """

    samples: int
    positions: int
    positives: Entries
    others: Entries | None = None


class LabelReader:
    """Reads labels, whose form the first block decides.

    Args:
        outputs: The width of the model's output.
        class_axis: Where a target that has a value for each output has them: 0 or -1.
        ignore_index: Marks a missing label, as NaN and negative values do.
        activation: What the loss applies to the outputs, if the script has named it.

    Attributes:
        has_indices: The labels are class indices, and not a value for each output.
        has_minus_one: Some label is -1.
        has_fractions: Some target lies between 0 and 1.
        adds_up_to_one: Each sample's targets do, at the positions that have any.
    """

    def __init__(
        self, outputs: int, class_axis: int, ignore_index: int | None, activation: Activation | None
    ) -> None:
        self._has_softmax = activation == "softmax"
        self._outputs = outputs
        self._class_axis = class_axis
        self._ignore_index = ignore_index
        self.has_indices: bool | None = None
        self.has_minus_one = False
        self.has_fractions = False
        self.adds_up_to_one = True

    def read(self, labels: Iterable[Any]) -> Iterator[LabelBlock]:
        """Yield the blocks. Raises MisuseError if a label is no class of such a model."""
        for block in _blocks(labels):
            if self.has_indices is None:
                self.has_indices = self._outputs > 1 and self._are_indices(block)
            yield self._read_indices(block) if self.has_indices else self._read_targets(block)

    def _has_each_output(self, block: Tensor) -> bool:
        shape = block.shape[1:]
        return bool(shape) and shape[self._class_axis] == self._outputs

    def _are_indices(self, block: Tensor) -> bool:
        """A sequence of class indices may be as long as there are classes."""
        if not self._has_each_output(block):
            return True
        values = block.values() if block.is_sparse else block
        is_known = self._is_known(values)
        if self._has_softmax:  # probabilities have no gaps, and add up to 1
            positions = block.numel() / self._outputs
            return not (is_known.all() and abs(values.sum() / positions - 1) < 0.01)
        return bool(((values > 1) & (values < self._outputs) & is_known).any())

    def _is_known(self, values: Tensor) -> Tensor:
        self.has_minus_one |= bool((values == -1).any())
        is_known = values >= 0
        return is_known if self._ignore_index is None else is_known & (values != self._ignore_index)

    def _read_indices(self, block: Tensor) -> LabelBlock:
        block = block.to_dense()
        is_known = self._is_known(block)
        known_E = block[is_known]
        if len(wrong := known_E[(known_E >= self._outputs) | (known_E != known_E.round())]):
            raise invalid_labels(
                f"the label {float(wrong[0]):g} is none of the model's {self._outputs} classes",
                f"{_REMEDY}. If it marks unlabelled data, pass it as ignore_index",
            )
        rows_E = is_known.nonzero()[:, 0]
        found = Entries.of(rows_E, known_E.long(), torch.ones_like(known_E), self._outputs)
        return LabelBlock(len(block), 0, found)

    def _read_targets(self, block: Tensor) -> LabelBlock:
        outputs = self._outputs
        if outputs > 1 and not self._has_each_output(block):
            raise invalid_labels(
                f"a target of shape {tuple(block.shape[1:])} lacks {outputs} values",
                _OR_INDICES,
            )
        if self._ignore_index == 0:
            raise invalid_labels("ignore_index is 0, which is every negative target")
        sparse = block if block.is_sparse else block.to_sparse()
        values_E = sparse.values()
        is_known_E = self._is_known(values_E)
        if len(wrong := values_E[is_known_E & (values_E > 1)]):
            raise invalid_labels(
                f"the target {float(wrong[0]):g} is not between 0 and 1", _OR_INDICES
            )
        rows_E = sparse.indices()[0]
        axis = 1 if self._class_axis == 0 else -1
        outputs_E = sparse.indices()[axis] if outputs > 1 else torch.zeros_like(rows_E)
        is_positive_E = is_known_E & (values_E > 0)
        self.has_fractions |= bool((is_positive_E & (values_E < 1)).any())
        positives = rows_E[is_positive_E], outputs_E[is_positive_E], values_E[is_positive_E]
        others_E = torch.where(is_known_E, values_E, 1.0)
        positions = block.shape[1:].numel() // outputs
        # A position without a label counts as 1 too, since each of its outputs is unknown.
        shares_E = torch.where(is_known_E, values_E, 1 / outputs)
        sums_S = shares_E.new_zeros(len(block)).index_add_(0, rows_E, shares_E)
        self.adds_up_to_one &= bool(((sums_S - positions).abs() <= 0.01 * positions).all())
        return LabelBlock(
            len(block),
            positions,
            Entries.of(*positives, outputs),
            Entries.of(rows_E, outputs_E, others_E, outputs),
        )


def _blocks(labels: Any) -> Iterator[Tensor]:
    """Yield the targets of consecutive samples. Masks may be large or differ in shape."""
    if hasattr(labels, "columns") and hasattr(labels, "to_numpy"):  # a DataFrame yields its keys
        labels = labels.to_numpy()
    if _is_sparse(labels):
        yield _as_numbers(labels)
        return
    if isinstance(labels, str | bytes | Mapping) or not isinstance(labels, Iterable):
        raise invalid_labels(f"labels must have an entry for each sample, got {labels!r:.60}")
    if isinstance(labels, Tensor | np.ndarray) and labels.ndim in (1, 2):
        width = labels.shape[1] if labels.ndim == 2 else 1
        for span in spans(len(labels), max(BLOCK_VALUES // max(width, 1), 1)):
            yield _as_numbers(labels[span])
        return
    scalars = []
    for label in labels:
        is_scalar = isinstance(label, int | float) or getattr(label, "ndim", None) == 0
        if is_scalar:
            scalars.append(label.item() if isinstance(label, Tensor) else label)
        if scalars and (len(scalars) == BLOCK_VALUES or not is_scalar):
            yield _as_numbers(scalars)
            scalars = []
        if not is_scalar:
            row = _as_numbers(label).unsqueeze(0)
            yield row.coalesce() if row.is_sparse else row
    if scalars:
        yield _as_numbers(scalars)


def _is_sparse(values: Any) -> bool:
    """Return whether they are a sparse tensor, or one of SciPy's sparse matrices."""
    return (
        values.layout != torch.strided if isinstance(values, Tensor) else hasattr(values, "tocoo")
    )


def _as_numbers(values: Any) -> Tensor:
    if _is_sparse(values) and not isinstance(values, Tensor):
        table = values.tocoo()
        places = torch.from_numpy(np.stack([table.row, table.col][-len(table.shape) :]))
        values = torch.sparse_coo_tensor(places, table.data, table.shape, check_invariants=True)
    if _is_sparse(values):
        sparse: Tensor = values.detach().cpu().to_sparse_coo().double().coalesce()
        return sparse
    if isinstance(values, Tensor):
        return values.detach().cpu().double()
    try:
        array = np.asarray(values)
        if array.dtype.kind not in "US":  # NumPy would parse "3"
            return torch.from_numpy(array.astype(np.float64))
    except TypeError, ValueError, RuntimeError:
        pass
    raise invalid_labels(f"a label must be numeric, got {values!r:.60}")


def invalid_labels(what: str, hint: str = _REMEDY) -> MisuseError:
    """Return the error for labels that give no prior."""
    return MisuseError(what, where="ClassPrior", hint=hint, code="invalid-labels")
