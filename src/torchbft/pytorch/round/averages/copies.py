"""Tell whether a script's object is a copy of the model's weights, and of which ones."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from torchbft.tensors.dtensors import local_values
from torchbft.tensors.layout import MAX_TENSORS, named_tensors

_COMPARED_VALUES = 64


class Original(NamedTuple):
    """The model's tensors that a copy holds, in the copy's order."""

    parameters: Sequence[Tensor]
    buffers: Sequence[Tensor] = ()


def attributes_of(value: object) -> Mapping[str, Any]:
    """Return an object's attributes, without running any of its own code."""
    try:
        found: Mapping[str, Any] = object.__getattribute__(value, "__dict__")
    except AttributeError:
        return {}
    return found


def parameters_in(holder: Any) -> list[Tensor]:
    """Return a module's parameters, or the items of a list or a dict that holds only tensors."""
    kind = type(holder)  # isinstance would ask a proxy, which may be dead, for its class
    if issubclass(kind, nn.Module):
        return [*holder.parameters()] if "_modules" in attributes_of(holder) else []
    if not issubclass(kind, dict | list | tuple):
        return []
    items = dict.values(holder) if issubclass(kind, dict) else holder
    is_short = len(items) <= MAX_TENSORS  # a longer one is data
    return [*items] if is_short and all(issubclass(type(item), Tensor) for item in items) else []


class Originals:
    """The parts of a model that a script may have copied: any module, or its trained parameters."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model

    @cached_property
    def named(self) -> dict[str, Tensor]:
        """The model's persistent tensors under all of their names."""
        return named_tensors(self._model)

    @cached_property
    def names(self) -> dict[int, str]:
        """By id, the name under which a state stores each of them."""
        return {id(self.named[name]): name for name in sorted(self.named, reverse=True)}

    @cached_property
    def _by_shapes(self) -> dict[tuple[torch.Size, ...], list[Original]]:
        found: dict[tuple[torch.Size, ...], list[Original]] = {}
        for original in self._parts():
            found.setdefault(_shapes(original.parameters), []).append(original)
        return found

    def _parts(self) -> Iterator[Original]:
        inner = vars(self._model).get("_inner")  # of a ``ModelWithLoss``
        for module in (*self._model.modules(), *([inner] if isinstance(inner, nn.Module) else ())):
            parameters = [*module.parameters()]
            yield Original(parameters, [*module.buffers()])
            yield Original([parameter for parameter in parameters if parameter.requires_grad])
        yield Original([*self.named.values()])  # the values of a state_dict

    def of(self, holder: Any) -> Original | None:
        """Return what a module, or a list or a dict of tensors, is a copy of, if anything."""
        tensors = parameters_in(holder)
        if (
            not tensors
            or len(tensors) > len(self.named)
            or any(id(tensor) in self.names for tensor in tensors)
        ):
            return None
        if any(nn.parameter.is_lazy(tensor) or tensor.is_nested for tensor in tensors):
            return None
        if isinstance(holder, Mapping) and holder.keys() <= self.named.keys():
            named = Original([self.named[name] for name in holder])
            return named if _shapes(named.parameters) == _shapes(tensors) else None
        # Parts may have the same shapes, as a student and its teacher do.
        return max(
            self._by_shapes.get(_shapes(tensors), ()),
            key=lambda original: (
                _begins_alike(original.parameters[0], tensors[0]),
                any(parameter.requires_grad for parameter in original.parameters),
            ),
            default=None,
        )


def first_values(tensor: Tensor) -> Tensor:
    """Return the first few of this rank's values, whatever the tensor's memory format."""
    values = local_values(tensor)
    if values.dim() > 1 and values.numel():  # so that reshaping copies little
        values = values[: -(-_COMPARED_VALUES // values[0].numel())]
    return values.reshape(-1)[:_COMPARED_VALUES]


def _shapes(tensors: Sequence[Tensor]) -> tuple[torch.Size, ...]:
    return tuple(tensor.shape for tensor in tensors)


def _begins_alike(original: Tensor, copy: Tensor) -> bool:
    if copy.is_meta or type(local_values(original)) is not Tensor:
        return False
    return torch.equal(first_values(original).to("cpu", copy.dtype), first_values(copy).cpu())
