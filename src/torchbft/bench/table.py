"""Accuracy tables: means over seeds, worst cases over groups of attacks, and target checks."""

from __future__ import annotations

import math
import statistics
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from torchbft.bench.grid import Grid
from torchbft.bench.setting import NO_ATTACK, varying_fields


@dataclass(frozen=True)
class MeanAccuracy:
    """Accuracy over several seeds, in percent.

    Attributes:
        accuracy: The mean.
        error: The standard error of the mean, or None for a single seed.
        seeds: The number of seeds.
        attack_success_rate: The mean success rate of a backdoor, if the attack is one.
    """

    accuracy: float
    error: float | None
    seeds: int
    attack_success_rate: float | None = None

    def __str__(self) -> str:
        return f"{self.accuracy:.1f}" + ("" if self.error is None else f" ±{self.error:.1f}")


@dataclass(frozen=True)
class AccuracyCell:
    """The results for one row (a rule) and one column (a value of gamma).

    Attributes:
        attacks: The accuracy under each attack, by label.
        worst: The label of each group's worst attack, for groups whose results are complete.
    """

    row: str
    gamma: float
    attacks: dict[str, MeanAccuracy]
    worst: dict[str, str]

    def worst_case(self, group: str) -> MeanAccuracy | None:
        """Return the accuracy under the group's worst attack, or None if results are missing."""
        return self.attacks[self.worst[group]] if group in self.worst else None


def summarize(lines: Iterable[Mapping[str, Any]]) -> MeanAccuracy:
    """Summarize the results of one setting over its seeds."""
    results = list(lines)
    values = [100.0 * line["accuracy"] for line in results]
    error = statistics.stdev(values) / math.sqrt(len(values)) if len(values) > 1 else None
    rates = [line["attack_success_rate"] for line in results]
    known = [100.0 * rate for rate in rates if rate is not None]
    return MeanAccuracy(
        statistics.fmean(values), error, len(values), statistics.fmean(known) if known else None
    )


def build_cells(grid: Grid, lines: Mapping[str, Mapping[str, Any]]) -> list[AccuracyCell]:
    """Build the table row by row from the results that exist.

    A group has no worst case until all its results exist, because one computed from fewer seeds or
    attacks would be misleading.
    """
    fields = varying_fields(grid.settings)
    results: dict[tuple[str, float], dict[str, list[Mapping[str, Any]]]] = {}
    wanted = Counter(
        (setting.row(fields), setting.gamma, setting.label) for setting in grid.settings
    )
    for setting in grid.settings:
        by_label = results.setdefault((setting.row(fields), setting.gamma), {})
        if setting.key in lines:
            by_label.setdefault(setting.label, []).append(lines[setting.key])
    cells = []
    for (row, gamma), by_attack in results.items():
        attacks = {label: summarize(runs) for label, runs in by_attack.items()}
        complete = {label for label in attacks if attacks[label].seeds == wanted[row, gamma, label]}
        worst = {
            group: min(labels, key=lambda label: attacks[label].accuracy)
            for group, labels in grid.groups.items()
            if complete >= {*labels}
        }
        cells.append(AccuracyCell(row, gamma, attacks, worst))
    return cells


def format_table(grid: Grid, table: list[AccuracyCell]) -> str:
    """Format the table as text: first the worst cases, then every attack."""
    gammas = sorted({cell.gamma for cell in table})
    rows = list(dict.fromkeys(cell.row for cell in table))
    at = {(cell.row, cell.gamma): cell for cell in table}
    width = max(map(len, rows), default=0)
    parts = []
    for group in grid.groups:
        head = f"worst of {group} (accuracy in percent, at γ = {', '.join(map(str, gammas))})"
        parts.append(head)
        for row in rows:
            columns = [_format_worst(at.get((row, gamma)), group) for gamma in gammas]
            parts.append("  ".join([f"{row:{width}}", *columns]))
        parts.append("")
    for cell in table:
        entries = ", ".join(
            f"{label} {value}" + format_success_rate(value)
            for label, value in sorted(cell.attacks.items())
        )
        parts.append(f"{cell.row:{width}}  γ={cell.gamma}: {entries}")
    return "\n".join(parts)


def format_success_rate(value: MeanAccuracy) -> str:
    """Return a suffix with a backdoor's success rate, which accuracy alone does not show."""
    rate = value.attack_success_rate
    return "" if rate is None else f" (succeeds {rate:.1f} %)"


def _format_worst(cell: AccuracyCell | None, group: str) -> str:
    if cell is None or group not in cell.worst:
        return f"{'–':>11} {'':14}"
    return f"{cell.worst_case(group)!s:>11} {cell.worst[group]:14}"


def check_targets(grid: Grid, table: list[AccuracyCell]) -> list[dict[str, Any]]:
    """Compare each target with the measured worst case of every row that it applies to."""
    checks = []
    for target in grid.targets:
        for cell in table:
            applies = target["gamma"] == cell.gamma and target.get("rule", cell.row) == cell.row
            worst = cell.worst_case(str(target["group"])) if applies else None
            if worst is None:
                continue
            baseline = cell.attacks.get(NO_ATTACK)
            wanted, honest = 100.0 * target["accuracy"], 100.0 * target.get("without_attack", 0.0)
            checks.append(
                {
                    "row": cell.row,
                    "gamma": cell.gamma,
                    "group": target["group"],
                    "worst_case_accuracy": worst.accuracy,
                    "standard_error": worst.error,
                    "seeds": worst.seeds,
                    "target": wanted,
                    "without_attack": baseline and baseline.accuracy,
                    "without_attack_target": honest,
                    "reached": worst.accuracy >= wanted
                    and (not honest or (baseline is not None and baseline.accuracy >= honest)),
                }
            )
    return checks
