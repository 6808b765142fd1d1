"""The examples in ``docs/reference/rules.md`` run, and its tables match the code."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from torchbft import robust
from torchbft.primitives.errors import PreconditionError

PAGE = Path(__file__).parents[4] / "docs" / "reference" / "rules.md"
CLASSES = [kind for kind in vars(robust).values() if isinstance(kind, type)]
STAGES = {getattr(k, "name", "") for k in CLASSES if issubclass(k, robust.PreAggregation)}
N, F = 13, 3


def table(header: str) -> list[list[str]]:
    """Return the cells of each row of the table whose header starts like this."""
    lines = PAGE.read_text().splitlines()
    (start,) = (number for number, line in enumerate(lines) if line.startswith(header))
    rows = lines[start + 2 : lines.index("", start)]
    return [[cell.strip() for cell in row.split("|")[1:-1]] for row in rows]


def kappa(name: str) -> float | None:
    """Return κ for a rule, or for a pre-aggregation followed by a trimmed mean."""
    try:
        rule = robust.get(f"{name}+trimmed_mean" if name in STAGES else name)
    except PreconditionError:  # it needs a function or a threshold
        return None
    return rule.kappa(N, F) if rule.withstands(n=N, f=F) else None


def expected_row(name: str) -> list[str]:
    found, value = robust.describe(name), kappa(name)
    assert found.proven or value is None, "a bound that is computed is also documented"
    facts = [f"`{name}`", found.need, found.proven, f"{value:.1f}" if value else "", found.cost]
    return [fact.replace("``", "`") or "–" for fact in facts]


def test_the_guarantee_tables_match_the_registry() -> None:
    rows = table("| Rule | Requires |") + table("| Pre-aggregation | Requires |")
    assert rows == [expected_row(name) for name in robust.known()]


def test_every_rule_has_a_summary_and_a_paper() -> None:
    rows = table("| Rule | Class |") + table("| Pre-aggregation | Class |")
    assert [row[0] for row in rows] == [f"`{name}`" for name in robust.known()]
    for (_, cls, summary, paper), name in zip(rows, robust.known(), strict=True):
        assert getattr(robust, cls.strip("`")).name == name
        assert summary
        assert paper == "–" if name == "mean" else paper in robust.describe(name).source


def test_the_parameter_table_matches_the_constructors() -> None:
    documented: dict[str, list[str]] = {}
    for name, parameter, _ in table("| Name | Parameter |"):
        documented.setdefault(name.strip("`"), []).append(parameter.strip("`").replace('"', "'"))
    described = {name: robust.describe(name).parameters for name in robust.known()}
    assert documented == {name: text.split(", ") for name, text in described.items() if text}


def test_the_quoted_kappa_of_the_default_rule_is_current() -> None:
    assert f"κ = {kappa('norm_scaling+min_covariance'):.1f}" in PAGE.read_text()


def test_the_examples_run_in_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    namespace: dict[str, Any] = {}
    blocks = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    assert blocks
    for code in blocks:
        exec(compile(code, str(PAGE), "exec"), namespace)
