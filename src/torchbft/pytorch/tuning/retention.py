"""Keep what the agreed model knows about the classes that a site lacks, or nearly so.

The prior gives those classes no gradient, but the layers below still drift away from them. So each
step also holds their probabilities, without the prior, to the agreed model's on the same batch.
This is Learning without Forgetting (Li and Hoiem 2016), with the site's own classes merged into
one, so that it stays free to tell those apart.

Shape suffixes: P positions (samples, tokens or pixels), C outputs of the layer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

import torch
from torch import Tensor, nn

from torchbft.pytorch.classes.hook import LogitShift, shifts_of
from torchbft.pytorch.classes.loss_kinds import by_position
from torchbft.pytorch.data import Batch
from torchbft.pytorch.randomness import forked_generators
from torchbft.pytorch.tuning.copies import answering_as


def retaining_loss(
    model: nn.Module, agreed: nn.Module, loss: Callable[[Batch], Tensor | float], batch: Batch
) -> Tensor | float:
    """Return a batch's loss. In training, its gradient also draws the model towards ``agreed``."""
    priors = {
        layer: hook
        for layer, _, hook in shifts_of(model)
        if hook.is_enabled and hook.is_scarce_C.any()
    }
    if not (priors and torch.is_grad_enabled()):
        return loss(batch)
    taught: list[Tensor] = []

    def teach(layer: nn.Module, logits: Tensor) -> None:
        if taught and (teacher := taught.pop(0)).shape == logits.shape and logits.requires_grad:
            logits.register_hook(partial(_add_pull, priors[layer], logits.detach(), teacher))  # type: ignore[no-untyped-call]

    # Both passes draw the same dropout and augmentation.
    collecting = _seeing_logits(priors, lambda _, logits: taught.append(logits))
    with torch.no_grad(), forked_generators(), answering_as(model, agreed), collecting:
        loss(batch)
    with torch.compiler.set_stance("force_eager"), _seeing_logits(priors, teach):
        return loss(batch)


@contextmanager
def _seeing_logits(
    priors: dict[nn.Module, LogitShift], see: Callable[[nn.Module, Tensor], None]
) -> Iterator[None]:
    """Show each layer's output before its prior."""
    with ExitStack() as stack:
        for layer in priors:
            hook = layer.register_forward_hook(lambda own, _, x: see(own, x), prepend=True)
            stack.enter_context(hook)
        yield


def _add_pull(prior: LogitShift, logits: Tensor, teacher: Tensor, gradient: Tensor) -> Tensor:
    """Add the gradient of the divergence from the teacher, with the weight that the loss has."""
    logits_PC, teacher_PC, gradient_PC = (
        by_position(each, has_channels=prior.has_channels) for each in (logits, teacher, gradient)
    )
    is_lacking_C = prior.is_scarce_C.to(logits.device)
    shifted_PC = logits_PC + prior.shifts_MC[1]
    if prior.is_exclusive:
        taught_PC = teacher_PC.softmax(1)
        own_PC = logits_PC.masked_fill(is_lacking_C, -torch.inf).softmax(1)
        own_share_P1 = (taught_PC * ~is_lacking_C).sum(1, keepdim=True)
        pull_PC = logits_PC.softmax(1) - torch.where(is_lacking_C, taught_PC, own_share_P1 * own_PC)
        errors_PC = shifted_PC.softmax(1) - (gradient_PC == gradient_PC.amin(1, True)).float()
    else:
        pull_PC = (logits_PC.sigmoid() - teacher_PC.sigmoid()) * is_lacking_C
        errors_PC = shifted_PC.sigmoid() - (gradient_PC < 0).float()
    # A cross-entropy's gradient is a multiple of the errors: 1 for a sum, and less for a mean.
    is_used_P1 = gradient_PC.any(1, keepdim=True)
    weight = (gradient_PC.abs().sum() / (errors_PC * is_used_P1).abs().sum()).nan_to_num(0, 0)
    axis = 1 if prior.has_channels else -1
    pull = (weight * pull_PC * is_used_P1).view(gradient.movedim(axis, -1).shape).movedim(-1, axis)
    return gradient + pull.to(gradient.dtype)
