"""Find out from the gradients of its loss whether a classifier's site lacks a class.

A model without a class prior unlearns such a class, and the site's own samples show that as a gain.

Shape suffixes: C outputs of the layer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import torch
from torch import Tensor, nn

from torchbft.pytorch.classes.loss_kinds import by_position, is_never_target
from torchbft.pytorch.classes.output_layer import last_layer, width_of
from torchbft.pytorch.data import Batch
from torchbft.pytorch.tuning.search import restoring

MIN_VOCABULARY = 16
"""A smaller embedding, as of token types, is as wide as a classifier only by chance."""


@torch.enable_grad()
def count_lacking(
    model: nn.Module, loss: Callable[[Batch], Tensor | float], batches: Iterable[Batch]
) -> int:
    """Return how many classes are no batch's target. Regressions and vocabularies have none."""
    layer = last_layer(model)
    if layer is None or isinstance(layer, torch.jit.ScriptModule):
        return 0
    outputs, has_channels = width_of(layer)
    sizes = {each.num_embeddings for each in model.modules() if isinstance(each, nn.Embedding)}
    if outputs == 1 or (outputs in sizes and outputs >= MIN_VOCABULARY):
        return 0
    is_unseen_C: Tensor | None = None
    calls: list[Tensor] = []

    def keep(module: nn.Module, inputs: object, logits: Tensor) -> Tensor:
        calls.append(logits.detach().requires_grad_())
        return calls[-1].clone()  # a later layer may work in place

    with (
        restoring(model),
        torch.compiler.set_stance("force_eager"),
        layer.register_forward_hook(keep),
    ):
        model.train()
        for batch in batches:
            calls.clear()
            value = loss(batch)
            if not (calls and isinstance(value, Tensor) and value.requires_grad):
                continue
            gradients = torch.autograd.grad(value, calls, allow_unused=True)
            for logits, gradient in zip(calls, gradients, strict=True):
                if gradient is not None:
                    tables = (by_position(x, has_channels=has_channels) for x in (logits, gradient))
                    found_C = is_never_target(*tables)
                    is_unseen_C = found_C if is_unseen_C is None else is_unseen_C & found_C
            if is_unseen_C is not None and not is_unseen_C.any():
                break
    return 0 if is_unseen_C is None else int(is_unseen_C.sum())
