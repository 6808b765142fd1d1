"""Run CUDA operators with the CPU's kernels, on the stand-in's memory and by CUDA's rules.

Operands must be on one device, random numbers come from the CUDA generator, and an index that is
out of range makes the device unusable. It covers the thread that initializes CUDA, and autograd.
"""

import ctypes
import re
from functools import cache

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

CPU = torch.device("cpu")
ERROR_ASSERT = 710
WITHOUT_KERNEL = re.compile(
    r"(new_)?empty(_strided|_like)?|set_|resize_|resize_storage_bytes_|record_stream|is_pinned"
    r"|_pin_memory|_unsafe_view|is_same_size|is_set_to"
)
ACROSS_DEVICES = re.compile(r"copy_|_to_copy|_foreach_copy_|.*_like|_?index(_put.*)?")
CHECKED_IN_KERNEL = re.compile("out of (range|bounds)|between 0 and 1")

status = ctypes.c_int.in_dll(ctypes.CDLL(None), "stand_in_status")


def install():
    for name in ("flash", "mem_efficient", "cudnn"):
        getattr(torch.backends.cuda, f"enable_{name}_sdp")(False)
    torch.backends.cudnn.enabled = False
    Kernels().__enter__()


def host_view(tensor):
    """Return a CPU tensor over a CUDA tensor's memory."""
    if not tensor.numel():
        return torch.empty(tensor.shape, dtype=tensor.dtype, device=CPU)
    storage = tensor.untyped_storage()
    shared = torch._C._construct_storage_from_data_pointer(
        storage.data_ptr(), CPU, storage.nbytes()
    )
    view = torch.empty(0, dtype=tensor.dtype, device=CPU)
    return view.set_(shared, tensor.storage_offset(), tensor.shape, tensor.stride())


def converted(convert, value):
    """Convert a value or its items. This is several times faster than a pytree."""
    if isinstance(value, list):
        return [converted(convert, item) for item in value]
    if isinstance(value, tuple):
        return tuple(converted(convert, item) for item in value)
    return convert(value)


def tensors_in(values):
    found = []
    for value in values:
        if isinstance(value, Tensor):
            found.append(value)
        elif isinstance(value, list | tuple):
            found += tensors_in(value)
    return found


@cache
def has_kernel(operator):
    return not (
        operator.is_view
        or torch.Tag.inplace_view in operator.tags
        or WITHOUT_KERNEL.fullmatch(operator._opname)
        or operator.namespace not in ("aten", "fsdp")
    )


def check_devices(operator, tensors, generator):
    if generator is not None and generator.device.type != "cuda":
        raise RuntimeError("Expected a 'cuda' device type for generator but found 'cpu'")
    is_mixed = any(each.is_cpu and each.ndim for each in tensors)
    is_written = operator._schema.is_mutable and tensors[0].is_cpu
    if (is_mixed or is_written) and not ACROSS_DEVICES.fullmatch(operator._opname):
        raise RuntimeError(f"Expected all tensors to be on the same device, in {operator}")


def run_on_cpu(operator, args, kwargs, generator):
    if operator._opname in ("_softmax", "_log_softmax") and args[2]:  # only CUDA has half_to_float
        args = args[0].float(), args[1], False
    if operator._opname.endswith("softmax_backward_data"):
        return operator(*args[:3], args[0].dtype).to(args[3])
    if torch.Tag.nondeterministic_seeded not in operator.tags:
        return operator(*args, **kwargs)
    generator = generator or torch.cuda.default_generators[0]
    place = generator.initial_seed(), generator.get_offset()
    generator.set_offset(place[1] + 4)
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(hash(place) % 2**63)
        return operator(*args, **kwargs)


class Kernels(TorchDispatchMode):
    @classmethod
    def _should_skip_dynamo(cls):
        return False

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        if any(hasattr(kind, "__tensor_flatten__") for kind in types):
            return NotImplemented  # a DTensor unwraps itself first
        kwargs = kwargs or {}
        is_fake = torch._C._get_dispatch_mode(torch._C._TorchDispatchModeKey.FAKE) is not None
        if is_fake or not has_kernel(operator):
            return operator(*args, **kwargs)
        tensors = tensors_in((*args, *kwargs.values()))
        devices = [kwargs.get("device"), *(each.device for each in tensors if each.is_cuda)]
        devices = [each for each in devices if each is not None]
        if all(each.type != "cuda" for each in devices):
            return operator(*args, **kwargs)
        if not status.value:
            check_devices(operator, tensors, kwargs.get("generator"))
            try:
                return self._launch(operator, args, kwargs, devices[0])
            except (IndexError, RuntimeError) as error:
                if not CHECKED_IN_KERNEL.search(str(error)):
                    raise
                status.value = ERROR_ASSERT
        raise RuntimeError("CUDA error: device-side assert triggered")

    def _launch(self, operator, args, kwargs, device):
        originals = {}  # by their views, so that an in-place operator returns its operand

        def to_host(value):
            if isinstance(value, Tensor):
                view = host_view(value) if value.is_cuda else value
                originals[view] = value
                return view
            if isinstance(value, torch.device):
                return CPU
            return None if isinstance(value, torch.Generator) else value

        def to_device(value):
            if not isinstance(value, Tensor):
                return value
            if value in originals or device.type == "cpu":
                return originals.get(value, value)
            new = torch.empty_strided(value.shape, value.stride(), dtype=value.dtype, device=device)
            host_view(new).copy_(value)
            return new

        host_kwargs = {name: converted(to_host, value) for name, value in kwargs.items()}
        result = run_on_cpu(
            operator, converted(to_host, args), host_kwargs, kwargs.get("generator")
        )
        return converted(to_device, result)
