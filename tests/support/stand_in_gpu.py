"""A stand-in for an NVIDIA GPU, for processes that use the stock CUDA build of torch.

A preloaded library answers CUDA's runtime calls from host memory, so torch finds a GPU and runs its
own initialization, fork guard, generators and allocator. Operators run with the CPU's kernels. It
shows no GPU rounding, races, CUDA graphs, cuDNN or NCCL. The parts are in ``stand_in/``.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch

PARTS = Path(__file__).with_name("stand_in")
SITE = Path(torch.__file__).parents[1]
HEADERS = ("nvidia/*/include/driver_types.h", "triton/backends/nvidia/include/driver_types.h")

IS_SUPPORTED = sys.platform == "linux" and bool(torch.version.cuda and shutil.which("cc"))

needs_stand_in = pytest.mark.skipif(
    not IS_SUPPORTED,
    reason="the stand-in GPU needs Linux, a C compiler and the CUDA build of torch",
)


def environment(folder):
    """Build the library in a directory, and return the variables that give a process the GPU."""
    library = folder / "libstandin.so"
    includes = [f"-I{header.parent}" for pattern in HEADERS for header in SITE.glob(pattern)]
    flags = ["-std=gnu11", "-w", "-shared", "-fPIC", *includes]
    subprocess.run(["cc", *flags, PARTS / "runtime.c", "-o", library], check=True)
    for name in ("libcuda.so.1", "libnvidia-ml.so.1"):  # torch opens these by name
        (folder / name).symlink_to(library.name)
    return {
        "LD_PRELOAD": str(library),
        "LD_LIBRARY_PATH": str(folder),
        "CUDA_VISIBLE_DEVICES": "0",
        "USE_HUB_KERNELS": "0",  # or transformers downloads compiled kernels for the GPU
        "PYTHONPATH": os.pathsep.join(filter(None, [str(PARTS), os.environ.get("PYTHONPATH")])),
    }
