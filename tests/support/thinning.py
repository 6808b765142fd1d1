"""Moves further combinations, seeds and examples of a test to ``make test-release``.

- ``@pytest.mark.covering`` on stacked ``parametrize`` marks runs each value of each mark at least
  once, and ``@pytest.mark.covering(pairs=True)`` each pair of values.
- ``seeds`` and ``further`` mark single cases.
- ``examples`` gives a Hypothesis test two numbers of examples.

The cases that are left out have the mark ``release``. With ``TEST_RELEASE=1``, only they run.
"""

import heapq
import os
from collections import Counter, defaultdict
from itertools import combinations

import pytest
from hypothesis import settings

IS_RELEASE = os.environ.get("TEST_RELEASE") == "1"


def further(*values):
    """Return a case of ``parametrize`` that only ``make test-release`` runs."""
    return pytest.param(*values, marks=pytest.mark.release)


def seeds(count, in_release):
    """Return the seeds below ``count``, and those below ``in_release`` as further cases."""
    assert count < in_release, f"seeds({count}, {in_release}) has no further seed"
    return [*range(count), *map(further, range(count, in_release))]


def examples(count, in_release):
    """Return a decorator for a seeded Hypothesis test, which a release runs with more examples."""
    chosen = in_release if IS_RELEASE else count
    seeded = settings(max_examples=chosen, derandomize=True, database=None)
    if IS_RELEASE:
        return lambda test: pytest.mark.release(seeded(test))
    return seeded


def covering_set(rows, strength, is_costly=lambda index: False):
    """Choose rows greedily until they hold every combination of ``strength`` values.

    Args:
        rows: Each case, as a tuple with one value per axis.
        strength: 1 for single values, 2 for pairs.
        is_costly: Whether to choose the row at an index only after all others.

    Returns:
        The indices of the chosen rows.
    """
    holds = [set(combinations(enumerate(row), strength)) for row in rows]
    covered, uses, chosen = set(), Counter(), set()

    def rank(index):
        # Among equals, prefer rare values, so that the values of a short axis take turns.
        usage = sum(uses[value] for value in enumerate(rows[index]))
        return is_costly(index), -len(holds[index] - covered), usage, index

    queue = sorted(map(rank, range(len(rows))))
    while queue:
        best = heapq.heappop(queue)
        index = best[-1]
        if holds[index] <= covered:
            continue
        if (current := rank(index)) != best:  # a rank only ever gets worse
            heapq.heappush(queue, current)
            continue
        chosen.add(index)
        covered |= holds[index]
        uses.update(enumerate(rows[index]))
    return chosen


def _strength_of(case, mark):
    if mark.args or mark.kwargs.keys() - {"pairs"}:
        raise pytest.UsageError(f"{case.nodeid}: the only argument of covering is pairs=True")
    strength = 2 if mark.kwargs.get("pairs") else 1
    if len([*case.iter_markers("parametrize")]) <= strength:
        raise pytest.UsageError(f"{case.nodeid}: covering needs {strength + 1} parametrize marks")
    return strength


def _mark_uncovered(cases, strength):
    cases = [case for case in cases if not case.get_closest_marker("release")]
    rows = [tuple(case.callspec._idlist) for case in cases]  # one id per parametrize mark
    is_slow = [case.get_closest_marker("slow") is not None for case in cases]
    chosen = covering_set(rows, strength, is_slow.__getitem__)
    for index, case in enumerate(cases):
        if index not in chosen:
            case.add_marker("release")


def _by_function(items):
    functions = defaultdict(list)
    for item in items:
        functions[item.parent, item.originalname].append(item)
    return functions.values()


@pytest.hookimpl(tryfirst=True)  # before -k and -m, so that they do not change a covering set
def pytest_collection_modifyitems(config, items):
    """Keep either the cases for a release or the others, and any that is named by its id."""
    ids = [*config.args]
    if config.getoption("lf", False):  # --last-failed names its cases too
        ids += config.cache.get("cache/lastfailed", {})
    named = {each.partition("::")[2] for each in ids}
    for cases in _by_function(items):
        if covering := cases[0].get_closest_marker("covering"):
            _mark_uncovered(cases, _strength_of(cases[0], covering))
        is_left_out = all(case.get_closest_marker("release") for case in cases)
        if is_left_out and not IS_RELEASE and not any(case.name in named for case in cases):
            raise pytest.UsageError(f"{cases[0].nodeid} needs a case without the mark release")
    kept, others = [], []
    for item in items:
        is_due = bool(item.get_closest_marker("release")) == IS_RELEASE
        (kept if is_due or ("[" in item.name and item.name in named) else others).append(item)
    items[:] = kept
    config.hook.pytest_deselected(items=others)
