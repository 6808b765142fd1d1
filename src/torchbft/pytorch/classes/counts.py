"""Count the classes in a site's labels, with memory for the classes and for one block of labels.

If the outputs compete in a softmax, they are the classes. Otherwise each has a sigmoid, and two
classes: its positive targets and its negative ones.

Shape suffixes: S samples, C outputs of the model, E entries of a sparse table.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple, get_args

import torch
from torch import Tensor

from torchbft.pytorch.classes.labels import (
    Activation,
    Entries,
    LabelBlock,
    LabelReader,
    invalid_labels,
)

MAX_GROWTH = 8
"""Repeating rare classes makes a dataset at most so many times as long."""
FEW_LABELS = 10
"""A site cannot teach a class of which it has fewer labels, and far fewer than of others."""

_ROUNDING = 1e-6


class _Totals(NamedTuple):
    positives_C: Tensor
    negatives_C: Tensor


class ClassCounts:
    """How often a site has each class.

    Args:
        labels: Each sample's target. ``repeats`` reads them again, so an iterator's are kept.
        reader: Reads them.
        outputs: The width of the model's output.
        activation: What the loss applies to the outputs, if the script has named it.

    Attributes:
        samples: How many there are.
        is_exclusive: The outputs compete in a softmax.

    Raises:
        MisuseError: There is no label, one is no class of such a model, or they fit both kinds.
    """

    def __init__(
        self,
        labels: Iterable[Any],
        reader: LabelReader,
        outputs: int,
        activation: Activation | None,
    ) -> None:
        if activation not in (None, *get_args(Activation)):
            raise invalid_labels(f"activation is {activation!r:.40}", 'use "softmax" or "sigmoid"')
        self._outputs = outputs
        self._blocks: Callable[[], Iterator[LabelBlock]] = lambda: reader.read(labels)
        if isinstance(labels, Iterator):
            self._blocks = [*reader.read(labels)].__iter__
        self.samples = 0
        self._totals = self._add_up(None)
        positives_C, negatives_C = self._totals
        if not (positives_C.any() or negatives_C.any()):
            raise invalid_labels(f"there is no label among {self.samples} samples")
        if reader.has_minus_one and outputs == 1 and not negatives_C.any():
            raise invalid_labels(
                "the labels are -1 and 1", "use 0 and 1, and NaN for a missing label"
            )
        self.is_exclusive = self._choose(reader, activation) == "softmax"

    def _choose(self, reader: LabelReader, given: Activation | None) -> Activation:
        """Return the activation that the labels are for. Not all labels show that."""
        has_indices = reader.has_indices
        if reader.adds_up_to_one and self._outputs > 1 and not has_indices:
            if given is None:
                raise invalid_labels(
                    "each sample's targets add up to 1, which fits a softmax and sigmoids alike",
                    'pass activation="softmax" for a cross-entropy, or "sigmoid" for a binary one',
                )
            return given
        if reader.has_fractions and given is None:
            raise invalid_labels(
                "some targets lie between 0 and 1, which fits a regression too",
                'pass activation="sigmoid" for a binary cross-entropy, or remove the prior',
            )
        found: Activation = "softmax" if has_indices else "sigmoid"
        if given not in (None, found):
            raise invalid_labels(f"activation is {given!r}, but the labels are those of a {found}")
        return found

    def log_prior(self, repeats_S: Tensor | None = None) -> Tensor:
        """Return the shift of each logit, which is 0 if the classes are equally common.

        Every class gets one more count, so that one that the site lacks has a finite shift.
        """
        totals = self._totals if repeats_S is None else self._add_up(repeats_S)
        positives_C, negatives_C = (each + 1 for each in totals)
        reference = positives_C.mean() if self.is_exclusive else negatives_C
        return (positives_C / reference).log().float()

    def lacking(self) -> Tensor | None:
        """Return -1 for each output that is never positive, and 1 for one never negative."""
        has_positives_C, has_negatives_C = ((x > _ROUNDING).to(torch.int8) for x in self._totals)
        lacking_C = has_positives_C - (1 if self.is_exclusive else has_negatives_C)
        return lacking_C if lacking_C.any() else None

    def scarce(self) -> Tensor:
        """Return whether each output has hardly any positive target, or any negative one."""
        positives_C, negatives_C = self._totals
        if self.is_exclusive:
            return is_scarce(positives_C, positives_C.mean())
        return is_scarce(positives_C.minimum(negatives_C), (positives_C + negatives_C) / 2)

    def repeats(self) -> Tensor:
        """Return how often to draw each sample, by the square root of its rarest class's rarity.

        This is repeat factor sampling (Gupta, Dollár and Girshick 2019, "LVIS"). Equal shares would
        repeat a few samples so often that the model memorizes them.
        """
        holders_S = self._rarest_holders()
        most = holders_S[holders_S.isfinite()].max()
        factors_S = (most / holders_S).sqrt().clamp(min=1)
        while factors_S.mean() > MAX_GROWTH:  # a long tail has many classes of a single sample
            factors_S **= 0.9
        # Rounding the running sum keeps the mean of equal factors, which are neighbours here.
        order_S = factors_S.argsort(stable=True)
        ends_S = factors_S[order_S].cumsum(0).round().long()
        repeats_S = torch.empty_like(ends_S)
        repeats_S[order_S] = ends_S.diff(prepend=ends_S.new_zeros(1))
        return repeats_S

    def _add_up(self, repeats_S: Tensor | None) -> _Totals:
        totals = _Totals(self._zeros(), self._zeros())
        positions = 0.0
        start = 0
        for block in self._blocks():
            span = slice(start, start + block.samples)
            start = span.stop
            weights_S = torch.ones(block.samples) if repeats_S is None else repeats_S[span]
            _add_(totals.positives_C, block.positives, weights_S)
            if block.others is not None:
                _add_(totals.negatives_C, block.others, -weights_S)
                positions += block.positions * float(weights_S.sum())
        self.samples = start
        totals.negatives_C.add_(positions).clamp_(min=0)
        return totals

    def _rarest_holders(self) -> Tensor:
        """Return how many samples have each sample's rarest class. Infinite if it has none."""
        positives_C = self._zeros()
        negatives_C = self._zeros() + self.samples
        for block in self._blocks():
            positives_C.index_add_(0, block.positives.outputs_E, _ones(block.positives.outputs_E))
            _, outputs_E = _never_negative(block)
            negatives_C.index_add_(0, outputs_E, -_ones(outputs_E))
        ascending_C, order_C = negatives_C.sort()
        ranks_C = order_C.argsort()
        ascending = torch.cat([ascending_C, ascending_C.new_tensor([torch.inf])])
        found = []
        for block in self._blocks():
            rarest_S = torch.full((block.samples,), torch.inf, dtype=torch.float64)
            if not self.is_exclusive:
                rarest_S = ascending[self._first_negative(block, ranks_C)]
            rows_E, outputs_E, _ = block.positives
            found.append(rarest_S.scatter_reduce(0, rows_E, positives_C[outputs_E], "amin"))
        return torch.cat(found)

    def _first_negative(self, block: LabelBlock, ranks_C: Tensor) -> Tensor:
        """Return the lowest rank among the outputs for which each sample has a negative target."""
        rows_E, outputs_E = _never_negative(block)
        ranks_E = (rows_E * self._outputs + ranks_C[outputs_E]).sort().values % self._outputs
        places_E = torch.arange(len(rows_E)) - torch.searchsorted(rows_E, rows_E)
        # A row's sorted ranks equal their places up to the first rank that it lacks.
        return rows_E[ranks_E == places_E].bincount(minlength=block.samples)

    def _zeros(self) -> Tensor:
        return torch.zeros(self._outputs, dtype=torch.float64)


def is_scarce(counts_C: Tensor, equal_share: Tensor | float) -> Tensor:
    """Return whether each class has hardly any label. ``equal_share`` is their mean count."""
    return (counts_C < FEW_LABELS) & (counts_C <= equal_share / 4)


def _never_negative(block: LabelBlock) -> tuple[Tensor, Tensor]:
    """Return the rows and the outputs of the cells that have no negative target."""
    rows_E, outputs_E, counts_E = block.others or block.positives
    is_full_E = counts_E > block.positions - _ROUNDING
    return rows_E[is_full_E], outputs_E[is_full_E]


def _add_(totals_C: Tensor, entries: Entries, weights_S: Tensor) -> None:
    totals_C.index_add_(0, entries.outputs_E, entries.counts_E * weights_S[entries.rows_E])


def _ones(like_E: Tensor) -> Tensor:
    return torch.ones(len(like_E), dtype=torch.float64)
