"""Expand a TOML grid into settings, run them, and append the results to a file.

A grid looks like this::

    [setting]                        # shared by all runs; see Setting
    steps = 300
    [axes]                           # every combination is run
    gamma = [0.0, 1.0]
    attack = ["sign_flip", { name = "alie", search = "line", label = "optimal_alie" }]
    seed = [0, 1, 2]
    [groups]                         # tables show each group's worst case; default: all attacks
    anchor = ["sign_flip", "optimal_alie"]
    [[targets]]                      # accuracies that the results are compared with
    gamma = 0.0
    group = "anchor"
    accuracy = 0.734

A setting is complete once its line is in the results file, so an interrupted grid can be resumed.

Example:
    >>> grid = parse({"setting": {"steps": 10}, "axes": {"seed": [0, 1]}})
    >>> [(setting.steps, setting.seed) for setting in grid.settings]
    [(10, 0), (10, 1)]
"""

from __future__ import annotations

import itertools
import json
import math
import os
import sys
from collections.abc import Callable, Collection, Generator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from contextlib import AbstractContextManager, closing, nullcontext, redirect_stdout
from dataclasses import dataclass, field
from importlib.resources import files
from importlib.resources.abc import Traversable
from multiprocessing import get_context
from pathlib import Path
from time import process_time
from typing import Annotated, Any

import msgspec

from torchbft.bench.setting import NO_ATTACK, Setting, parse_setting, varying_fields
from torchbft.primitives.children import safe_child_imports
from torchbft.primitives.errors import ConfigError, DecodeError, StorageError
from torchbft.primitives.machine import usable_cores
from torchbft.primitives.spelling import choices_hint, did_you_mean
from torchbft.primitives.toml import convert, decode_toml, read_text

MAX_RUNS = 100_000
"""A larger grid is assumed to be a typo."""
MAX_GRID_BYTES = 2**20
EXAMPLES = files("torchbft.bench") / "grids"
"""The directory of the bundled accuracy grids."""
Guard = Callable[[str], AbstractContextManager[object]]
"""Maps a rule's name to a context manager that wraps the rule's code, also in worker processes."""
_Fraction = Annotated[float, msgspec.Meta(ge=0.0, le=1.0)]


class _Target(msgspec.Struct, forbid_unknown_fields=True):
    gamma: float
    group: str
    accuracy: _Fraction
    rule: str | None = None
    without_attack: _Fraction = 0.0


class _GridFile(msgspec.Struct, forbid_unknown_fields=True):
    setting: dict[str, Any] = {}
    axes: dict[str, Any] = {}
    groups: dict[str, Any] = {}
    targets: tuple[_Target, ...] = ()


@dataclass(frozen=True)
class Grid:
    """A parsed grid file.

    Attributes:
        settings: All combinations of the axes, in order.
        groups: The attack labels of each group.
        targets: The ``[[targets]]`` tables, unchanged.
    """

    settings: tuple[Setting, ...]
    groups: dict[str, tuple[str, ...]]
    targets: tuple[dict[str, Any], ...]


def examples(directory: Traversable = EXAMPLES) -> list[str]:
    """Return the names of the bundled grids."""
    return sorted(path.name.removesuffix(".toml") for path in directory.iterdir())


def load(name: str | Path) -> Grid:
    """Load a grid from a path or by the name of a bundled grid.

    Raises:
        ConfigError: If the grid cannot be read or is invalid.
    """
    return parse(read_toml(name))


def read_toml(name: str | Path, directory: Traversable = EXAMPLES) -> dict[str, Any]:
    """Decode a TOML file, given its path or the name of a file in ``directory``.

    Raises:
        ConfigError: If the file cannot be read or is not TOML.
    """
    bundled = examples(directory)
    try:
        if str(name) in bundled:
            text = (directory / f"{name}.toml").read_text(encoding="utf-8")
        else:
            text = read_text(Path(name), MAX_GRID_BYTES)
        return decode_toml(text, dict[str, Any])
    except DecodeError as error:
        where = str(name)
        if os.path.isfile(name):
            raise ConfigError(
                error.what, code="invalid-grid", where=where, hint=error.hint
            ) from None
        hint = f"{did_you_mean(where, bundled)}pass a TOML file or one of: {', '.join(bundled)}"
        raise ConfigError(error.what, code="grid-not-found", where=where, hint=hint) from None


def parse(document: dict[str, Any]) -> Grid:
    """Build a grid from a decoded TOML document.

    Raises:
        ConfigError: If a table, axis, group or setting is invalid, or a target matches no result.
    """
    file = convert_grid(document, _GridFile)
    settings = tuple(map(parse_setting, expand_axes(file.setting, file.axes)))
    attacks = {setting.label: setting.attack for setting in settings}
    for setting in settings:
        if setting.attack != attacks[setting.label]:
            raise _invalid(f"two attacks have the label {setting.label!r}", "rename one of them")
    for name, labels in file.groups.items():
        if not (isinstance(labels, list | tuple) and labels):
            raise _invalid(f"groups.{name}: must be a non-empty list of attack labels")
        for label in labels:
            _check_is_run(f"groups.{name}", str(label), attacks)
    groups = {name: tuple(map(str, labels)) for name, labels in file.groups.items()}
    grid = Grid(settings, groups or {"all": tuple(attacks)}, tuple(document.get("targets", ())))
    _check_targets(grid, file.targets)
    return grid


def convert_grid[T](document: object, type_: type[T]) -> T:
    """Convert part of a grid to ``type_``. Raises ConfigError if it does not fit."""
    try:
        return convert(document, type_)
    except DecodeError as error:
        raise _invalid(error.what, error.hint) from None


def expand_axes(fixed: dict[str, Any], axes: object) -> list[dict[str, Any]]:
    """Return ``fixed`` with each combination of the axes' values.

    Raises:
        ConfigError: If an axis is not a list of values, or there are too many combinations.
    """
    if not isinstance(axes, dict):
        raise _invalid("axes must be a table", "write the axes under [axes]")
    if empty := [name for name, axis in axes.items() if not (isinstance(axis, list) and axis)]:
        raise _invalid(f"axes {empty} must be non-empty lists of values")
    if math.prod(map(len, axes.values())) > MAX_RUNS:
        raise _invalid(f"the axes have more than {MAX_RUNS} combinations")
    return [fixed | dict(zip(axes, row, strict=True)) for row in itertools.product(*axes.values())]


def _check_targets(grid: Grid, targets: Sequence[_Target]) -> None:
    """Reject a target that applies to no cell of the table, since it could never be missed."""
    fields = varying_fields(grid.settings)
    rows = dict.fromkeys(setting.row(fields) for setting in grid.settings)
    gammas = dict.fromkeys(str(setting.gamma) for setting in grid.settings)
    labels = dict.fromkeys(setting.label for setting in grid.settings)
    for index, target in enumerate(targets):
        _check_is_run(f"targets[{index}].gamma", str(target.gamma), gammas)
        _check_is_run(f"targets[{index}].group", target.group, grid.groups)
        if target.rule is not None:
            _check_is_run(f"targets[{index}].rule", target.rule, rows)
        if target.without_attack and NO_ATTACK not in labels:
            what = f"targets[{index}].without_attack: needs the attack {NO_ATTACK!r}"
            raise _invalid(what, "add it to the attack axis")


def _check_is_run(key: str, value: str, choices: Collection[str]) -> None:
    if value not in choices:
        raise _invalid(f"{key}: the grid has no {value[:80]!r}", choices_hint(value, choices))


def _invalid(message: str, hint: str = "") -> ConfigError:
    return ConfigError(message, code="invalid-grid", where="grid", hint=hint)


@dataclass(frozen=True)
class Results:
    """A JSON Lines file of results, indexed by the key of their setting."""

    path: Path
    lines: dict[str, dict[str, Any]] = field(default_factory=dict)

    @classmethod
    def open(cls, path: Path) -> Results:
        """Load the file if it exists, and truncate a partial last line left by an interruption.

        Raises:
            StorageError: If the file cannot be read.
            ConfigError: If a line is not a result.
        """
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
                document = json.loads(line)
                results.lines[document["key"]] = document
            except ValueError, KeyError, TypeError:
                message = f"line {number} is not a benchmark result; move the file away"
                raise ConfigError(message, code="invalid-results", where=str(path)) from None
        return results

    def add(self, line: dict[str, Any]) -> None:
        """Append one result to the file."""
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
    """Run the settings that have no result yet.

    Args:
        settings: The settings to complete.
        results: Receives each result as soon as it is available.
        jobs: The number of single-threaded processes, or 0 for one per core.
        report: Receives a progress line after each run.
        guard: Wraps the code of each rule.

    Raises:
        ConfigError: Before the first run, if a setting is invalid.
        PreconditionError: Before the first run, if a rule or attack does not fit its setting.
    """
    from torchbft.bench.training import check

    pending = [setting for setting in settings if setting.key not in results.lines]
    for setting in pending:
        with guard(setting.rule), redirect_stdout(sys.stderr):
            check(setting)
    fields = varying_fields(settings)
    # Closing the generator cancels the pending runs if this loop is interrupted.
    with closing(_run_all(pending, jobs or usable_cores(), guard)) as lines:
        for number, line in enumerate(lines, start=1):
            results.add(line)
            accuracy = "diverged" if line.get("diverged") else f"{100 * line['accuracy']:.1f} %"
            done = parse_setting(line["setting"])
            name = f"{done.row(fields)} γ={done.gamma} {done.label} seed {done.seed}"
            report(f"{number} of {len(pending)}: {name}: {accuracy}, {line['cpu_s']:.0f} s")


def _run_all(settings: list[Setting], jobs: int, guard: Guard) -> Generator[dict[str, Any]]:
    if jobs == 1 or len(settings) < 2:
        yield from (run_setting(setting, guard) for setting in settings)
        return
    from torchbft.pytorch.devices import start_method

    context = get_context(start_method())
    context.set_forkserver_preload(["torchbft.bench.training"])  # once, before any thread starts
    with safe_child_imports(), ProcessPoolExecutor(min(jobs, len(settings)), context) as pool:
        futures = [pool.submit(run_setting, setting, guard) for setting in settings]
        try:
            for future in as_completed(futures):
                yield future.result()
        finally:
            pool.shutdown(wait=False, cancel_futures=True)


def run_setting(setting: Setting, guard: Guard = nullcontext) -> dict[str, Any]:
    """Run one setting and return its line for the results file.

    Uses one thread, because a second one makes such small models up to ten times slower.
    """
    import torch

    from torchbft.bench.training import train

    key = setting.key  # computed first, because the rule's file may be edited during the run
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
