"""Shared metrics reach every member, and f members can neither forge them nor move the summary."""

import math
from itertools import permutations
from random import Random

import pytest
from msgspec.structs import replace

from torchbft.features.metrics import interface
from torchbft.features.metrics.interface import Reports, ReportsHeld, signed
from torchbft.features.metrics.simulator import SimulatedSites
from torchbft.primitives import site_metrics
from torchbft.primitives.effects import Received, Send
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.runspec import Metrics
from torchbft.primitives.site_metrics import MAX_METRICS, MAX_VALUE, RoundMetrics, SiteReport
from torchbft.primitives.wire import encode
from torchbft.protocols.peer import ROUND
from torchbft.sim.round.harness import RoundHarness, key_of, simulated_run
from torchbft.sim.round.mutator import plain_attacker
from torchbft.sim.runtime.network import NetworkConditions


def run(names="abcd", attackers="", validators=None, version=LATEST_VERSION, **options):
    spec = replace(
        simulated_run(names, rounds=3, version=version, validators=validators), metrics=Metrics()
    )
    byzantine = dict.fromkeys(attackers, plain_attacker(list(names), list(attackers)))
    harness = RoundHarness(spec, byzantine=byzantine, **options)
    harness.start()
    assert harness.cluster.run(600.0, lambda: harness.finished >= {*harness.honest})
    harness.cluster.run(120.0)
    return harness, harness.part(SimulatedSites).views


def test_every_site_gets_every_report_over_a_lossy_network_even_of_the_last_round():
    harness, views = run(conditions=NetworkConditions(loss=0.3))
    assert harness.violations() == []
    assert all(views[name] == views["a"] for name in "bcd")
    assert views["a"][max(harness.roots.roots)].sites.keys() == {*"abcd"}


def test_members_that_are_not_neighbours_get_each_others_reports():
    names = [f"m{index:02d}" for index in range(20)]
    spec = replace(simulated_run(names, rounds=1, validators=4), metrics=Metrics())
    harness = RoundHarness(spec)
    harness.cluster.are_neighbours = lambda one, other: min(one, other) < "m04"
    harness.start()
    harness.cluster.run(30.0)
    assert harness.part(SimulatedSites).views["m19"][0].sites.keys() == {*names}


def test_an_attacker_neither_forges_a_report_nor_moves_the_summary():
    harness, views = run(attackers="d")
    assert harness.violations() == []
    assert all(1 <= views[name][2].summary["loss"] <= 2 for name in "abc")
    claims = [seen.sites["d"].get("loss") for name in "abc" for seen in views[name].values()]
    assert {None, MAX_VALUE} <= {*claims}


def test_the_checker_notices_a_forged_report(monkeypatch):
    monkeypatch.setattr(interface, "is_authentic", lambda report, state: True)
    assert any("forged" in text for text in run(attackers="d")[0].violations())


def test_the_checker_notices_a_summary_that_is_not_trimmed(monkeypatch):
    trimmed_mean = site_metrics._trimmed_mean
    monkeypatch.setattr(site_metrics, "_trimmed_mean", lambda column, f: trimmed_mean(column, 0))
    assert any("honest range" in text for text in run(attackers="d")[0].violations())


@pytest.mark.parametrize(
    "changes",
    [
        {"round": 1000},
        {"part": 3},
        {"values": {"x": math.nan}},
        {"values": {"x": math.inf}},
        {"values": {"x" * 65: 1.0}},
        {"values": {str(index): 1.0 for index in range(MAX_METRICS + 1)}},
        {"site": "stranger"},
        {},
    ],
    ids=str,
)
def test_only_a_report_within_the_limits_is_stored(changes):
    assert is_stored(replace(SiteReport(2, "b", {"x": 1.0}, part=2), **changes)) == (not changes)


@pytest.mark.parametrize("version", [6, LATEST_VERSION])
def test_an_undefined_value_is_stored_from_version_7_on(version):
    assert is_stored(SiteReport(2, "b", {"x": None}, part=2), version) == (version >= 7)


def is_stored(report, version=LATEST_VERSION):
    harness, _ = run("ab", version=version)
    message = encode(Reports((signed(report, harness.run.run_id, key_of(report.site)),)))
    machine = harness.cluster.nodes["a"].machine
    effects = machine.handle(Received("b", ROUND + message), harness.cluster.clock.now)
    return any(getattr(x, "record", None) for x in effects)


def test_a_flood_of_requests_gets_one_answer():
    harness, _ = run("ab")
    machine, now = harness.cluster.nodes["a"].machine, harness.cluster.clock.now + 0.6
    request = Received("b", ROUND + encode(ReportsHeld(0, ())))
    sent = [x for _ in range(50) for x in machine.handle(request, now) if isinstance(x, Send)]
    assert sum(isinstance(interface.try_decode(x.message[1:]), Reports) for x in sent) == 1


@pytest.mark.parametrize("seed", range(30))
def test_a_summary_lies_within_the_honest_values_whoever_is_missing(seed):
    random = Random(seed)
    f = random.randint(0, 3)
    honest = {f"h{i}": random.uniform(-5, 5) for i in range(random.randint(1, 2 * f + 2))}
    forged = {f"b{i}": random.choice([-1e100, 0.0, 1e100]) for i in range(random.randint(0, f))}
    outsiders = {f"o{i}": 1e100 for i in range(9)}
    sites = {name: {"m": value} for name, value in (honest | forged | outsiders).items()}
    samples = {name: random.choice([0, 1, 1000, 2**62]) for name in sites}
    summary = RoundMetrics(0, sites, samples, (*honest, *forged, "absent"), f).summary
    assert bool(summary) == (len(honest) + len(forged) > 2 * f)
    assert all(min(honest.values()) <= x <= max(honest.values()) for x in summary.values())


def test_with_f_0_the_summary_is_the_mean_over_all_samples():
    sites = {"a": {"m": 1.0}, "b": {"m": 5.0}}
    assert RoundMetrics(0, sites, {"a": 30, "b": 10}, ("a", "b")).summary == {"m": 2.0}
    assert RoundMetrics(0, sites, {"a": 30, "b": 0}, ("a", "b")).summary == {"m": 3.0}


def test_a_sites_last_value_counts_in_whichever_order_its_reports_arrive():
    parts = ({"x": 0.0, "y": 0.0, "z": 0.0}, 10), ({"x": 1.0, "y": 1.0}, 20), ({"x": 2.0}, 0)
    reports = [SiteReport(0, "b", *each, part, bytes(64)) for part, each in enumerate(parts)]
    for order in permutations(reports):
        rounds = {}
        for report in order:
            site_metrics.add_record(rounds, report)
        assert rounds == {0: RoundMetrics(0, {"b": {"x": 2.0, "y": 1.0, "z": 0.0}}, {"b": 20})}
