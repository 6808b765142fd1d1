"""Compare two start states that may be the same random draw."""

from __future__ import annotations

from dataclasses import replace

import torch

from torchbft.tensors.exact import spans
from torchbft.tensors.files.tensor_file import STREAMED_VALUES, evict_tensor
from torchbft.tensors.state import AgreedState
from torchbft.tensors.workspace import lazy_zeros

START_ROUNDING = 1e-4
"""How far two initial models may differ, relative to a tensor's largest value. Normal samples drawn
with and without AVX2 differ by about 1e-6.
"""
CONSTANT_ROUNDING = 5e-6
"""How far each value of a buffer may differ, relative to that value."""


def differs_only_by_rounding(own: AgreedState, other: AgreedState) -> bool:
    """Return whether two start states are the same random draw, rounded by different CPUs.

    Without this check, the author of the run file could name initial weights of their own choosing.
    """
    for spec in own.layout.all_tensors:
        tolerance = 0.0 if spec.kind == "int_buffer" else START_ROUNDING
        if not _is_close(own.value(spec.name), other.value(spec.name), tolerance):
            return False
    zeros_D = lazy_zeros(other.layout.parameter_count)
    alike = replace(
        own,
        layout=other.layout,
        parameters_D=other.parameters_D,
        float_buffers_B=other.float_buffers_B,
        int_buffers_I=other.int_buffers_I,
        outer_momentum_D=zeros_D,
        rule_state=dict.fromkeys(own.rule_state, zeros_D),
    )
    return alike.root() == other.root()


def is_same_constant(mine: torch.Tensor, theirs: torch.Tensor) -> bool:
    """Return whether buffers differ only by rounding. Each value may have its own unit."""
    if not mine.is_floating_point():
        return torch.equal(mine, theirs)
    near_zero = CONSTANT_ROUNDING * min(float(mine.abs().max()), 1.0)
    return torch.allclose(theirs.float(), mine.float(), rtol=CONSTANT_ROUNDING, atol=near_zero)


def _is_close(mine: torch.Tensor, theirs: torch.Tensor, tolerance: float) -> bool:
    """Compare flat tensors in blocks, relative to the largest of ``mine``, or as integers."""
    errors = []
    largest = []
    for span in spans(len(mine), STREAMED_VALUES):
        if tolerance:
            errors.append((mine[span].float() - theirs[span]).abs().max())
            largest.append(mine[span].abs().max())
        elif not torch.equal(mine[span].long(), theirs[span].long()):
            return False
        evict_tensor(mine[span])
        evict_tensor(theirs[span])
    return not errors or bool(torch.stack(errors).max() <= tolerance * torch.stack(largest).max())
