"""A peer's update for one round: how it is computed and validated.

Buffers are sent unchanged. In particular BatchNorm sends (running mean, running variance), not
(mean, E[x²]). That way a negative variance can be rejected here, and ``advance`` can form the
second moment about the pooled mean, where it does not suffer from cancellation.

Shape suffixes: D parameter values, B float buffer values, I integer buffer values.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from torchbft.tensors.exact import all_finite, spans
from torchbft.tensors.files.tensor_file import STREAMED_VALUES
from torchbft.tensors.layout import Kind, StateLayout
from torchbft.tensors.state import AgreedState

WRONG_SHAPE = "wrong shape"
WRONG_DTYPE = "wrong dtype"
NON_FINITE_PARAMETERS = "non-finite parameters"
NON_FINITE_BUFFERS = "non-finite buffers"
NEGATIVE_VARIANCE = "negative running variance"
INTEGER_RANGE = "integer buffer beyond the range of its dtype"


@dataclass(frozen=True, eq=False)
class Update:
    """One peer's contribution to a round.

    Attributes:
        parameters_D: The pseudo-gradient, float32.
        float_buffers_B: The peer's float buffers, float32.
        int_buffers_I: The peer's integer and bool buffers, int64.
        layout: The tensors that the update contains. None means those that the agreed state stores.
    """

    parameters_D: Tensor
    float_buffers_B: Tensor
    int_buffers_I: Tensor
    layout: StateLayout | None = None

    def read(self, kind: Kind, span: slice, into_B: Tensor | None = None) -> Tensor:
        """Return consecutive values of one group, copied to ``into_B`` if that is given."""
        buffers = self.float_buffers_B if kind == "float_buffer" else self.int_buffers_I
        values_B = (self.parameters_D if kind == "parameter" else buffers)[span]
        return values_B if into_B is None else into_B.copy_(values_B.detach())


def difference(
    start: AgreedState,
    model: nn.Module,
    layout: StateLayout | None = None,
    out_D: Tensor | None = None,
) -> Update:
    """Return the pseudo-gradient (start − end) and the buffers of a locally trained model.

    This is the pseudo-gradient of DiLoCo (Douillard et al. 2023, algorithm 1, line 11). The start
    values are first rounded to the model's dtypes, as they were on loading, so that the rounding of
    a bfloat16 model does not count as training (float32 master weights: Micikevicius et al. 2018,
    section 3.1).

    Args:
        start: The state that the model started the round from.
        model: The model after its inner steps.
        layout: The tensors to include. Defaults to those that ``start`` stores.
        out_D: Receives the pseudo-gradient, if given.

    Raises:
        MisuseError: The model has a different layout.
    """
    layout = layout or start.layout
    live = layout.tensors_of(model)
    if out_D is None:
        out_D = torch.empty(layout.parameter_count, dtype=torch.float32, device="cpu")
    for spec, place in layout.group("parameter"):
        before = start.value(spec.name)
        after = live[spec.name].detach().reshape(-1)
        out = out_D[place]
        for span in spans(spec.size, STREAMED_VALUES):
            seen = before[span].to(spec.torch_dtype).float()
            torch.sub(seen, after[span].to("cpu", torch.float32), out=out[span])
    float_buffers_B = layout.gather("float_buffer", live.__getitem__)
    return Update(out_D, float_buffers_B, layout.gather("int_buffer", live.__getitem__), layout)


def update_error(update: Update, layout: StateLayout) -> str | None:
    """Return why an update must not be aggregated, or None if it is valid. Never raises.

    Args:
        update: The update to check.
        layout: Used if the update has no layout of its own.
    """
    layout = update.layout or layout
    reason = _shape_error(update, layout)
    if reason is not None:
        return reason
    if not all_finite(update.parameters_D):
        return NON_FINITE_PARAMETERS
    return buffers_error(layout, update.read)


def buffers_error(layout: StateLayout, read: Callable[[Kind, slice], Tensor]) -> str | None:
    """Return why the buffers of an update are rejected, or None. ``read`` is ``Update.read``."""
    float_buffers_B = read("float_buffer", slice(0, layout.float_buffer_count))
    if not all_finite(float_buffers_B):
        return NON_FINITE_BUFFERS
    variance_V = layout.moments[1]
    if len(variance_V) and bool((float_buffers_B[variance_V] < 0).any()):
        return NEGATIVE_VARIANCE
    for spec, place in layout.group("int_buffer"):
        if spec.size and spec.dtype != "int64":
            (low, high) = spec.integer_range
            values = read("int_buffer", place)
            if int(values.min()) < low or int(values.max()) > high:
                return INTEGER_RANGE
    return None


def _shape_error(update: Update, layout: StateLayout) -> str | None:
    expected = (
        (update.parameters_D, torch.float32, layout.parameter_count),
        (update.float_buffers_B, torch.float32, layout.float_buffer_count),
        (update.int_buffers_I, torch.int64, layout.int_buffer_count),
    )
    if any(tuple(values.shape) != (size,) for values, _, size in expected):
        return WRONG_SHAPE
    if any(values.dtype != dtype for values, dtype, _ in expected):
        return WRONG_DTYPE
    return None
