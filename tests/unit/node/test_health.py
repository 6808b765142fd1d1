"""The diagnosis of a run, and its agreement across the views."""

import math
import random

import msgspec
import pytest
from prometheus_client.exposition import generate_latest
from rich.console import Console

from torchbft.net.metering import Meter
from torchbft.node.telemetry.health import RunSymptoms, diagnose
from torchbft.node.telemetry.health_watch import HealthWatch
from torchbft.node.telemetry.recorder import TelemetryRecorder
from torchbft.node.telemetry.run_state import Presence
from torchbft.primitives.diversity import GUIDE
from torchbft.primitives.runspec import dump_run
from torchbft.primitives.screening_counts import ScreeningSummary
from torchbft.primitives.telemetry import (
    NOT_JOINED,
    Exclusion,
    MemberStanding,
    RoundEnded,
    RunEnded,
)
from torchbft.pytorch.reporting.contribution import describe_contribution
from torchbft.pytorch.solo import local_run
from torchbft.report.chart import Series, line_chart
from torchbft.report.dashboard.monitor import RunMonitor
from torchbft.report.html import render
from torchbft.report.run_view import load_run_view
from torchbft.report.terminal import render_status
from torchbft.tensors.step.left_out import LeftOutWatch
from torchbft.tensors.step.round_aggregate import Advanced

RUN = local_run(4, screening={})
NAMES = FIRST, _, _, LAST = tuple(member.name for member in RUN.members)


def ended(number, unused=LAST, **fields):
    weights = {name: (name != unused) / 3 for name in NAMES}
    usual = {"void": False, "accepted": NAMES, "weights": weights, "suspects": ()}
    return RoundEnded(at=1.0, round=number, members=NAMES, **usual | fields)


def without_last(number, reason="no-commitment", **fields):
    refusals = (Exclusion(LAST, "absent", reason, ""),)
    return ended(number, accepted=NAMES[:3], refusals=refusals, **fields)


def findings(rounds, **more):
    health = diagnose(RunSymptoms(RUN, list(rounds), **more))
    return [(finding.code, finding.member, finding.needs_action) for finding in health.findings]


def test_the_rules_usual_choices_and_one_exclusion_are_no_finding():
    draw = random.Random(0)
    rounds = [ended(number, suspects=(LAST,)) for number in range(3)]
    rounds += [ended(n, draw.choice(NAMES), train_loss=draw.random() / 100) for n in range(3, 20)]
    assert findings(rounds) == []


def test_a_member_that_is_always_left_out_is_harmful_only_if_the_judges_say_so():
    assert findings(map(ended, range(8))) == [("different", LAST, False)]
    suspected = [ended(number, suspects=(LAST,)) for number in range(8)]
    assert findings(suspected) == [("harmful", LAST, True)]
    assert findings(suspected, standings={LAST: MemberStanding("left", *[False] * 4)}) == []


@pytest.mark.parametrize("mode", ["private", "assigned"])
def test_only_private_data_can_explain_unusual_updates(mode):
    run = local_run(4, screening={}, data={"mode": mode, "samples": 1000 * (mode == "assigned")})
    (finding,) = diagnose(RunSymptoms(run, [*map(ended, range(8))])).findings
    assert "attack" in finding.text.split(". ")[1], "silent judges clear nobody"
    assert ("its data may" in finding.text) == (mode == "private")
    assert (GUIDE in finding.text) == (mode == "private")


@pytest.mark.parametrize(
    ("screened", "who"),
    [(0, "Each time, the rule"), (8, "Each time, screening"), (3, "no weight in 5")],
)
@pytest.mark.parametrize("suspects", [(), (LAST,)])
def test_a_finding_says_who_left_a_member_out(screened, who, suspects):
    rounds = [ended(x, suspects=suspects, screened_out=(LAST,) * (x < screened)) for x in range(8)]
    (finding,) = diagnose(RunSymptoms(RUN, rounds)).findings
    assert who in finding.text


def test_an_older_record_does_not_say_who_left_a_member_out():
    (finding,) = diagnose(RunSymptoms(RUN, [*map(ended, range(8))])).findings
    assert "Each time" not in finding.text


@pytest.mark.parametrize(
    ("slope", "counted", "code"), [(0.0, 2, "left-out"), (-0.01, 2, "harmful"), (0.0, 0, "harmful")]
)
def test_some_exclusions_need_no_action_once_the_loss_only_fluctuates(slope, counted, code):
    losses = {number: 2 + slope * number + number % 3 / 50 for number in range(50, 70)}
    rounds = [ended(x, FIRST if x < 50 + counted else LAST, suspects=(LAST,)) for x in losses]
    assert findings(rounds, losses=losses) == [(code, LAST, code == "harmful")]


def test_a_member_is_missing_after_three_rounds_unless_it_is_new():
    assert findings(map(without_last, range(2))) == []
    assert findings(map(without_last, range(3))) == [("missing", LAST, True)]
    assert findings(without_last(number, NOT_JOINED) for number in range(9)) == []


@pytest.mark.parametrize(
    ("reason", "connected", "words", "needs_action"),
    [
        ("no-commitment", 0, "start its script", True),
        ("no-commitment", 2, "has reconnected", False),
        ("no-commitment", 3, "node is connected", True),
        ("oversized", 5, "timing.size_factor", True),
    ],
)
def test_a_missing_member_gets_the_true_reason(reason, connected, words, needs_action):
    rounds = [without_last(x, reason, connected=(LAST,) * (x >= 5 - connected)) for x in range(5)]
    (finding,) = diagnose(RunSymptoms(RUN, rounds)).findings
    assert (words in finding.text, finding.needs_action) == (True, needs_action)


@pytest.mark.parametrize(
    ("losses", "state", "needs_action"),
    [
        ([], "unknown", False),
        ([3, 2, 1], "yes", False),
        ([1] * 6, "no", False),
        ([1, 1, 1, 2, 3, 4], "no", True),
        ([1, float("nan")], "no", True),
        ([1.409, 1.501, 1.599, 1.532, 1.452, 1.450], "no", False),
        ([0.25, 0.7, 0.7, 0.7, 0.7, 0.7], "no", True),
    ],
)
def test_learning(losses, state, needs_action):
    health = diagnose(RunSymptoms(RUN, [*map(ended, range(6))], dict(enumerate(losses))))
    assert (health.learning.state, health.needs_action) == (state, needs_action)


@pytest.mark.parametrize("mode", ["private", "assigned"])
def test_only_with_private_data_can_the_loss_rise_at_one_member_alone(mode):
    run = local_run(4, data={"mode": mode, "samples": 1000 * (mode == "assigned")})
    rounds = [ended(number, NAMES[number % 4], train_loss=1.0 + number) for number in range(6)]
    (finding,) = diagnose(RunSymptoms(run, rounds)).findings
    assert finding.code == "not-learning"
    assert (GUIDE in finding.text) == (mode == "private")


def learning(values, *, name="", field="", window=20, end=None):
    """Return the answer for a named metric, or for a field of the rounds."""
    rounds = [
        msgspec.structs.replace(ended(number), **({field: value} if field else {}))
        for number, value in enumerate(values)
    ]
    metrics = {number: {name: value} for number, value in enumerate(values) if name}
    seen = RunSymptoms(RUN, rounds[-window:], metrics=metrics, first_round=rounds[0], end=end)
    return diagnose(seen).learning.state


@pytest.mark.parametrize(
    ("name", "values", "state"),
    [
        ("accuracy", [0.96, 0.965, 0.968], "yes"),
        ("eval_accuracy", [96, 96.5, 96.8], "yes"),
        ("accuracy", [0.9, 0.8, 0.7], "no"),
        ("val_perplexity", [30, 20, 10], "yes"),
        ("macro_f1", [0.5, 0.6, 0.7], "yes"),
        ("epoch", [1, 2, 3], "unknown"),
        ("mae", [3, 2, math.nan], "no"),
        ("auc", [math.nan] * 3, "unknown"),
    ],
)
def test_learning_follows_a_metric_whose_direction_is_known(name, values, state):
    assert learning(values, name=name) == state


def test_the_judges_loss_counts_only_beyond_its_noise():
    noise = [0.1, -0.1] * 4
    assert learning([2.3, *(1 + x for x in noise)], field="judged_loss") == "yes"
    assert learning([1.2, *(1 + x for x in noise)], field="judged_loss") == "unknown"
    assert learning([0.3, *(1 + x for x in noise)], field="judged_loss") == "no"


@pytest.mark.parametrize(("initial", "state"), [(0.2, "partly"), (2.0, "yes")])
def test_a_first_round_that_harmed_the_model_shows_in_the_judges_loss(initial, state):
    losses = [0.77, 0.7, 0.65, 0.6, 0.57, 0.55, 0.53]
    judged = enumerate([initial, *losses[:-1]])
    rounds = [msgspec.structs.replace(ended(n), judged_loss=loss) for n, loss in judged]
    assert diagnose(RunSymptoms(RUN, rounds, dict(enumerate(losses)))).learning.state == state


def test_the_start_of_a_run_counts_after_it_has_left_the_window():
    finished = RunEnded(at=0.0, status="finished", reason="", rounds=9)
    assert learning([1, 5, 4, 3, 2], field="train_loss", window=3) == "no"
    assert learning([9, *[1] * 8], name="rmse", window=6) == "no"
    assert learning([9, *[1] * 8], name="rmse", window=6, end=finished) == "yes"


@pytest.mark.parametrize("seed", range(20))
def test_a_noisy_plateau_is_not_getting_worse_and_the_answer_does_not_flicker(seed):
    draw = random.Random(seed)
    losses = [0.2 + 2 * 0.5**number + draw.gauss(0, 0.02) for number in range(25)]
    assert {learning(losses[:count], name="rmse") for count in range(6, 25)} == {"yes"}


def test_a_node_remembers_the_best_round_of_a_long_run():
    watch = HealthWatch({})
    watch.run = RUN
    for number in range(200):
        watch.add(ended(number, NAMES[number % 4]))
        watch.add_metrics(number, {"accuracy": 0.9 - abs(number - 7) / 1000})
    assert watch.health().metric.best_round == 7
    assert "round 7 was best" in watch.new_warnings()[0]


@pytest.mark.parametrize(
    ("up", "quiet", "played", "state"),
    [
        (3, 29, 5, "running"),
        (4, 31, 5, "stalled"),
        (4, 9999, 1, "running"),
        (4, 31, 2, "stalled"),
        (2, 0, 5, "stalled"),
        (2, 1, 0, "starting"),
        (2, 31, 0, "stalled"),
    ],
)
def test_a_run_stalls_without_a_quorum_or_in_an_overlong_round(up, quiet, played, state):
    rounds = [
        msgspec.structs.replace(ended(x), at=float(x), consensus_seconds=0.1) for x in range(played)
    ]
    health = diagnose(RunSymptoms(RUN, rounds, presence=Presence(quiet, NAMES[:up])))
    assert (health.run.state, health.needs_action) == (state, state == "stalled")


@pytest.mark.parametrize(("quiet", "is_named"), [(60, False), (600, True)])
def test_a_long_wait_before_any_round_is_timed_is_named_without_an_alarm(quiet, is_named):
    presence = Presence(quiet, NAMES, waiting_for=[NAMES[1]])
    health = diagnose(RunSymptoms(RUN, [], presence=presence))
    assert (health.run.state, health.needs_action) == ("running", False)
    assert (NAMES[1] in health.run.reason) == is_named


def test_a_run_that_nobody_judges_is_not_protected():
    assert findings([], screening=ScreeningSummary(0, 3, "why")) == [("not-screened", "", True)]
    assert diagnose(RunSymptoms(RUN, [], screening=ScreeningSummary(9, 3))).protected.state == "yes"


def test_a_short_run_that_was_never_screened_needs_action_once_it_has_finished():
    finished = RunEnded(at=0.0, status="finished", reason="", rounds=2)
    never, once = ScreeningSummary(0, 2, "why"), ScreeningSummary(1, 1, "why")
    assert findings([], screening=never, end=finished) == [("not-screened", "", True)]
    assert findings([], screening=never) == findings([], screening=once, end=finished) == []


def test_all_views_name_a_harmful_member_and_the_command_that_removes_it(tmp_path):
    (tmp_path / "run.toml").write_text(dump_run(RUN))
    folder = tmp_path / "peers" / FIRST
    folder.mkdir(parents=True)
    recorder = TelemetryRecorder(folder, FIRST, Meter())
    recorder.run_started(RUN, 1)
    for number in range(8):
        recorder.write(ended(number, suspects=(LAST,)))
    recorder.update_status(force=True, screening=ScreeningSummary(7, 1))
    recorder.close()

    view = load_run_view(tmp_path)
    console = Console(record=True, width=1000)
    console.print(render_status(view))
    monitor = RunMonitor(tmp_path)
    monitor.refresh()
    (logged,) = recorder.health.new_warnings()
    for text in (logged, console.export_text(), render(view), monitor.snapshot.panels):
        assert f"{LAST} was left out of 8 of its last 8 rounds, and looks harmful" in text
        assert f"torchbft members run.toml remove {LAST}" in text
    assert f'code="harmful",member="{LAST}"' in generate_latest(recorder.metrics).decode()
    assert recorder.health.new_warnings() == []
    assert all(part in describe_contribution(folder, RUN) for part in ("8 of 8", "33 %", "7 of 8"))


@pytest.mark.parametrize(
    ("settings", "steps", "due"),
    [
        ({}, {}, 1 / 4),
        ({"f": 0, "aggregation": {"member_weights": {FIRST: 1, LAST: 7}}}, {}, 7 / 10),
        ({}, dict.fromkeys(NAMES, 20) | {LAST: 4}, 1 / 16),
    ],
)
def test_all_views_count_the_same_rounds_as_left_out(tmp_path, settings, steps, due):
    """Nine of these twelve weights are under half of what is due, and only two of them are 0."""
    parts = [0.55, 1.0, 0.6, 0.0, 0.0, 0.1, 0.2, 0.3, 0.4, 0.45, 0.3, 0.4]
    run = local_run(4, **settings)
    f = run.contributor_faults.f
    (tmp_path / "run.toml").write_text(dump_run(run))
    folder = tmp_path / "peers" / LAST
    folder.mkdir(parents=True)
    recorder = TelemetryRecorder(folder, LAST, Meter())
    recorder.run_started(run, 1)
    watch = LeftOutWatch(run, LAST)
    for number, part in enumerate(parts):
        weights = dict.fromkeys(NAMES, (1 - part * due) / 3) | {LAST: part * due}
        recorder.write(ended(number, weights=weights, steps=steps, f=f))
        warning = watch.observe(Advanced(weights, (), dict.fromkeys(NAMES, 1.0)), NAMES, f, steps)
    recorder.update_status(force=True)
    recorder.close()

    view = load_run_view(tmp_path)
    console = Console(record=True, width=1000)
    console.print(render_status(view))
    monitor = RunMonitor(tmp_path)
    monitor.refresh()
    assert "in 9 of its last 12 rounds" in warning
    assert "little or none in 9 of them" in describe_contribution(folder, run)
    assert f"{LAST} was left out of 9 of its last 12 rounds" in console.export_text()
    assert "by the rule in 9 of 12 rounds" in render(view)
    shown = [monitor.history.details(LAST, number, number)[0] for number in range(12)]
    assert [text.startswith("down-weighted") for text in shown] == [x < 0.5 for x in parts]


@pytest.mark.parametrize(("other", "is_cut"), [(1e20, True), (-1e4, True), (5.0, False)])
def test_one_sites_huge_metric_does_not_flatten_a_chart(other, is_cut):
    usual = Series("a", [(x, 3 * 0.7**x) for x in range(20)])
    chart = line_chart(
        [usual, usual, Series("b", [(x, other) for x in range(20)])], title="", y_label=""
    )
    assert ("off the scale" in chart) == is_cut
    assert 'end">2</text>' in chart
