"""Facts about the accelerators of this process and of a model."""

from __future__ import annotations

import sys
from typing import Any

import torch
from torch import Tensor, nn

from torchbft.primitives.machine import machine_memory
from torchbft.tensors.dtensors import is_dtensor


def can_fork() -> bool:
    """Return whether a forked child can compute, whatever this process has done before.

    It cannot once CUDA or Metal has been touched, which an import or an optimizer's step on the CPU
    may do. So the answer is no on every machine that has either.
    """
    return sys.platform != "darwin" and not torch.accelerator.is_available()


def start_method() -> str:
    """Return how ``multiprocessing`` should start processes that compute."""
    return "forkserver" if can_fork() else "spawn"


def compute_devices(model: nn.Module) -> set[torch.device]:
    """Return the devices that a model computes on, even if FSDP2 offloads its shards."""
    return {_compute_device(parameter) for parameter in model.parameters()}


def accelerator_types(model: nn.Module) -> set[str]:
    """Return the types of those devices, such as ``cuda``, without the CPU."""
    return {device.type for device in compute_devices(model)} - {"cpu"}


def _compute_device(parameter: Any) -> torch.device:
    is_offloaded = is_dtensor(parameter) and parameter.is_cpu
    return torch.device(parameter.device_mesh.device_type if is_offloaded else parameter.device)


def device_memory(device: torch.device) -> int:
    """Return the bytes of a device's memory. The CPU and Apple's GPUs use the machine's."""
    if device.type in ("cuda", "xpu"):
        return int(torch.get_device_module(device).get_device_properties(device).total_memory)
    return machine_memory()


def offloaded_shards(model: nn.Module) -> set[Tensor]:
    """Return the parameters that FSDP2's ``CPUOffloadPolicy`` needs on the CPU."""
    groups: list[Any] = []
    for module in model.modules():
        get_state: Any = getattr(type(module), "_get_fsdp_state", None)
        if get_state is not None:
            state = get_state(module)
            # Older versions of torch have at most one group for each module.
            has_several = hasattr(state, "_fsdp_param_groups")
            groups += state._fsdp_param_groups if has_several else [state._fsdp_param_group]
    parameters = (parameter for group in filter(None, groups) for parameter in group.fsdp_params)
    return {parameter.sharded_param for parameter in parameters if parameter.offload_to_cpu}


def raise_device_errors() -> None:
    """Wait for CUDA's kernels, which otherwise report a failure at some later call."""
    if not torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        return
    for index in range(torch.cuda.device_count()):
        # The model need not be on the current GPU. Waiting for an unused one takes memory on it.
        if torch._C._cuda_hasPrimaryContext(index):
            torch.cuda.synchronize(index)


def is_capturing() -> bool:
    """Return whether a CUDA graph is being captured on the current stream."""
    if torch.compiler.is_compiling():
        return False
    try:
        return torch.cuda.is_current_stream_capturing()
    except RuntimeError:  # there is no driver, or torch was built without CUDA
        return False


def tf32_operators() -> list[str]:
    """Return which of ``cuda.matmul`` and ``cudnn``, in ``torch.backends``, may compute in TF32."""
    matmul: Any = torch.backends.cuda.matmul
    cudnn: Any = torch.backends.cudnn
    # Reading ``allow_tf32`` instead raises if a script has set these.
    precisions = {"cuda.matmul": matmul.fp32_precision, "cudnn": cudnn.conv.fp32_precision}
    return [name for name, precision in precisions.items() if precision == "tf32"]
