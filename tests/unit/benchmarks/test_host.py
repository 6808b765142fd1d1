"""Stolen CPU time is reported as a fraction of the demanded CPU time."""

from __future__ import annotations

from support.host import Host, stolen


def test_idle_time_does_not_count_as_demanded() -> None:
    before = [10, 0, 10, 1000, 50, 0, 0, 5]
    after = [40, 0, 30, 9000, 90, 0, 0, 55]
    assert stolen(before, after) == 0.5


def test_no_demand_gives_zero_and_no_readings_give_none() -> None:
    same = [10, 0, 10, 1000, 50, 0, 0, 5]
    assert stolen(same, same) == 0.0
    assert stolen([], []) is None


def test_a_report_describes_the_machine_and_its_load() -> None:
    report = Host().report()
    assert {"machine", "processor", "load", "stolen"} == set(report)
