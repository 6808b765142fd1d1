"""A ``RunView`` takes outcomes by plurality over the traces, and costs as medians."""

import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from msgspec import structs

from checks import raises
from run_directories import make_spec, write_peer
from torchbft.features.screening.view import screening_view
from torchbft.node.telemetry.status import PeerStatus, read_status
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import Gossip, dump_run
from torchbft.primitives.screening_counts import ScreeningSummary
from torchbft.primitives.telemetry import (
    Accused,
    Exclusion,
    MemberStanding,
    RoundEnded,
    RunEnded,
    RunStarted,
    TraceWriter,
)
from torchbft.report import health
from torchbft.report.accusations import unverified_reports
from torchbft.report.html import render
from torchbft.report.peer_view import PeerView
from torchbft.report.run_view import MatrixCell, RunFollower, RunView, load_run_view, round_cells
from torchbft.report.standings import standings_view
from torchbft.verify.findings import VerifiedRound

NAMES = tuple(f"peer-{letter}" for letter in "abcdefg")
Make = Callable[..., Path]


def lines(path: Path) -> list[bytes]:
    return path.read_bytes().splitlines(keepends=True)


def append(run_dir: Path, peer: str, *records: object) -> None:
    with (run_dir / "peers" / peer / "trace.jsonl").open("ab") as file:
        for record in records:
            file.write(msgspec.json.encode(record) + b"\n")


def accusation(peer: str, *, named: bool = True) -> Accused:
    return Accused(at=1.0, peer=peer, fault="bad-opening", round=2, named=named, reason="no fit")


def test_the_matrix_has_each_updates_outcome_and_reason(make_run: Make) -> None:
    matrix = load_run_view(make_run(8)).matrix()
    assert list(matrix) == list(NAMES)
    assert {number for row in matrix.values() for number in row} == set(range(8))
    assert all(cell.accepted for cell in matrix["peer-a"].values())
    assert {cell.outcome for cell in matrix["peer-c"].values()} == {"unopened"}
    assert matrix["peer-f"][3].outcome == "malformed"
    assert matrix["peer-f"][3].evidence == "f+1 signed observations"
    assert "not finite" in matrix["peer-f"][3].reason


def test_weight_below_half_an_equal_share_is_down_weighted(make_run: Make) -> None:
    matrix = load_run_view(make_run(2)).matrix()
    assert matrix["peer-f"][0].down_weighted
    assert not matrix["peer-a"][0].down_weighted
    assert matrix["peer-f"][0].relative_weight == pytest.approx(0.02 * 6)


@pytest.mark.parametrize(("weight", "expected"), [(0.1, True), (0.124, True), (0.126, False)])
def test_down_weighted_threshold(weight: float, expected: bool) -> None:
    assert MatrixCell("accepted", weight=weight, equal_share=0.25).down_weighted is expected


@pytest.mark.parametrize("is_verified", [False, True])
def test_a_short_update_is_down_weighted_only_below_its_share_of_steps(is_verified: bool) -> None:
    weights = {"a": 0.32, "b": 0.32, "c": 0.32, "slow": 0.032, "bad": 0.008}
    steps, names = {"a": 20, "b": 20, "c": 20, "slow": 2, "bad": 2}, tuple(weights)
    ended = RoundEnded(at=0, round=0, void=False, accepted=names, weights=weights, steps=steps)
    ledger = {0: VerifiedRound(0, False, "", names, (), weights=weights)} if is_verified else None
    matrix = RunView(Path(), {"a": PeerView("a", rounds={0: ended})}, ledger=ledger).matrix()
    assert [name for name, row in matrix.items() if row[0].down_weighted] == ["bad"]
    assert matrix["slow"][0].relative_weight == pytest.approx(1.024)
    assert matrix["slow"][0].weight == weights["slow"]


def test_a_cell_without_a_weight_is_not_down_weighted() -> None:
    assert MatrixCell("accepted").relative_weight is None
    assert not MatrixCell("accepted").down_weighted


def test_a_void_round_accepts_no_update(make_run: Make) -> None:
    matrix = load_run_view(make_run(3, void=frozenset({1}))).matrix()
    assert matrix["peer-a"][1].outcome == "void"
    assert matrix["peer-a"][1].reason == "4 of 5 contributions"
    assert matrix["peer-c"][1].outcome == "unopened"
    assert not any(row[1].accepted for row in matrix.values())


def test_rejection_by_the_rule_overrides_acceptance() -> None:
    ended = RoundEnded(at=0, round=0, void=False, accepted=("a", "b"), weights={"a": 1.0, "b": 0.0})
    exclusion = Exclusion("b", "rejected-by-rule", "norm-outlier", "rule")
    cells = round_cells(msgspec.structs.replace(ended, refusals=(exclusion,)), ("a", "b"))
    assert cells["b"].outcome == "rejected-by-rule"
    assert cells["b"].relative_weight == 0.0
    assert cells["a"].relative_weight == 2.0


def test_costs_are_medians_over_peers(make_run: Make) -> None:
    costs = load_run_view(make_run(4)).costs()
    assert [cost.round for cost in costs] == [0, 1, 2, 3]
    middle = 1 + 0.05 * 3  # the fourth of seven peers
    assert costs[0].consensus == pytest.approx(0.065 * middle)
    assert costs[0].train == pytest.approx(0.3 * middle)
    assert costs[0].wait == pytest.approx(0.03 * middle)
    assert costs[0].share == pytest.approx(0.065 / 0.395)
    assert costs[0].steps == 20
    assert costs[0].seconds_per_step == pytest.approx(costs[0].consensus / 20)
    assert costs[0].bytes_per_step == pytest.approx((40_000 + 918_000) / 20)


def test_one_forged_trace_changes_no_median_and_no_outcome(make_run: Make) -> None:
    run_dir = make_run(3)
    honest = load_run_view(run_dir)
    trace = run_dir / "peers" / "peer-f" / "trace.jsonl"
    forged = RoundEnded(at=9e9, round=1, void=True, reason="forged", consensus_seconds=1e9)
    trace.write_bytes(msgspec.json.encode(forged) + b"\n")
    attacked = load_run_view(run_dir)
    assert attacked.matrix() == honest.matrix()
    assert attacked.costs()[1].consensus < 1.0


def test_a_forged_status_of_median_height_does_not_choose_the_summary() -> None:
    screened_by_height = {10: 4, 11: 4, 12: 10**6, 13: 4}
    peers = {
        str(height): PeerView("x", status=PeerStatus(height=height, screening=ScreeningSummary(x)))
        for height, x in screened_by_height.items()
    }
    assert screening_view(RunView(Path("run"), peers)).screened == 4


def test_self_accusations_are_ignored(make_run: Make) -> None:
    run_dir = make_run(2)
    append(run_dir, "peer-a", accusation("peer-a"))
    assert "peer-a" not in {item.peer for item in unverified_reports(load_run_view(run_dir))}


def test_no_number_of_traces_proves_a_fault(make_run: Make) -> None:
    run_dir = make_run(2)
    for name in NAMES[1:]:
        append(run_dir, name, accusation("peer-a"))
    (result,) = [r for r in unverified_reports(load_run_view(run_dir)) if r.peer == "peer-a"]
    assert (result.named, result.source, result.accusers) == (False, "unsigned", NAMES[1:])


def test_reports_are_grouped(make_run: Make) -> None:
    result = {(a.peer, a.fault): a for a in unverified_reports(load_run_view(make_run(2)))}
    assert result.keys() == {("peer-f", "malformed-payload"), ("peer-c", "unopened")}
    assert len(result["peer-f", "malformed-payload"].accusers) == 6


def test_follower_reads_only_what_was_appended(make_run: Make) -> None:
    run_dir = make_run(2)
    trace = run_dir / "peers" / "peer-a" / "trace.jsonl"
    complete = lines(trace)
    trace.write_bytes(b"".join(complete[:-3]) + complete[-3][:10])
    follower = RunFollower(run_dir)
    before = len(follower.refresh().peers["peer-a"].accusations)
    trace.write_bytes(b"".join(complete))
    after = follower.refresh().peers["peer-a"].accusations
    assert len(after) == before + 2, "the torn line is read once it is complete"
    assert len(follower.refresh().peers["peer-a"].accusations) == len(after), "and only once"


def test_malformed_lines_are_skipped(make_run: Make) -> None:
    run_dir = make_run(2)
    before = load_run_view(run_dir).matrix()
    with (run_dir / "peers" / "peer-a" / "trace.jsonl").open("ab") as file:
        file.write(b'\xff\xfe{"type":"round"}\n{"type":"nobody"}\n[1,2\n')
    assert load_run_view(run_dir).matrix() == before
    assert len(load_run_view(run_dir).peers["peer-a"].rounds) == 2


def test_a_restart_clears_the_end_record(make_run: Make) -> None:
    run_dir = make_run(1)
    started = next(p.started for p in load_run_view(run_dir).peers.values() if p.started)
    append(run_dir, "peer-a", msgspec.structs.replace(started, at=started.at + 20))
    view = load_run_view(run_dir)
    assert view.peers["peer-a"].ended is None
    assert isinstance(view.peers["peer-a"].started, RunStarted)


def test_status_and_demo_files_are_read_if_valid(make_run: Make) -> None:
    run_dir = make_run(1)
    status = {"at": 5.0, "phase": "commit", "waiting_for": ["peer-b"], "root": "surplus"}
    (run_dir / "peers" / "peer-a" / "status.json").write_bytes(msgspec.json.encode(status))
    (run_dir / "peers" / "peer-b" / "status.json").write_text("{torn")
    (run_dir / "demo.json").write_text('{"liars": ["peer-c"]}')
    view = load_run_view(run_dir)
    assert view.peers["peer-a"].status is not None
    assert view.peers["peer-a"].status.waiting_for == ("peer-b",)
    assert view.peers["peer-b"].status is None
    assert view.demo == {"liars": ["peer-c"]}


def test_a_directory_without_a_run_is_rejected_with_a_suggestion(tmp_path: Path) -> None:
    with raises(ConfigError, "not-a-run-directory") as caught:
        load_run_view(tmp_path)
    assert caught.value.hint
    nearby = tmp_path / "runs" / "up-1"
    nearby.mkdir(parents=True)
    (nearby / "run.toml").write_text("")
    with pytest.raises(ConfigError) as caught:
        load_run_view(tmp_path)
    assert caught.value.hint.endswith(str(nearby))


def test_an_unreadable_run_file_leaves_the_traces_readable(make_run: Make) -> None:
    run_dir = make_run(1)
    (run_dir / "run.toml").write_text("name = 3")
    view = load_run_view(run_dir)
    assert view.spec is None
    assert "run.toml" in view.spec_problem
    assert view.members == NAMES


def test_an_empty_run_has_no_rounds(tmp_path: Path) -> None:
    (tmp_path / "peers" / "peer-a").mkdir(parents=True)
    view = load_run_view(tmp_path)
    assert isinstance(view, RunView)
    assert (view.last_round, view.rounds(), view.costs(), view.end) == (-1, [], [], None)


def test_weights_come_from_a_trace_that_has_them(make_run: Callable[..., Path]) -> None:
    run_dir = make_run()
    view = load_run_view(run_dir)
    number = next(r.round for r in view.rounds() if r.weights)
    first = next(peer for peer in view.peers.values() if number in peer.rounds)
    full = first.rounds[number]
    first.rounds[number] = msgspec.structs.replace(full, weights={})
    agreed = view.agreed(number)
    assert agreed is not None
    assert agreed.weights == full.weights


@pytest.mark.parametrize(
    "forged", [{"at": 1e300}, {"at": -1.0}, {"f": 99}, {"contributors": 0}, {"validators": -3}]
)
def test_an_impossible_start_record_is_ignored(make_run: Make, forged: dict[str, Any]) -> None:
    """The first of several matching records is used, so an attacker's could crash every report."""
    run_dir = make_run(2)
    path = run_dir / "peers" / "peer-a" / "trace.jsonl"
    first, *others = lines(path)
    path.write_bytes(msgspec.json.encode(msgspec.json.decode(first) | forged) + b"\n")
    append(run_dir, "peer-a", *map(msgspec.json.decode, others))
    view = load_run_view(run_dir)
    assert view.started is not None
    assert view.started.peer == "peer-b"
    assert render(view)


def test_a_run_ends_only_when_more_than_f_peers_have_left(make_run: Make) -> None:
    run_dir = make_run(2)
    for peer in (run_dir / "peers").iterdir():
        trace = peer / "trace.jsonl"
        trace.write_bytes(
            b"".join(line for line in trace.open("rb") if b'"type":"end"' not in line)
        )
    assert load_run_view(run_dir).end is None
    for count, peer in enumerate(sorted((run_dir / "peers").iterdir())[:3], 1):
        writer = TraceWriter(peer / "trace.jsonl")
        writer.write(RunEnded(at=1.0, status="stopped", reason="this peer left"))
        writer.close()
        end = load_run_view(run_dir).end
        assert (end.status if end else None) == ("stopped" if count > 2 else None)


@pytest.mark.parametrize("forged_height", [0, 11, 99])
@pytest.mark.parametrize("count", [2, 3, 4, 7])
def test_one_forged_status_chooses_no_standing(make_run, count, forged_height):
    run_dir = make_run(2)
    convicted = {"peer-b": MemberStanding("convicted", *[False] * 4)}
    honest = {"peer-b": MemberStanding("active", *[True] * 4)}
    for index, name in enumerate(NAMES[:count]):
        status = {"height": 10 + index, "standings": honest}
        if not index:
            status = {"height": forged_height, "standings": convicted}
        (run_dir / "peers" / name / "status.json").write_bytes(msgspec.json.encode(status))
    assert standings_view(load_run_view(run_dir)) == (honest if count > 2 else {})


def test_a_gossip_run_stalls_when_no_round_ends(tmp_path, keep_running, monkeypatch):
    spec = make_spec()
    members = tuple(structs.replace(x, port=7000 + i) for i, x in enumerate(spec.members))
    spec = structs.replace(spec, version=2, members=members, gossip=Gossip(topology="ring"))
    (tmp_path / "run.toml").write_text(dump_run(spec))
    now = time.time()
    rounds = [RoundEnded(at=now + n, round=n, void=False, consensus_seconds=0.1) for n in range(3)]
    write_peer(tmp_path, spec.members[0].name, rounds)
    keep_running(tmp_path, spec.members[0].name)
    view = load_run_view(tmp_path)
    for seconds, state in (5, "running"), (60, "stalled"):
        monkeypatch.setattr(health, "time", SimpleNamespace(time=lambda: now + seconds))  # noqa: B023
        assert health.state_of(view).state == state


@pytest.mark.parametrize(
    ("settings", "is_read"),
    [
        ({"aggregation.codec": "mask:parts=1,bits=2", "outer.momentum": "0.9"}, True),
        ({"aggregation.rule": "mean"}, False),
        ({"training.inner_steps": "1; rm x"}, False),
    ],
)
def test_a_status_file_advises_only_settings_for_speed(tmp_path, settings, is_read):
    path = tmp_path / "status.json"
    use = {"seconds": {}, "settings": settings, "rounds": 1}
    path.write_bytes(msgspec.json.encode({"time_use": use}))
    assert (read_status(path) is not None) == is_read
