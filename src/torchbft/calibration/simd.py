"""Run a measurement with another SIMD width, in a process of its own.

torch chooses its kernels at startup, so the width cannot change within a process.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Mapping, Sequence

import torch

from torchbft.primitives.children import inherited_imports
from torchbft.primitives.errors import ConfigError

WIDTHS: Mapping[str, Mapping[str, str]] = {
    "default": {"MKL_ENABLE_INSTRUCTIONS": "SSE4_2", "ONEDNN_MAX_CPU_ISA": "SSE41"},
    "avx2": {"MKL_ENABLE_INSTRUCTIONS": "AVX2", "ONEDNN_MAX_CPU_ISA": "AVX2"},
    "avx512": {},
}
"""Values of ``ATEN_CPU_CAPABILITY``, with the settings that limit the math libraries likewise."""


def available_widths() -> list[str]:
    """Return the widths that this CPU has. A wider one would crash torch."""
    widths = list(WIDTHS)
    best = torch.backends.cpu.get_cpu_capability().lower()
    return widths[: widths.index(best) + 1] if best in widths else widths[:1]


def run_with_width(
    width: str,
    module: str,
    arguments: Sequence[object],
    *,
    what: str,
    limits_libraries: bool = True,
    timeout: float | None = None,
    hides_gpus: bool = False,
) -> None:
    """Run ``python -m module``, and raise ConfigError, which names ``what``, if it fails."""
    environment = inherited_imports() | {"ATEN_CPU_CAPABILITY": width}
    if hides_gpus:
        environment["CUDA_VISIBLE_DEVICES"] = ""
    if limits_libraries:
        environment |= {"OMP_WAIT_POLICY": "PASSIVE", **WIDTHS[width]}
    process = subprocess.run(
        [sys.executable, "-P", "-m", module, *map(str, arguments)],
        env=environment,
        capture_output=True,
        text=True,
        timeout=timeout,
        check=False,
    )
    if process.returncode:
        lines = process.stderr.strip().splitlines() or [f"exit code {process.returncode}"]
        raise ConfigError(
            f"{what} failed with ATEN_CPU_CAPABILITY={width}: {lines[-1]}",
            code="measurement-failed",
        )
