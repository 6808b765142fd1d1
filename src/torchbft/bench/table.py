"""Tables of results: mean over seeds, worst case over a group of attacks, beside the targets."""

from __future__ import annotations

import math
import statistics
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from torchbft.bench.grid import Grid
from torchbft.bench.setting import NO_ATTACK, varying


@dataclass(frozen=True)
class Measured:
    """Accuracy in percent over some seeds: mean, and standard error of the mean (None of one)."""

    accuracy: float
    error: float | None
    seeds: int
    attack_success_rate: float | None = None

    def __str__(self) -> str:
        return f"{self.accuracy:.1f}" + ("" if self.error is None else f" ±{self.error:.1f}")


@dataclass(frozen=True)
class AccuracyCell:
    """One row and column: what each attack left, and the worst of each group, by name."""

    row: str
    gamma: float
    attacks: dict[str, Measured]
    worst: dict[str, str]

    def worst_case(self, group: str) -> Measured | None:
        """What the worst attack of a group left; None while one of them is missing."""
        return self.attacks[self.worst[group]] if group in self.worst else None


def measured(lines: Iterable[Mapping[str, Any]]) -> Measured:
    """Of the results of one setting with several seeds."""
    found = list(lines)
    values = [100.0 * line["accuracy"] for line in found]
    error = statistics.stdev(values) / math.sqrt(len(values)) if len(values) > 1 else None
    rates = [line["attack_success_rate"] for line in found]
    known = [100.0 * rate for rate in rates if rate is not None]
    return Measured(
        statistics.fmean(values), error, len(values), statistics.fmean(known) if known else None
    )


def build_cells(grid: Grid, lines: Mapping[str, Mapping[str, Any]]) -> list[AccuracyCell]:
    """The table, row by row. Results that are missing are left out, and worst cases with them: one
    over fewer seeds would look better, or worse."""
    shown = varying(grid.settings)
    found: dict[tuple[str, float], dict[str, list[Mapping[str, Any]]]] = {}
    wanted = Counter((each.row(shown), each.gamma, each.label) for each in grid.settings)
    for setting in grid.settings:
        place = found.setdefault((setting.row(shown), setting.gamma), {})
        if setting.key in lines:
            place.setdefault(setting.label, []).append(lines[setting.key])
    return [
        _cell(
            grid, row, gamma, {label: measured(runs) for label, runs in by_attack.items()}, wanted
        )
        for (row, gamma), by_attack in found.items()
    ]


def _cell(
    grid: Grid,
    row: str,
    gamma: float,
    attacks: dict[str, Measured],
    wanted: Counter[tuple[str, float, str]],
) -> AccuracyCell:
    whole = {label for label in attacks if attacks[label].seeds == wanted[row, gamma, label]}
    worst = {
        group: min(labels, key=lambda label: attacks[label].accuracy)
        for group, labels in grid.groups.items()
        if whole >= {*labels}
    }
    return AccuracyCell(row, gamma, attacks, worst)


def format_table(grid: Grid, table: list[AccuracyCell]) -> str:
    """The table for people: worst cases first, then every attack."""
    gammas = sorted({cell.gamma for cell in table})
    rows = list(dict.fromkeys(cell.row for cell in table))
    at = {(cell.row, cell.gamma): cell for cell in table}
    width = max(map(len, rows), default=0)
    parts = []
    for group in grid.groups:
        head = f"worst of {group} (accuracy in percent, at γ = {', '.join(map(str, gammas))})"
        parts += [head, *(_line(row, width, gammas, at, group) for row in rows), ""]
    for cell in table:
        shown = ", ".join(
            f"{label} {value}" + opened(value) for label, value in sorted(cell.attacks.items())
        )
        parts.append(f"{cell.row:{width}}  γ={cell.gamma}: {shown}")
    return "\n".join(parts)


def opened(value: Measured) -> str:
    """What to say behind the accuracy under a backdoor, which that does not show."""
    rate = value.attack_success_rate
    return "" if rate is None else f" (succeeds {rate:.1f} %)"


def _line(
    row: str,
    width: int,
    gammas: list[float],
    at: Mapping[tuple[str, float], AccuracyCell],
    group: str,
) -> str:
    shown = []
    for gamma in gammas:
        cell = at.get((row, gamma))
        worst = None if cell is None else cell.worst_case(group)
        named = "" if cell is None else cell.worst.get(group, "")
        shown.append(f"{'–' if worst is None else str(worst):>11} {named:14}")
    return f"{row:{width}}  " + "  ".join(shown)


def check_targets(grid: Grid, table: list[AccuracyCell]) -> list[dict[str, Any]]:
    """Each target beside what was measured for its row, and whether it was reached."""
    judged = []
    for target in grid.targets:
        for cell in table:
            fits = target["gamma"] == cell.gamma and target.get("rule", cell.row) == cell.row
            worst = cell.worst_case(str(target["group"])) if fits else None
            if worst is None:
                continue
            none = cell.attacks.get(NO_ATTACK)
            wanted, honest = 100.0 * target["accuracy"], 100.0 * target.get("without_attack", 0.0)
            judged.append(
                {
                    "row": cell.row,
                    "gamma": cell.gamma,
                    "group": target["group"],
                    "worst_case_accuracy": worst.accuracy,
                    "standard_error": worst.error,
                    "seeds": worst.seeds,
                    "target": wanted,
                    "without_attack": none and none.accuracy,
                    "without_attack_target": honest,
                    "reached": worst.accuracy >= wanted
                    and (not honest or (none is not None and none.accuracy >= honest)),
                }
            )
    return judged
