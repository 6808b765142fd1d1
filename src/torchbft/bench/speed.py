"""Measure the CPU time of aggregation rules against a memory pass and against other libraries.

All contenders alternate on one thread of one process, and each one's minimum over several
repetitions counts, so load on the machine affects them equally. In a result:

- ``passes`` is the rule's time divided by the time to read the matrix once.
- ``peak_matrices`` is the memory used besides input and output, in input matrices (Linux only).
- ``speedup_vs_best_library`` compares ``fast`` mode with the fastest library whose result is
  finite.

A grid is a TOML file::

    repetitions = 3
    [axes]                       # every combination is run
    rule = ["krum", "nnm+median", "nnm"]
    n = [10, 30]
    d = [1_000_000]

Combinations whose n the rule does not support are skipped. It is an error if that leaves none for a
rule.
"""

from __future__ import annotations

import json
import os
import platform
import resource
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from importlib.metadata import PackageNotFoundError, version
from importlib.resources import files
from pathlib import Path
from typing import Annotated, Any

import msgspec
import psutil
import torch

from torchbft import robust
from torchbft.bench.grid import Results, convert_grid, expand_axes, read_toml
from torchbft.bench.libraries import ITERATIONS, Call, benchmark_f, libraries
from torchbft.primitives.errors import INPUT_ERRORS, ConfigError, PreconditionError
from torchbft.primitives.timers import warn_if_slow
from torchbft.tensors import kernels
from torchbft.tensors.aggregation.compose import get_stage
from torchbft.tensors.exact import all_finite

EXAMPLES = files("torchbft.bench") / "speeds"
MAX_REPETITIONS, ENOUGH_S = 50, 0.5
"""Fast calls are repeated up to these limits, because a minimum over many is more stable."""
LONG_MS = 5_000.0
"""A contender is not called again after this total time. Some libraries take minutes per call."""
SPEEDUPS = {"fast": "speedup_vs_best_library", "deterministic": "deterministic_speedup"}
"""For each mode, the result field that compares it with the best library."""
READ = "read"
"""The contender that only reads the matrix."""
IN_PLACE = "arc in place"
"""ARC overwriting its input, as ByzFL's implementation does."""
COUNTERPARTS = {IN_PLACE: "arc", "bucketing(from_rows=false)": "bucketing"}
"""For variants of torchbft's stages, the name of the equivalent in the libraries."""
CLEAR_PEAK = "5"
"""Writing this to ``clear_refs`` resets the peak resident set size (man 5 proc)."""
SHARE_OF_MEMORY = 0.6
"""The fraction of free memory that a measurement may use. Some libraries need 24x their input."""


class Point(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One measurement: a rule applied to n updates of d float32 coordinates.

    Attributes:
        repetitions: The minimum number of repetitions. Fast calls get more.
    """

    rule: str
    n: Annotated[int, msgspec.Meta(gt=0)]
    d: Annotated[int, msgspec.Meta(gt=0)]
    repetitions: int = 3

    @property
    def key(self) -> str:
        """The point's identifier in a results file."""
        return f"{self.rule} n={self.n} d={self.d}"

    @property
    def f(self) -> int:
        """The f that the rule is called with."""
        return benchmark_f(COUNTERPARTS.get(self.rule, self.rule), self.n)

    def subject(self) -> robust.Rule | robust.PreAggregation:
        """Return the rule or pre-aggregation stage to measure.

        Raises:
            PreconditionError: If the name is unknown.
        """
        if self.rule == robust.CentredClipping.name:
            return robust.CentredClipping(iterations=ITERATIONS)
        with suppress(PreconditionError):
            return get_stage("arc" if self.rule == IN_PLACE else self.rule)
        return robust.get(self.rule)


def load(name: str | Path) -> list[Point]:
    """Load the points of a grid from a path or by the name of a bundled grid.

    Raises:
        ConfigError: If the grid cannot be read or is invalid.
    """
    document = read_toml(name, EXAMPLES)
    axes = document.pop("axes", {})
    points = [convert_grid(row, Point) for row in expand_axes(document, axes)]
    supported = [point for point in points if point.subject().withstands(n=point.n, f=point.f)]
    for point in points:
        if all(other.rule != point.rule for other in supported):
            point.subject().check(n=point.n, f=point.f)
    return supported


def run(points: Sequence[Point], results: Results, report: Callable[[str], None]) -> None:
    """Measure the points that have no result yet, in one single-threaded subprocess.

    A result obtained with other libraries, versions or SIMD widths is measured again.

    Raises:
        ConfigError: If a measurement fails, typically for lack of memory.
    """
    current = versions()
    pending = [
        point for point in points if results.lines.get(point.key, {}).get("versions") != current
    ]
    if not pending:
        return
    with subprocess.Popen(
        [sys.executable, "-P", "-m", __name__, msgspec.json.encode(pending).decode()],
        env={**os.environ, "OMP_NUM_THREADS": "1"},
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout is not None
        for number, point in enumerate(pending, start=1):
            progress = f"{number} of {len(pending)}"
            with warn_if_slow(
                LONG_MS / 1e3, partial(report, f"{progress}: measuring {point.key}…")
            ):
                raw = process.stdout.readline()
            result = json.loads(raw) if raw else {"error": f"exit code {process.wait()}"}
            if "error" in result:
                raise ConfigError(
                    f"the measurement failed: {result['error']}",
                    code="measurement-failed",
                    where=point.key,
                    hint=f"the updates alone take {4e-9 * point.n * point.d:.2g} GB: free memory,"
                    " or use a smaller grid; earlier results are kept",
                )
            results.add(result | {"versions": current})
            report(f"{progress}: {format_result(result)}")


def cpu_ms(call: Call, updates_ND: torch.Tensor) -> float:
    """Return the CPU time of one call, or the wall time if the CPU clock did not advance.

    That happens with a coarse clock or in a virtual machine.
    """
    wall_start, start = time.perf_counter(), time.process_time()
    call(updates_ND)
    return 1e3 * (time.process_time() - start or time.perf_counter() - wall_start)


def peak_bytes(call: Call, updates_ND: torch.Tensor) -> int:
    """Return how far the resident set grew during a call, or 0 if that is unknown."""
    try:
        Path("/proc/self/clear_refs").write_text(CLEAR_PEAK)
        before = _status("VmRSS")
        call(updates_ND)
        return max(0, _status("VmHWM") - before)
    except OSError:
        return 0


def _status(field: str) -> int:
    lines = Path("/proc/self/status").read_text().splitlines()
    return 1024 * int(next(line for line in lines if line.startswith(field)).split()[1])


def _checked_cpu_ms(call: Call, updates_ND: torch.Tensor) -> float:
    """Return the CPU time of a first call, and raise ``ValueError`` if its result is not finite."""
    returned: list[Any] = []
    elapsed = cpu_ms(lambda x_ND: returned.append(call(x_ND)), updates_ND)
    outputs = returned[0] if isinstance(returned[0], list) else returned
    if not all(all_finite(torch.as_tensor(output)) for output in outputs):
        raise ValueError("the result is not finite")
    return elapsed


def _reason(error: Exception) -> str:
    return f"{type(error).__name__}: {error}"[:200]


def _ours(point: Point, updates_ND: torch.Tensor) -> dict[str, Call]:
    subject, call = point.subject(), partial[Any](robust.pre_aggregate)
    if isinstance(subject, robust.Rule):
        state = subject.init(point.d) | dict.fromkeys(subject.last.inputs, updates_ND[0])
        call = partial(subject, state=state or None, out=torch.empty(point.d))
    elif point.rule == IN_PLACE:
        call = partial(call, subject, out=updates_ND)
    else:
        call = partial(
            call, subject, out=torch.empty(subject.rows_after(point.n, point.f), point.d)
        )
    return {mode: partial(call, f=point.f, mode=mode) for mode in SPEEDUPS}


def _fill_random_(updates_ND: torch.Tensor) -> torch.Tensor:
    return updates_ND.normal_(generator=torch.Generator().manual_seed(len(updates_ND))).add_(0.1)


def _interleave(
    ours: dict[str, Call], others: dict[str, Call], updates_ND: torch.Tensor, repetitions: int
) -> tuple[dict[str, list[float]], dict[str, str]]:
    """Return each contender's call times in ms, and the error of each library that failed.

    The libraries run before each of torchbft's modes. Directly after the other mode, a mode would
    find its code in the CPU caches and run about 20 % faster on small updates.
    """
    before: dict[str, Call] = {READ: torch.sum, **others}
    order = [option for mode in ours.items() for option in (*before.items(), mode)]
    times: dict[str, list[float]] = {}
    failed: dict[str, str] = {}
    start, turns = time.process_time(), 0
    while turns <= repetitions or (
        turns < MAX_REPETITIONS and time.process_time() - start < ENOUGH_S
    ):
        for key, call in order:
            if key in failed or sum(times.get(key, ())) > LONG_MS:
                continue
            writes = updates_ND._version
            try:
                elapsed = (cpu_ms if key in times else _checked_cpu_ms)(call, updates_ND)
            except INPUT_ERRORS as error:
                if key not in others:
                    raise
                failed[key] = _reason(error)
            else:
                times.setdefault(key, []).append(elapsed)
            if updates_ND._version != writes:  # the call modified its input
                _fill_random_(updates_ND)
        turns += 1
    return times, failed


def measure(point: Point) -> dict[str, Any]:
    """Time a rule in both modes, a read pass and the libraries. The updates are seeded by n."""
    name, n, d, f = point.rule, point.n, point.d, point.f
    updates_ND = _fill_random_(torch.empty(n, d))
    ours = _ours(point, updates_ND)
    times, failed = _interleave(
        ours, libraries(COUNTERPARTS.get(name, name), n, f), updates_ND, point.repetitions
    )
    best = {key: min(seconds) for key, seconds in times.items()}
    others = [key for key in times if key not in (READ, *ours)]
    fastest = min(others, key=best.__getitem__, default=None)
    matrix = updates_ND.numel() * updates_ND.element_size()
    return {
        "key": point.key,
        "rule": name,
        "n": n,
        "f": f,
        "d": d,
        "cpu_ms": best["fast"],
        "passes": best["fast"] / best[READ],
        "read_ms": best[READ],
        "deterministic_ms": best["deterministic"],
        "deterministic_over_fast": best["deterministic"] / best["fast"],
        "peak_matrices": peak_bytes(ours["fast"], updates_ND) / matrix,
        "libraries_ms": {library: best[library] for library in others},
        "called_once": [library for library in others if len(times[library]) == 1],
        "failed": failed,
        "best_library": fastest,
        "speedup_vs_best_library": best[fastest] / best["fast"] if fastest else None,
        "deterministic_speedup": best[fastest] / best["deterministic"] if fastest else None,
    }


def versions() -> dict[str, str]:
    """Return the versions and CPU features that a result depends on."""
    info = {"python": platform.python_version(), "cpu": torch.backends.cpu.get_cpu_capability()}
    active = kernels.active()
    info["kernels"] = kernels.OFF if active is None else kernels.LEVELS[active.level]
    for package in ("torch", "numpy", "byzfl", "byzpy", "krum"):
        with suppress(PackageNotFoundError):
            info[package] = version(package)
    return info


def slower_than_libraries(results: Sequence[dict[str, Any]]) -> dict[str, list[str]]:
    """Return, for each mode, the keys of the results in which a library was faster."""
    return {
        mode: [result["key"] for result in results if (result[field] or 1.0) < 1.0]
        for mode, field in SPEEDUPS.items()
    }


def format_result(result: dict[str, Any]) -> str:
    """Format one result as a table row."""
    speedup = result["speedup_vs_best_library"]
    against = f"{speedup:6.2f}x {result['best_library']}" if speedup else "     – no library"
    if speedup:
        against += f", det {result['deterministic_speedup']:.2f}x"
    if result["best_library"] in result["called_once"]:
        against += " (called once)"
    if result.get("failed"):
        against += f" (failed: {', '.join(result['failed'])})"
    return (
        f"{result['rule']:27} n={result['n']:<3} f={result['f']:<2} d={result['d']:<9}"
        f" {result['cpu_ms']:8.2f} ms {result['passes']:6.1f} passes"
        f"  det {result['deterministic_over_fast']:4.1f}x"
        f"  {result['peak_matrices']:5.2f} matrices  {against}"
    )


def _limit_memory() -> None:
    """Limit the address space, so that a library fails before the machine runs out of memory."""
    with suppress(OSError):  # the size of the address space is known only on Linux
        limit = _status("VmSize") + int(SHARE_OF_MEMORY * psutil.virtual_memory().available)
        resource.setrlimit(resource.RLIMIT_AS, (limit, limit))


if __name__ == "__main__":
    torch.set_num_threads(1)
    _limit_memory()
    try:
        for requested in msgspec.json.decode(sys.argv[1], type=list[Point]):
            print(json.dumps(measure(requested)), flush=True)
    except INPUT_ERRORS as failure:
        print(json.dumps({"error": _reason(failure)}))
