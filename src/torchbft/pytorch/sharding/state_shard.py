"""The agreed state as a rank of a sharded job holds it: its description, and that rank's boxes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NoReturn

import torch
from torch import Tensor

from torchbft.primitives.errors import MisuseError
from torchbft.pytorch.sharding.box import Box
from torchbft.tensors.files import state_file
from torchbft.tensors.files.state_file import FIXED_TENSORS, NO_DIGEST, StateHeader
from torchbft.tensors.files.tensor_file import TensorEntry, evict_tensor
from torchbft.tensors.state import AgreedState

_COUNTERS = ("round", "inner_step", "pass_index", "cursor")
_VECTORS = (
    "parameters_D",
    "float_buffers_B",
    "int_buffers_I",
    "outer_momentum_D",
    "rule_state",
    "averages",
)


class StateShard(AgreedState):
    """An ``AgreedState`` with its layout, counters and root, but without its whole tensors.

    Without any boxes, it describes the model of a member that joins without weights.

    Attributes:
        boxes: The flat values of this rank's box of each tensor.
        mapped_momentum_D: The whole outer momentum, if this rank can map the state's file.
        average_boxes: For each moving average, its boxes of the stored tensors.
    """

    boxes: Mapping[str, Tensor]
    mapped_momentum_D: Tensor | None
    average_boxes: Mapping[str, Mapping[str, Tensor]]

    def __init__(
        self,
        header: StateHeader,
        root: bytes = NO_DIGEST,
        boxes: Mapping[str, Tensor] | None = None,
        mapped_momentum_D: Tensor | None = None,
        *,
        average_boxes: Mapping[str, Mapping[str, Tensor]] | None = None,
    ) -> None:
        fields = {name: value for name, value in vars(header).items() if name != "counters"}
        vars(self).update(fields, **dict(zip(_COUNTERS, header.counters, strict=True)))
        vars(self).update(boxes=boxes or {}, initial_values={}, _root=root)
        vars(self).update(mapped_momentum_D=mapped_momentum_D, average_boxes=average_boxes or {})

    def __getattr__(self, name: str) -> Any:
        if name in _VECTORS:
            self.value(name)
        raise AttributeError(name)

    def __repr__(self) -> str:
        return f"StateShard(round={self.round}, root={self.root().hex()})"

    def averaged(self, name: str) -> StateShard:
        """Return this rank's boxes of one of the moving averages."""
        return StateShard(
            StateHeader(self.layout), boxes={**self.boxes, **self.average_boxes[name]}
        )

    def value(self, name: str) -> NoReturn:
        """Raise MisuseError, since no tensor is here whole."""
        raise MisuseError(
            f"this rank holds only its shards of the agreed state, and not {name!r}",
            where="swarm.state",
            hint="read the tensors on rank 0, or use the model, which holds the agreed weights",
            code="state-on-rank-0",
        )


def encode_header(state: AgreedState) -> bytes:
    """Return a state file without values. ``state_file.decode`` reads its header."""
    round, inner_step, pass_index, cursor = (getattr(state, name) for name in _COUNTERS)
    digests = state.membership_digest, state.credit_digest
    counters = round, inner_step, pass_index, cursor
    header = StateHeader(state.layout, counters, *digests, state.statistics, state.average_updates)
    names = (*FIXED_TENSORS, *header.average_vectors)
    entries = dict.fromkeys(names, TensorEntry(torch.float32, (0,), ()))
    return b"".join(state_file.encode(header, entries))


def agreed_box(state: AgreedState, name: str, box: Box) -> Tensor:
    """Return the flat agreed values in this rank's box of a tensor. Do not write to them."""
    if isinstance(state, StateShard):
        return state.boxes[name]
    return box_of(state.value(name), box)


def momentum_of(state: AgreedState) -> Tensor | None:
    """Return the whole outer momentum, or None if only rank 0 can read it."""
    return state.mapped_momentum_D if isinstance(state, StateShard) else state.outer_momentum_D


def box_of(values: Tensor, box: Box) -> Tensor:
    """Return the flat values in a box of a flat tensor: a view if the box is contiguous."""
    if box.is_contiguous:
        return values[box.extent]
    picked = values.view(box.whole)[box.index].reshape(-1)
    evict_tensor(values)
    return picked
