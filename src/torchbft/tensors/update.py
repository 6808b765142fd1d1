"""What one peer contributes in a round, how it is measured, and when it is refused.

Shape suffixes: D parameter values, B float buffer values, I integer buffer values.

Buffers travel as they are: BatchNorm's (running mean, running variance) rather than (mean, E[x²]).
The second moment is formed about the agreed mean when updates are pooled (``advance``), where it
cannot cancel, and a negative variance can be refused here.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from torchbft.tensors.exact import all_finite, spans
from torchbft.tensors.layout import Kind, StateLayout
from torchbft.tensors.state import AgreedState
from torchbft.tensors.tensor_file import STREAMED_VALUES

WRONG_SHAPE = "wrong shape"
WRONG_DTYPE = "wrong dtype"
NON_FINITE_PARAMETERS = "non-finite parameters"
NON_FINITE_BUFFERS = "non-finite buffers"
NEGATIVE_VARIANCE = "negative running variance"
INTEGER_RANGE = "integer buffer beyond the range of its dtype"


@dataclass(frozen=True, eq=False)
class Update:
    """A contribution: float32 D pseudo-gradient, float32 B buffers, int64 I integer buffers.

    ``layout`` says which tensors it contains; None stands for those that the agreed state stores.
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
    """The pseudo-gradient start − end of a model that trained from ``start``, and its buffers.

    The start is taken as the model saw it: parameters of a bf16 model were rounded when they were
    loaded, and that rounding is not training, so it is no part of the update (float32 master,
    Micikevicius et al. 2018, section 3.1). Source of the pseudo-gradient: DiLoCo, Douillard et al.
    2023, algorithm 1, line 11. Raises MisuseError when the model has another layout.

    Args:
        layout: The tensors to include; by default those that ``start`` stores.
        out_D: Takes the pseudo-gradient.
    """
    layout = layout or start.layout
    live = layout.tensors_of(model)
    if out_D is None:
        out_D = torch.empty(layout.parameter_count, dtype=torch.float32, device="cpu")
    for spec, place in layout.group("parameter"):
        before, after, out = (
            start.value(spec.name),
            live[spec.name].detach().reshape(-1),
            out_D[place],
        )
        for span in spans(spec.size, STREAMED_VALUES):
            seen = before[span].to(spec.torch_dtype).float()
            torch.sub(seen, after[span].to("cpu", torch.float32), out=out[span])
    float_buffers_B = layout.gather("float_buffer", live.__getitem__)
    return Update(out_D, float_buffers_B, layout.gather("int_buffer", live.__getitem__), layout)


def update_error(update: Update, layout: StateLayout) -> str | None:
    """Why this update is refused before any rule sees it, or None. Never raises."""
    layout = update.layout or layout
    reason = _form_fault(update, layout)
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
            (low, high), values = spec.integer_range, read("int_buffer", place)
            if int(values.min()) < low or int(values.max()) > high:
                return INTEGER_RANGE
    return None


def _form_fault(update: Update, layout: StateLayout) -> str | None:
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
