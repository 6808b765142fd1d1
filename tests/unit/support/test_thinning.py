"""Covering sets cover, and every case runs either in CI or in ``make test-release``."""

import math
import os
import re
import subprocess
import sys
from itertools import combinations, product
from pathlib import Path

import pytest

from thinning import covering_set

SUPPORT = Path(__file__).parents[2] / "support"
GRID = """
import pytest
from thinning import further, seeds

@pytest.mark.covering
@pytest.mark.parametrize("letter", "abc")
@pytest.mark.parametrize(("one", "two"), [(1, 2), (3, 4)])
def test_grid(letter, one, two): ...

@pytest.mark.parametrize("seed", seeds(1, 3))
def test_seeds(seed): ...

def test_plain(): ...
"""


def combinations_in(rows, strength):
    return {found for row in rows for found in combinations(enumerate(row), strength)}


@pytest.mark.parametrize(
    ("sizes", "strength"), [((7, 2), 1), ((2, 3, 5), 1), ((5, 4, 2), 2), ((3,) * 4, 2)]
)
def test_a_covering_set_is_small_and_holds_every_combination(sizes, strength):
    rows = [*product(*map(range, sizes))]
    chosen = [rows[index] for index in sorted(covering_set(rows, strength))]
    assert combinations_in(chosen, strength) == combinations_in(rows, strength)
    assert combinations_in(chosen[:1], strength) != combinations_in(rows, strength)
    # A row holds one combination of the longest axes.
    least = math.prod(sorted(sizes)[-strength:])
    assert least <= len(chosen) < 2 * least


def test_the_values_of_a_short_axis_take_turns():
    rows = [*product(range(6), "ab")]
    assert sorted(rows[index][1] for index in covering_set(rows, 1)) == [*"aaabbb"]


def test_a_costly_row_is_chosen_only_for_what_no_other_holds():
    rows = [*product(["costly", "cheap"], "abc")]
    chosen = covering_set(rows, 1, lambda index: rows[index][0] == "costly")
    assert sorted(rows[index][0] for index in chosen) == ["cheap"] * 3 + ["costly"]


def collect(directory, source, case="", release=""):
    """Return the exit code of a collection, and the cases that it lists."""
    (directory / "test_it.py").write_text(source)
    variables = {"PYTHONPATH": str(SUPPORT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "thinning", "--co", "-q", f"test_it.py{case}"],
        cwd=directory,
        env=os.environ | variables | {"TEST_RELEASE": release},
        capture_output=True,
        text=True,
    )
    return done.returncode, re.findall(r"(?m)^test_it\.py::test_(\S+)$", done.stdout)


def test_each_case_runs_either_usually_or_for_a_release(tmp_path):
    _, usual = collect(tmp_path, GRID)
    _, release = collect(tmp_path, GRID, release="1")
    assert usual == ["grid[1-2-a]", "grid[1-2-c]", "grid[3-4-b]", "seeds[0]", "plain"]
    assert release == ["grid[1-2-b]", "grid[3-4-a]", "grid[3-4-c]", "seeds[1]", "seeds[2]"]


def test_a_further_case_runs_if_it_is_named(tmp_path):
    assert collect(tmp_path, GRID, "::test_seeds[2]") == (0, ["seeds[2]"])


@pytest.mark.parametrize(
    ("right", "wrong"),
    [
        ("seeds(1, 3)", "seeds(0, 3)"),
        ("covering", "covering(pair=True)"),
        ("covering", "covering(pairs=True)"),
        ("def test_plain", "@pytest.mark.covering\ndef test_plain"),
    ],
    ids=["no case in CI", "unknown argument", "pairs of two marks", "no parameters"],
)
def test_a_mistake_is_rejected(right, wrong, tmp_path):
    code, _ = collect(tmp_path, GRID.replace(right, wrong))
    assert code == pytest.ExitCode.USAGE_ERROR
