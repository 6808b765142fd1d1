"""``docs/aggregation.md`` runs as it stands, and says of each rule what the registry says."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path
from typing import Any

import pytest

from torchbft import robust
from torchbft.bench import grid, training
from torchbft.primitives.errors import PreconditionError

PAGE = Path(__file__).parents[4] / "docs" / "aggregation.md"
HEAD = "| rule | need | proven | cost |"
BLOCK = re.compile(r"<!-- test: (\w+) -->\n```\w+\n(.*?)```", re.DOTALL)
KINDS = [kind for kind in vars(robust).values() if isinstance(kind, type)]
STAGES = {getattr(k, "name", "") for k in KINDS if issubclass(k, robust.PreAggregation)}
N, F = 13, 3


def row(name: str) -> str:
    """What the page must say of a rule, or of a pre-aggregation before a trimmed mean."""
    shown, kappa = name, None
    if name in STAGES:
        shown = f"{name}+trimmed_mean"
    try:
        rule = robust.get(shown)
        kappa = rule.kappa(N, F) if rule.withstands(n=N, f=F) else None
    except PreconditionError:  # a function or a threshold is missing
        pass
    found = robust.describe(name)
    assert found.proven or kappa is None, "a bound that is computed is also stated"
    need = found.need.replace("``", "`")
    return f"| `{shown}` | {need} | {'–' if kappa is None else f'{kappa:.1f}'} | {found.cost} |"


def table(text: str) -> list[str]:
    lines = text.splitlines()
    rest = lines[lines.index(HEAD) + 2 :]
    return rest[: rest.index("")]


def test_the_table_repeats_the_registry() -> None:
    assert table(PAGE.read_text()) == [row(name) for name in robust.known()]


def test_the_python_blocks_run_one_after_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    space: dict[str, Any] = {}
    blocks = [code for name, code in BLOCK.findall(PAGE.read_text()) if name == "robust"]
    assert len(blocks) == PAGE.read_text().count("```python") == 7
    for code in blocks:
        exec(compile(code, str(PAGE), "exec"), space)


def test_the_grid_of_the_page_is_one() -> None:
    (text,) = [code for name, code in BLOCK.findall(PAGE.read_text()) if name == "grid"]
    found = grid.parse(tomllib.loads(text))
    assert {type(training._attack(each)).__name__ for each in found.settings} >= {
        "SignFlip",
        "ALittleIsEnough",
    }
    assert len(found.settings) == 2 * 2 * 3 * 3
    for name in grid.examples():
        assert f"`{name}`" in PAGE.read_text(), "every grid that is shipped is named"
