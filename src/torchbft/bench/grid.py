"""Grids: a TOML file of axes becomes settings, and settings become lines of a results file.

    [setting]                        # the same in every run; see ``Setting``
    steps = 300
    [axes]                           # every combination runs
    gamma = [0.0, 1.0]
    attack = ["sign_flip", { name = "alie", search = "line", label = "optimal_alie" }]
    seed = [0, 1, 2]
    [groups]                         # worst cases are taken over each group; without: over all
    anchor = ["sign_flip", "optimal_alie"]
    [[targets]]                      # what a table is compared with
    gamma = 0.0
    group = "anchor"
    accuracy = 0.734

A run is done once its line is in the results file; a second start does the rest.
"""

from __future__ import annotations

import itertools
import json
import os
import sys
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from contextlib import AbstractContextManager, closing, nullcontext, redirect_stdout
from dataclasses import dataclass, field
from importlib.resources import files
from importlib.resources.abc import Traversable
from multiprocessing import get_context
from pathlib import Path
from time import process_time
from typing import Any

import msgspec

from torchbft.bench.setting import Setting, settings_of, varying
from torchbft.primitives.errors import ConfigError, DecodeError, StorageError
from torchbft.primitives.toml import decode_toml

MAX_RUNS = 100_000
"""Of one grid; more is a typing error."""
EXAMPLES = files("torchbft.bench") / "grids"
"""Files that come with torchbft."""
Guard = Callable[[str], AbstractContextManager[object]]
"""Given the name of a rule, stands around its code, in whichever process that runs."""


@dataclass(frozen=True)
class Grid:
    """All settings of a file, in order; groups of attacks' labels by name; targets as they stand
    in the file."""

    settings: tuple[Setting, ...]
    groups: dict[str, tuple[str, ...]]
    targets: tuple[dict[str, Any], ...]


def examples(folder: Traversable = EXAMPLES) -> list[str]:
    """The names of the grids that come with torchbft."""
    return sorted(place.name.removesuffix(".toml") for place in folder.iterdir())


def load(name: str | Path) -> Grid:
    """The grid of a file, or of one that comes with torchbft. Raises ConfigError."""
    return parse(read_toml(name))


def read_toml(name: str | Path, folder: Traversable = EXAMPLES) -> dict[str, Any]:
    """What a TOML file holds, or one of a folder by its name. Raises ConfigError."""
    known = examples(folder)
    place = folder / f"{name}.toml" if str(name) in known else Path(name)
    try:
        return decode_toml(place.read_text(encoding="utf-8"), dict[str, Any])
    except OSError as error:
        raise ConfigError(
            f"cannot read the grid ({error.strerror})",
            code="grid-not-found",
            where=str(name),
            hint=f"pass a TOML file or a bundled grid: {', '.join(known)}",
        ) from None
    except (UnicodeDecodeError, DecodeError) as error:
        raise ConfigError(
            f"not valid TOML: {error}", code="invalid-grid", where=str(name)
        ) from None


def parse(read: dict[str, Any]) -> Grid:
    """The grid of a decoded file. Raises ConfigError and names what is wrong."""
    axes: dict[str, list[Any]] = read.get("axes", {})
    if unknown := sorted(set(read) - {"setting", "axes", "groups", "targets"}):
        raise _invalid(f"unknown tables {unknown}; expected setting, axes, groups and targets")
    if empty := [name for name, axis in axes.items() if not (isinstance(axis, list) and axis)]:
        raise _invalid(f"axes {empty} must be non-empty lists of values")
    combinations = list(itertools.islice(itertools.product(*axes.values()), MAX_RUNS + 1))
    if len(combinations) > MAX_RUNS:
        raise _invalid(f"the axes have more than {MAX_RUNS} combinations")
    fixed = read.get("setting", {})
    settings = tuple(
        settings_of({**fixed, **dict(zip(axes, values, strict=True))}) for values in combinations
    )
    groups = {name: tuple(labels) for name, labels in read.get("groups", {}).items()}
    labels = tuple(dict.fromkeys(setting.label for setting in settings))
    if missing := sorted({label for group in groups.values() for label in group} - {*labels}):
        raise _invalid(f"groups refer to attacks that the grid does not run: {missing}")
    return Grid(settings, groups or {"all": labels}, tuple(read.get("targets", ())))


def _invalid(message: str) -> ConfigError:
    return ConfigError(message, code="invalid-grid", where="grid")


@dataclass(frozen=True)
class Results:
    """What a results file holds, by the key of the setting."""

    path: Path
    lines: dict[str, dict[str, Any]] = field(default_factory=dict)

    @classmethod
    def open(cls, path: Path) -> Results:
        """Read what is there. A last line without an end, of a run that was stopped, is cut off."""
        results = cls(path)
        try:
            raw = path.read_bytes() if path.exists() else b""
            if raw and not raw.endswith(b"\n"):
                raw = raw[: raw.rfind(b"\n") + 1]
                path.write_bytes(raw)
        except OSError as error:
            message = f"cannot read the results ({error.strerror})"
            raise StorageError(message, code="unreadable-results", where=str(path)) from None
        for number, line in enumerate(raw.splitlines(), start=1):
            try:
                read = json.loads(line)
                results.lines[read["key"]] = read
            except (ValueError, KeyError, TypeError):
                message = f"line {number} is not a benchmark result; move the file away"
                raise ConfigError(message, code="invalid-results", where=str(path)) from None
        return results

    def add(self, line: dict[str, Any]) -> None:
        """Append one result; it is there once this returns."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with self.path.open("a", encoding="utf-8") as file:
            file.write(json.dumps(line) + "\n")
        self.lines[line["key"]] = line


def run(
    settings: Sequence[Setting],
    results: Results,
    *,
    jobs: int = 0,
    report: Callable[[str], None] = lambda text: None,
    guard: Guard = nullcontext,
) -> None:
    """Run the settings that have no result yet; ``jobs`` processes of one thread, 0: all cores.

    Raises before the first run if one of them cannot be carried out.
    """
    from torchbft.bench.training import check

    left = [setting for setting in settings if setting.key not in results.lines]
    for setting in left:
        with guard(setting.rule), redirect_stdout(sys.stderr):
            check(setting)
    fields = varying(settings)
    with closing(_lines(left, jobs or os.cpu_count() or 1, guard)) as lines:  # or others run on
        for number, line in enumerate(lines, start=1):
            results.add(line)
            shown = "diverged" if line.get("diverged") else f"{100 * line['accuracy']:.1f} %"
            done = settings_of(line["setting"])
            name = f"{done.row(fields)} γ={done.gamma} {done.label} seed {done.seed}"
            report(f"{number} of {len(left)}: {name}: {shown}, {line['cpu_s']:.0f} s")


def _lines(
    settings: list[Setting], jobs: int, guard: Guard
) -> Generator[dict[str, Any], None, None]:
    if jobs == 1 or len(settings) < 2:
        yield from (one(setting, guard) for setting in settings)
        return
    context = get_context("forkserver")  # torch is loaded once, in a process that never used it
    context.set_forkserver_preload(["torchbft.bench.training"])
    with ProcessPoolExecutor(min(jobs, len(settings)), context) as pool:
        futures = [pool.submit(one, setting, guard) for setting in settings]
        try:
            for future in as_completed(futures):
                yield future.result()
        finally:
            pool.shutdown(wait=False, cancel_futures=True)


def one(setting: Setting, guard: Guard = nullcontext) -> dict[str, Any]:
    """Run one setting; its line for the results file.

    On one thread: models this small only wait for a second one, up to ten times as long.
    """
    import torch

    from torchbft.bench.training import train

    key = setting.key  # now, since the file of a rule may be edited meanwhile
    start, threads = process_time(), torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        with guard(setting.rule), redirect_stdout(sys.stderr):
            outcome = train(setting)
    finally:
        torch.set_num_threads(threads)
    return {
        "key": key,
        "setting": msgspec.to_builtins(setting),
        "accuracy": outcome.accuracy,
        "diverged": outcome.diverged,
        "attack_success_rate": outcome.attack_success_rate,
        "cpu_s": round(process_time() - start, 2),
    }
