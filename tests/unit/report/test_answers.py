"""The report's first screen, and the other views of rounds that screening has changed."""

import re

from torchbft.primitives.telemetry import (
    AuditSummary,
    MemberAudited,
    MemberStanding,
    PhaseTimed,
    RoundEnded,
)
from torchbft.report import answers
from torchbft.report.html import render
from torchbft.report.peer_view import PeerView
from torchbft.report.run_view import RunView
from torchbft.report.standings import describe_standings
from torchbft.report.terminal import round_line

NAMES = ("a", "b", "c", "d")


def view_of(tmp_path, dropped_by_round):
    peer = PeerView("a")
    for number, dropped in enumerate(dropped_by_round):
        weights = {name: 0.0 if name in dropped else 1 / (4 - len(dropped)) for name in NAMES}
        common = {"at": 1.0, "round": number}
        peer.add(PhaseTimed(name="judge", seconds=2.0, **common))
        times = {"train_seconds": 5.0, "consensus_seconds": 3.0}
        outcome = {"accepted": NAMES, "weights": weights, "screened_out": tuple(dropped)}
        peer.add(RoundEnded(void=False, members=NAMES, **outcome, **times, **common))
    return RunView(tmp_path, {"a": peer})


def who(view):
    return answers.who_was_left_out(view, answers.left_out(view, view.matrix()))


def test_a_dropped_update_is_named_and_a_rejected_round_blames_nobody(tmp_path):
    assert who(view_of(tmp_path, ["", ""])).state == "nobody"
    assert who(view_of(tmp_path, ["", "d"])).state == "d"
    rejected = view_of(tmp_path, ["", "abcd"])
    assert (who(rejected).state, answers.rejected_rounds(rejected)) == ("nobody", [1])
    assert "counted 0/4" in round_line(rejected, rejected.agreed(1), 2)


def test_judging_is_timed_apart_from_consensus(tmp_path):
    shares = answers.time_shares(view_of(tmp_path, ["", ""]))
    assert shares == {"training": 10.0, "judging": 4.0, "consensus": 2.0}


def test_only_the_answers_are_unfolded_and_empty_sections_are_absent(tmp_path):
    page = render(view_of(tmp_path, ["", "d"]))
    sections = dict(re.findall(r'<section id="(\w+)"( class="folded")?', page))
    assert [name for name, folded in sections.items() if not folded] == [
        "health",
        "answers",
        "contributions",
    ]
    assert not sections.keys() & {"audits", "training", "metrics"}
    assert "It dropped the update of d in 1 of 2 rounds" in page


def test_a_member_that_left_is_not_called_unpaid():
    standings = {x: MemberStanding(x, *[False] * 4, ("why",)) for x in ("left", "suspended")}
    assert ["not paid" in line for line in describe_standings(standings)] == [False, True]


def test_open_audits_are_counted_apart_from_those_that_verify_checks():
    member = MemberAudited("a", "ok", updates=9, passed=5, failed=0, open=2, flagged=0, detection=0)
    summary = AuditSummary(0.1, False, 0.1, 0.1, 7, 100, 10, 0, (member,))
    assert summary.describe().startswith("5 ended and 2 open")
