"""Let a judge use the device memory of the loop's last gradients, and then put them back.

Most loops discard those gradients in their next line, but some read or accumulate them. So they
wait on the host. Their memory is freed, since the loop's forward pass may need it too. That is not
possible if something else refers to it, as DDP's buckets or a CUDA graph do. The judge's own
gradient is then written there.
"""

from __future__ import annotations

import traceback
import weakref
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from torchbft.pytorch.extensions.attribution import has_tripped_assertion
from torchbft.pytorch.extensions.training_state import SavedValues
from torchbft.pytorch.sharding.transfer import copy_, host_copy
from torchbft.tensors.dtensors import is_dtensor, local_values, reshard, with_local_values

_DEFAULT_POOL = (0, 0)


@contextmanager
def freeing_gradients(model: nn.Module) -> Iterator[None]:
    """Keep those gradients of a model on the host whose memory can be freed."""
    reshard(model)
    candidates = [parameter for parameter in model.parameters() if _has_plain_gradient(parameter)]
    if not candidates or _has_graphs():
        yield
        return
    parked = [_ParkedGradient(parameter) for parameter in candidates]
    for one in parked:
        one.detach()
    # Only now, since one buffer may hold the gradients of several parameters.
    parked = [one for one in parked if not one.attach_if_alive()]
    try:
        yield
    except BaseException as error:
        traceback.clear_frames(error.__traceback__)  # they may hold the judge's gradient
        raise
    finally:
        if not has_tripped_assertion():
            for one in parked:
                one.restore()


@contextmanager
def borrowing_gradients(parameters: Iterable[Tensor]) -> Iterator[dict[Tensor, Tensor]]:
    """Yield the gradients that are still on a device, by parameter. They may be overwritten."""
    lent = {x: x.grad for x in parameters if x.grad is not None and _has_plain_gradient(x)}
    saved = SavedValues(lent.values())
    try:
        yield lent
    finally:
        if lent and not has_tripped_assertion():
            saved.restore()


class _ParkedGradient:
    """A parameter's gradient on the host, and weak references to what held it."""

    def __init__(self, parameter: Tensor) -> None:
        assert parameter.grad is not None, "it has a plain gradient"
        values = local_values(parameter.grad)
        self._parameter = parameter
        self._values = host_copy(values)
        self._tensor = weakref.ref(parameter.grad)
        self._storage = weakref.ref(values.untyped_storage())
        self._offset = int(values.storage_offset())
        self._stride = values.stride()
        self._device = values.device

    def detach(self) -> None:
        self._parameter.grad = None

    def attach_if_alive(self) -> bool:
        """Give the parameter its gradient back if that has not been freed."""
        if (gradient := self._tensor()) is not None:
            self._parameter.grad = gradient
            return True
        if (storage := self._storage()) is None:
            return False
        values = torch.empty(0, dtype=self._values.dtype, device=self._device)
        values.set_(storage, self._offset, self._values.shape, self._stride)
        self._parameter.grad = with_local_values(self._parameter, values)
        return True

    def restore(self) -> None:
        saved = self._values
        values = torch.empty_strided(
            saved.shape, self._stride, dtype=saved.dtype, device=self._device
        )
        self._parameter.grad = with_local_values(self._parameter, copy_(values, saved))


def _has_plain_gradient(parameter: Tensor) -> bool:
    """Return whether it has a dense gradient on a device, sharded like itself."""
    gradient = parameter.grad
    if gradient is None or gradient.is_cpu or gradient.requires_grad:
        return False
    if is_dtensor(gradient):
        return bool(getattr(gradient, "placements", None) == getattr(parameter, "placements", ()))
    return type(gradient) is Tensor and gradient.layout == torch.strided


def _has_graphs() -> bool:
    """A CUDA graph has a memory pool of its own, and writes gradients to fixed addresses."""
    if not torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        return False
    segments = torch.cuda.memory_snapshot()  # type: ignore[no-untyped-call]
    return any(tuple(segment["segment_pool_id"]) != _DEFAULT_POOL for segment in segments)
