"""Keep other ranks' bytes away from ``pickle`` in torch's object collectives.

``all_gather_object`` and its relatives convert objects in two helper functions of
``torch.distributed``, and give a backend no say. ``install`` wraps both. For groups of other
backends the wrappers change nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache, wraps
from typing import Any

from torch import Tensor
from torch.distributed import distributed_c10d as c10d

from torchbft.distributed.object_decoder import decode_object

_LENGTH = "_torchbft_object_length"


@cache
def install(trusted_globals: Callable[[Any], Sequence[Any] | None]) -> None:
    """Wrap torch's conversions, once.

    Args:
        trusted_globals: Returns a group's ``GroupOptions.trusted_globals``, or None if the group
            belongs to another backend.
    """
    to_tensor, to_object = c10d._object_to_tensor, c10d._tensor_to_object

    @wraps(to_tensor)
    def encode(*arguments: Any, **named: Any) -> tuple[Tensor, Tensor]:
        tensor, size = to_tensor(*arguments, **named)
        setattr(tensor, _LENGTH, len(tensor))
        return tensor, size

    @wraps(to_object)
    def decode(tensor: Tensor, tensor_size: Any, group: Any, *more: Any, **named: Any) -> Any:
        trusted = trusted_globals(group or c10d._get_default_group())
        if trusted is not None and int(tensor_size) == 0:
            return None  # the sender was excluded
        # With weights_only=True, the caller has chosen torch's own restricted format.
        if trusted is None or named.get("weights_only", more and more[0]):
            return to_object(tensor, tensor_size, group, *more, **named)
        return decode_object(tensor.cpu().numpy().tobytes()[: int(tensor_size)], trusted)

    c10d._object_to_tensor, c10d._tensor_to_object = encode, decode


def clear_padding(tensor: Tensor) -> None:
    """Zero the uninitialised memory with which torch pads an object, before other ranks see it."""
    if (length := getattr(tensor, _LENGTH, None)) is not None:
        tensor[length:].zero_()
