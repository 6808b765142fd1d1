"""The private-data benchmark summarizes its runs correctly and enforces its bound."""

from __future__ import annotations

import json
import sys

import private
import pytest


def accuracies(*rows: tuple[float, float, float]) -> list[dict[str, float]]:
    names = ("trusted_mean", "rule", "rule_with_liars")
    return [dict(zip(names, row, strict=True)) for row in rows]


def test_gaps_are_means_over_seeds_with_their_errors() -> None:
    found = private.figures(0.5, accuracies((98, 97, 90), (99, 96, 95)))
    assert found["rule_gap"] == 2.0
    assert found["rule_gap_error"] == 1.0
    assert found["rule_with_liars_gap"] == 6.0
    assert found["rule"] == [97, 96]
    assert private.figures(0.5, accuracies((98, 97, 90)))["rule_gap_error"] is None


def test_only_a_gap_beyond_the_bound_of_its_parameter_fails() -> None:
    assert private.exceeds_bound({"alpha": 0.5, "rule_gap": 2.001})
    assert not private.exceeds_bound({"alpha": 0.5, "rule_gap": 2.0})
    assert not private.exceeds_bound({"alpha": 0.1, "rule_gap": 30.0})


@pytest.mark.slow
def test_it_trains_all_three_and_prints_them(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    arguments = ["private.py", "--alphas", "0.5", "--seeds", "1", "--rounds", "1"]
    monkeypatch.setattr(sys, "argv", arguments)
    private.main()
    printed = json.loads(capsys.readouterr().out)
    (found,) = printed["results"]
    assert printed["seeds"] == [1]
    assert all(20 < found[name][0] <= 100 for name in ("trusted_mean", "rule", "rule_with_liars"))
    assert found["rule_gap"] == pytest.approx(found["trusted_mean"][0] - found["rule"][0], abs=0.01)
