"""CPU time of the aggregation rules, beside a pass over memory and beside other libraries.

One thread; contenders take turns in one process, and of each the least CPU time of some repetitions
counts, so that a loaded machine changes all alike. ``passes`` is time over that of reading the
matrix once; ``peak_matrices`` the memory used beside input and result, in input matrices (Linux).
``speedup_vs_best_library`` compares ``fast`` with the fastest library whose result is finite.

A grid is a TOML file:

    repetitions = 3
    [axes]                       # every combination runs
    rule = ["krum", "nnm+median", "nnm"]
    n = [10, 30]
    d = [1_000_000]

Combinations in which n is too small or too large for the rule are left out, unless all are.
"""

from __future__ import annotations

import itertools
import json
import os
import platform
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
import torch

from torchbft import robust
from torchbft.bench.grid import Results, read_toml
from torchbft.bench.libraries import ITERATIONS, Call, liars, libraries
from torchbft.primitives.errors import INPUT_ERRORS, ConfigError, PreconditionError
from torchbft.primitives.timers import warn_if_slow
from torchbft.tensors import kernels
from torchbft.tensors.aggregation.compose import get_stage
from torchbft.tensors.exact import all_finite

EXAMPLES = files("torchbft.bench") / "speeds"
MOST_REPETITIONS, ENOUGH_S = 50, 0.5
"""The least of many turns is steadier, and on short updates they cost nothing."""
LONG_MS = 5_000.0
"""Who has taken so long in all has had its turns: some libraries need minutes for one call."""
SPEEDUPS = {"fast": "speedup_vs_best_library", "deterministic": "deterministic_speedup"}
"""Where a result compares each mode with the best library."""
READ = "read"
"""The contender that only reads the matrix."""
IN_PLACE = "arc in place"
"""Overwrites its input, as ByzFL's does."""
COUNTERPARTS = {IN_PLACE: "arc", "bucketing(from_rows=false)": "bucketing"}
"""Variants of ours that do what the libraries do under the plain name."""
CLEAR_PEAK = "5"
"""Written to clear_refs it sets the peak of resident memory back (man 5 proc)."""
SHARE_OF_MEMORY = 0.6
"""Of what is free, for one process: some libraries ask for 24 times their input."""


class Point(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One row of the table: a rule on n updates of d float32 coordinates.

    repetitions: at least as many; more of what takes little time.
    """

    rule: str
    n: Annotated[int, msgspec.Meta(gt=0)]
    d: Annotated[int, msgspec.Meta(gt=0)]
    repetitions: int = 3

    @property
    def key(self) -> str:
        """Names it in a results file."""
        return f"{self.rule} n={self.n} d={self.d}"

    @property
    def f(self) -> int:
        """Liars that the rule is told of."""
        return liars(COUNTERPARTS.get(self.rule, self.rule), self.n)

    def subject(self) -> robust.Rule | robust.PreAggregation:
        """What is measured. Raises PreconditionError if nothing has that name."""
        if self.rule == robust.CentredClipping.name:
            return robust.CentredClipping(iterations=ITERATIONS)
        with suppress(PreconditionError):
            return get_stage("arc" if self.rule == IN_PLACE else self.rule)
        return robust.get(self.rule)


def load(name: str | Path) -> list[Point]:
    """The points of a grid file, or of a grid that comes with torchbft. Raises ConfigError."""
    read = read_toml(name, EXAMPLES)
    axes = read.pop("axes", {})
    try:
        combinations = itertools.product(*axes.values())
        rows = [{**read, **dict(zip(axes, values, strict=True))} for values in combinations]
        points = msgspec.convert(rows, list[Point])
    except (TypeError, AttributeError, msgspec.ValidationError) as error:
        message = f"expected a grid with the axes rule, n and d: {error}"
        raise ConfigError(message, code="invalid-grid", where=str(name)) from None
    fitting = [point for point in points if point.subject().withstands(n=point.n, f=point.f)]
    for point in points:
        if all(other.rule != point.rule for other in fitting):
            point.subject().check(n=point.n, f=point.f)
    return fitting


def run(points: Sequence[Point], results: Results, report: Callable[[str], None]) -> None:
    """Measure what has no result yet, one after another in a process of one thread.

    A result with other libraries, versions or vectors than there are now counts as none.
    """
    now = versions()
    left = [point for point in points if results.lines.get(point.key, {}).get("versions") != now]
    if not left:
        return
    with subprocess.Popen(
        [sys.executable, "-m", __name__, msgspec.json.encode(left).decode()],
        env={**os.environ, "OMP_NUM_THREADS": "1"},
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout is not None
        for number, point in enumerate(left, start=1):
            place = f"{number} of {len(left)}"
            with warn_if_slow(LONG_MS / 1e3, partial(report, f"{place}: measuring {point.key}…")):
                raw = process.stdout.readline()
            found = json.loads(raw) if raw else {"error": f"exit code {process.wait()}"}
            if "error" in found:
                raise ConfigError(
                    f"the measurement failed: {found['error']}",
                    code="measurement-failed",
                    where=point.key,
                    hint=f"the updates alone take {4e-9 * point.n * point.d:.2g} GB: free memory,"
                    " or use a smaller grid; earlier results are kept",
                )
            results.add(found | {"versions": now})
            report(f"{place}: {format_result(found)}")


def cpu_ms(call: Call, updates_ND: torch.Tensor) -> float:
    """CPU time of one call; the time that passed if that clock stood still, as a coarse one or a
    virtual machine's may."""
    began, start = time.perf_counter(), time.process_time()
    call(updates_ND)
    return 1e3 * (time.process_time() - start or time.perf_counter() - began)


def peak_bytes(call: Call, updates_ND: torch.Tensor) -> int:
    """Resident memory at its highest during the call, less that before; 0 where unknown."""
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


def usable(call: Call, updates_ND: torch.Tensor) -> float:
    """CPU time of a first call. Raises ValueError if it gives no numbers."""
    kept: list[Any] = []
    took = cpu_ms(lambda x_ND: kept.append(call(x_ND)), updates_ND)
    (found,) = kept
    if not all(
        all_finite(torch.as_tensor(x)) for x in (found if isinstance(found, list) else [found])
    ):
        raise ValueError("the result is not finite")
    return took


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


def _draw_(updates_ND: torch.Tensor) -> torch.Tensor:
    return updates_ND.normal_(generator=torch.Generator().manual_seed(len(updates_ND))).add_(0.1)


def _in_turns(
    ours: dict[str, Call], others: dict[str, Call], updates_ND: torch.Tensor, repetitions: int
) -> tuple[dict[str, list[float]], dict[str, str]]:
    """The time of each call in ms, and why libraries failed.

    The libraries run before each of our modes: right behind the other one a mode finds its code in
    the caches, and takes a fifth less on short updates.
    """
    before: dict[str, Call] = {READ: torch.sum, **others}
    order = [each for mode in ours.items() for each in (*before.items(), mode)]
    times: dict[str, list[float]] = {}
    failed: dict[str, str] = {}
    start, turns = time.process_time(), 0
    while turns <= repetitions or (
        turns < MOST_REPETITIONS and time.process_time() - start < ENOUGH_S
    ):
        for key, call in order:
            if key in failed or sum(times.get(key, ())) > LONG_MS:
                continue
            writes = updates_ND._version
            try:
                took = (cpu_ms if key in times else usable)(call, updates_ND)
            except INPUT_ERRORS as error:
                if key not in others:
                    raise
                failed[key] = _reason(error)
            else:
                times.setdefault(key, []).append(took)
            if updates_ND._version != writes:  # clipped in place
                _draw_(updates_ND)
        turns += 1
    return times, failed


def measure(point: Point) -> dict[str, Any]:
    """Time one rule in both modes, a read pass and the libraries, in turns. The seed is n."""
    name, n, d, f = point.rule, point.n, point.d, point.f
    updates_ND = _draw_(torch.empty(n, d))
    ours = _ours(point, updates_ND)
    times, failed = _in_turns(
        ours, libraries(COUNTERPARTS.get(name, name), n, f), updates_ND, point.repetitions
    )
    best = {key: min(each) for key, each in times.items()}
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
    """What ran."""
    found = {"python": platform.python_version(), "cpu": torch.backends.cpu.get_cpu_capability()}
    serving = kernels.active()
    found["kernels"] = kernels.OFF if serving is None else kernels.LEVELS[serving.level]
    for package in ("torch", "numpy", "byzfl", "byzpy", "krum"):
        with suppress(PackageNotFoundError):
            found[package] = version(package)
    return found


def slower_than_libraries(results: Sequence[dict[str, Any]]) -> dict[str, list[str]]:
    """For each mode, the keys of the results in which a library was faster."""
    return {
        mode: [result["key"] for result in results if (result[field] or 1.0) < 1.0]
        for mode, field in SPEEDUPS.items()
    }


def format_result(result: dict[str, Any]) -> str:
    """One row of the table."""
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


def _bound_memory() -> None:
    """Let a library run out of memory instead of the machine."""
    try:
        import resource

        words = Path("/proc/meminfo").read_text().split()
        free = 1024 * int(words[words.index("MemAvailable:") + 1])
        most = _status("VmSize") + int(SHARE_OF_MEMORY * free)
        resource.setrlimit(resource.RLIMIT_AS, (most, most))
    except (ImportError, OSError):
        return  # not Linux: nothing is known of memory there


if __name__ == "__main__":
    torch.set_num_threads(1)
    _bound_memory()
    try:
        for each in msgspec.json.decode(sys.argv[1], type=list[Point]):
            print(json.dumps(measure(each)), flush=True)
    except INPUT_ERRORS as failure:
        print(json.dumps({"error": _reason(failure)}))
