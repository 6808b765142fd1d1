"""Find out from the gradients of its loss whether a classifier's site lacks a class.

A model without a class prior unlearns such a class, and the site's own samples show that as a gain.
The logits are set to 0 here. A loss for classes then has a negative gradient at its targets alone.

Shape suffixes: P positions (samples, tokens or pixels), C outputs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from torchbft.pytorch.classes.counts import FEW_LABELS, is_scarce
from torchbft.pytorch.classes.loss_kinds import by_position, has_softmax
from torchbft.pytorch.classes.output_layer import last_layer, width_of
from torchbft.pytorch.data import Batch
from torchbft.pytorch.tuning.search import restoring

MIN_VOCABULARY = 16
"""A smaller embedding, as of token types, is as wide as a classifier only by chance."""


@dataclass
class _Targets:
    """How often each output of one head has been a target, and what kind of loss the head has."""

    counts_C: Tensor
    positions: int = 0
    is_softmax: bool = True
    is_binary: bool = True

    def add(self, gradient_PC: Tensor) -> None:
        self.counts_C += (gradient_PC < 0).sum(0).cpu()
        self.positions += int(gradient_PC.any(1).sum())
        self.is_softmax &= has_softmax(gradient_PC) and gradient_PC.shape[1] > 1
        # Unlike a regression's, a sigmoid's gradient is the same for all negative targets.
        is_largest_PC = gradient_PC.isclose(gradient_PC.amax(0), rtol=0.01, atol=0)
        self.is_binary &= bool((is_largest_PC | (gradient_PC <= 0)).all() and gradient_PC.max() > 0)

    @property
    def is_settled(self) -> bool:
        return not (self.is_softmax or self.is_binary) or bool(self.counts_C.min() >= FEW_LABELS)

    def count_lacking(self) -> int:
        classes = len(self.counts_C) if self.is_softmax else 2
        return (
            0 if self.is_settled else int(is_scarce(self.counts_C, self.positions / classes).sum())
        )


def count_lacking(
    model: nn.Module,
    loss: Callable[[Batch], Tensor | float],
    batches: Callable[[], Iterable[Batch]],
) -> int:
    """Return how many classes are hardly ever a target. Regressions and vocabularies have none.

    The logits are those of the last layer, if the model computes its own loss, or what it returns.
    """
    sizes = {each.num_embeddings for each in model.modules() if isinstance(each, nn.Embedding)}
    vocabularies = {size for size in sizes if size >= MIN_VOCABULARY}
    with restoring(model), torch.compiler.set_stance("force_eager"), torch.enable_grad():
        model.train()
        heads = [
            head
            for module in dict.fromkeys([last_layer(model), model])
            if module is not None and not isinstance(module, torch.jit.ScriptModule)
            for head in _read_targets(module, loss, batches(), vocabularies)
        ]
    return max((head.count_lacking() for head in heads), default=0)


def _read_targets(
    module: nn.Module,
    loss: Callable[[Batch], Tensor | float],
    batches: Iterable[Batch],
    vocabularies: set[int],
) -> Iterable[_Targets]:
    width, has_channels = width_of(module)
    heads: dict[int, _Targets] = {}
    zeros: list[Tensor] = []

    def blank(output: Tensor) -> Tensor:
        has_classes = output.ndim and (width or output.ndim == 2)
        if not (has_classes and output.requires_grad) or (width or output.shape[1]) in vocabularies:
            return output
        zeros.append(torch.zeros_like(output, requires_grad=True))
        return zeros[-1].clone()  # a later layer may work in place

    with module.register_forward_hook(lambda _, __, output: tree_map_only(Tensor, blank, output)):
        for batch in batches:
            zeros.clear()
            value = loss(batch)
            if zeros and isinstance(value, Tensor) and value.requires_grad and value.isfinite():
                for gradient in torch.autograd.grad(value, zeros, materialize_grads=True):
                    gradient_PC = by_position(gradient, has_channels=has_channels)
                    if gradient_PC.any():
                        empty = _Targets(torch.zeros(gradient_PC.shape[1]))
                        heads.setdefault(gradient_PC.shape[1], empty).add(gradient_PC)
            if all(head.is_settled for head in heads.values()):
                break
    return heads.values()
