"""Find the settings of an accelerator that would make an honest member fail its audits.

Repeating two steps when the member joins does not reveal them: a race may not occur in those steps,
cuDNN tunes once per process, and TF32 repeats exactly on the same kind of GPU.
"""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import nn

from torchbft.pytorch.devices import accelerator_types, tf32_operators

TF32_EPSILON = 2.0**-10


def device_warnings(model: nn.Module, tolerance: float) -> Iterator[str]:
    """Yield a warning for each such setting. There is none for a model on the CPU."""
    types = accelerator_types(model)
    if types and not torch.are_deterministic_algorithms_enabled():
        yield (
            "audits need steps that repeat bit for bit, which some kernels do only after"
            " torch.use_deterministic_algorithms(True)"
        )
    if "cuda" not in types:
        return
    if torch.is_deterministic_algorithms_warn_only_enabled():
        yield (
            "with warn_only=True, attention's backward pass may not repeat bit for bit, which"
            " audits need; call torch.use_deterministic_algorithms(True) without it"
        )
    if torch.backends.cudnn.benchmark:
        yield (
            "with cuDNN's autotuning, a restart can choose other kernels, and this member then"
            " cannot answer its audits; set torch.backends.cudnn.benchmark = False"
        )
    uses_cudnn = any(isinstance(x, nn.modules.conv._ConvNd | nn.RNNBase) for x in model.modules())
    rounded = [name for name in tf32_operators() if name != "cudnn" or uses_cudnn]
    if rounded and tolerance < TF32_EPSILON:
        switches = " and ".join(f"torch.backends.{name}.allow_tf32 = False" for name in rounded)
        yield (
            f"TF32 rounds to {TF32_EPSILON:.0e}, above the audit tolerance of {tolerance:g}, so"
            f" members with other hardware would fail this one; set {switches}"
        )
