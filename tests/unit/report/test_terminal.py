"""The terminal view works without colour, follows a run, and falls back to plain lines."""

import io
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from rich.console import Console

from report_page import page_of
from run_directories import make_spec
from torchbft.node.telemetry.status import PeerStatus
from torchbft.primitives.account_rows import AccountRow, AccountsSummary, Probation
from torchbft.primitives.runspec import dump_run
from torchbft.primitives.telemetry import (
    NOT_CONNECTED,
    VOTED_OUT,
    Accused,
    Exclusion,
    Notice,
    Record,
    RoundEnded,
    RunEnded,
    VoteCount,
)
from torchbft.report.html import render
from torchbft.report.run_view import load_run_view
from torchbft.report.summary import consensus_overhead
from torchbft.report.terminal import LiveView, render_status, sparkline

Make = Callable[..., Path]
NOW = 1_800_000_020.0
NAMES = tuple(f"peer-{letter}" for letter in "abcdefg")


def status_text(
    run_dir: Path, *, width: int = 110, ascii_only: bool = False, total: int = 0
) -> str:
    stream = io.StringIO()
    console = Console(file=stream, width=width, no_color=True, force_terminal=False)
    view = load_run_view(run_dir)
    console.print(render_status(view, total=total, now=NOW, width=width, ascii_only=ascii_only))
    return stream.getvalue()


def plain_view(run_dir: Path, total: int = 0) -> tuple[LiveView, io.StringIO]:
    stream = io.StringIO()
    return LiveView(run_dir, total, console=Console(file=stream, width=200)), stream


def add(run_dir: Path, peer: str, record: Record) -> None:
    with (run_dir / "peers" / peer / "trace.jsonl").open("ab") as file:
        file.write(msgspec.json.encode(record) + b"\n")


def set_status(run_dir: Path, peer: str, **fields: object) -> None:
    path = run_dir / "peers" / peer / "status.json"
    path.write_bytes(msgspec.json.encode({"at": NOW, "peer": peer, **fields}))


def without_end(run_dir: Path) -> None:
    for path in run_dir.glob("peers/*/trace.jsonl"):
        path.write_bytes(b"".join(path.read_bytes().splitlines(keepends=True)[:-1]))


def test_the_status_shows_quorum_margin_losses_and_matrix(make_run: Make) -> None:
    text = status_text(make_run(8))
    assert "8/8 rounds" in text
    assert "quorum 5 of 7, f = 2" in text
    assert "margin +0" in text
    row = next(line for line in text.splitlines() if line.startswith("peer-f"))
    assert row.endswith("◐◐◐M◐◐◐M")
    assert re.search(r"peer-c .*UUUUUUUU", text)
    assert re.search(r"unverified peer-f: malformed-payload, .* \(round 3\)", text)
    assert "unverified peer-c: unopened" in text
    assert "proven" not in text


def test_the_status_can_use_ascii_glyphs(make_run: Make) -> None:
    text = status_text(make_run(8), ascii_only=True)
    assert not [c for c in text if ord(c) > 127 and c not in "–∅"]
    assert re.search(r"peer-f .*dddMdddM", text)


def test_the_down_weighted_glyph_is_explained(make_run: Make) -> None:
    text = " ".join(status_text(make_run(4)).split())
    assert "◐ accepted with less than half of its due weight, or dropped by screening;" in text
    assert "this is not an accusation" in text
    without = make_run(4)
    for path in without.glob("peers/*/trace.jsonl"):
        path.write_text(re.sub(r'"weights":{[^}]*}', '"weights":{}', path.read_text()))
    assert "◐" not in status_text(without), "only if it occurs"


def test_all_members_are_listed_even_with_only_local_traces(make_run: Make, keep_running) -> None:
    run_dir = make_run(4)
    for name in NAMES[1:]:
        shutil.rmtree(run_dir / "peers" / name)
    without_end(run_dir)
    set_status(run_dir, "peer-a", phase="train", connected=["peer-b", "peer-d"])
    keep_running(run_dir, "peer-a")
    lines = status_text(run_dir, width=160).splitlines()
    rows = [line.split()[0] for line in lines if line.startswith("peer-")]
    assert rows == list(NAMES)
    assert "local traces only: peer-a; connected to peer-b, peer-d" in lines
    assert "local traces" not in status_text(make_run(4))


def test_each_round_uses_its_own_membership(make_run: Make) -> None:
    """After round 1 peer-a is voted out, and four new members join."""
    run_dir = make_run(2)
    without_end(run_dir)
    now = (*NAMES[1:], "peer-h", "peer-i", "peer-j", "peer-k")
    for peer in NAMES[1:]:
        add(run_dir, peer, RoundEnded(at=1.0, round=2, void=False, accepted=now, root="2" * 64,
                                      members=now, contributors=10, f=3))  # fmt: skip
    add(run_dir, "peer-a", RunEnded(at=1.0, status="stopped", reason=VOTED_OUT))
    count = VoteCount("remove peer-k", 3, 7, ("peer-e", "peer-f"))
    set_status(run_dir, "peer-b", phase="train", height=9, votes=[count])
    text = status_text(run_dir, width=160)
    assert "quorum 7 of 10, f = 3   last round: 10 accepted, margin +3" in text
    assert re.search(r"over the quorum$", text, re.MULTILINE), "nothing that was not measured"
    assert "vote   remove peer-k: 3 of 7 needed votes; missing: peer-e, peer-f" in text
    assert "stopped" not in text, "the run continues without the removed member"
    rows = [line.split()[0] for line in text.splitlines() if line.startswith("peer-")]
    assert rows == [*NAMES, "peer-h", "peer-i", "peer-j", "peer-k"]
    view, stream = plain_view(run_dir)
    with view:
        view.refresh()
    assert re.search(r"^round 1 .* counted \d/7 ", stream.getvalue(), re.MULTILINE)
    assert re.search(r"^round 2 .* counted 10/10$", stream.getvalue(), re.MULTILINE)


def test_a_finished_run_shows_no_pending_vote(make_run: Make) -> None:
    run_dir = make_run(2)
    count = VoteCount("add peer-k", 1, 5, ("peer-e",))
    set_status(run_dir, "peer-b", phase="train", height=9, votes=[count])
    text = status_text(run_dir, width=160)
    assert "finished" in text
    assert "add peer-k" not in text


def make_absent(
    run_dir: Path, *, reason: str = NOT_CONNECTED, present_in: int | None = None
) -> Path:
    """Make peer-g absent from every round except ``present_in``, and accused by all others."""
    gone = Exclusion("peer-g", "absent", "no-commitment")
    for peer in NAMES[:6]:
        for number in range(4):
            accepted = NAMES if number == present_in else NAMES[:6]
            refusals = () if number == present_in else (gone,)
            add(run_dir, peer, RoundEnded(at=1.0, round=number, void=False, accepted=accepted,
                                          refusals=refusals, root=f"{number:064x}"))  # fmt: skip
            add(run_dir, peer, Accused(at=1.0, peer="peer-g", fault="absent", round=number,
                                       named=False, reason=reason))  # fmt: skip
    return run_dir


def test_a_peer_that_never_connected_is_absent_not_suspected(make_run: Make) -> None:
    run_dir = make_absent(make_run(4))
    text = status_text(run_dir)
    assert "unverified peer-g: never connected (round 0–3)" in text
    assert "suspected peer-g" not in text
    view, stream = plain_view(run_dir)
    with view:
        view.refresh()
    assert "unverified: peer-g, never connected" in stream.getvalue()
    assert re.search(r"round 0 .* absent peer-g$", stream.getvalue(), re.MULTILINE)
    page = page_of(run_dir)
    assert ["peer-g", "unverified", "absent", "0–3", "never connected"] in [
        row[:5] for row in page.rows("rejections")
    ]


@pytest.mark.parametrize("changed", [{"present_in": 2}, {"reason": "no-commitment"}])
def test_a_peer_that_was_connected_is_reported_when_absent(
    make_run: Make, changed: dict[str, Any]
) -> None:
    text = status_text(make_absent(make_run(4), **changed))
    assert "unverified peer-g: absent" in text
    assert "never connected" not in text


def test_a_repeated_notice_is_printed_once_per_repetition(make_run: Make) -> None:
    run_dir = make_run(1)
    view, stream = plain_view(run_dir)
    with view:
        for times in (1, 2):
            for peer in ("peer-a", "peer-b"):
                add(run_dir, peer, Notice(at=float(times), text="waiting for peer-c"))
            view.refresh()
            view.refresh()
            assert stream.getvalue().count("waiting for peer-c") == times


def test_an_unmeasured_round_is_not_shown_as_zero(make_run: Make) -> None:
    run_dir = make_run(3)
    for path in run_dir.glob("peers/*/trace.jsonl"):
        lines = [line for line in path.read_text().splitlines()
                 if not ('"type":"phase"' in line and '"round":1' in line)]  # fmt: skip
        lines = [re.sub(r',"(train|consensus)_seconds":[0-9.e-]+', "", line)
                 if '"type":"round"' in line and '"round":1' in line else line
                 for line in lines]  # fmt: skip
        path.write_text("\n".join(lines) + "\n")
    view, stream = plain_view(run_dir)
    with view:
        view.refresh()
    printed = [line for line in stream.getvalue().splitlines() if line.startswith("round")]
    assert ["consensus" in line for line in printed] == [True, False, True]
    partial = load_run_view(run_dir)
    assert [cost.round for cost in partial.measured_costs()] == [0, 2]
    complete = load_run_view(make_run(3))
    assert (
        consensus_overhead(partial).seconds_per_step
        == consensus_overhead(complete).seconds_per_step
    )
    assert "not measured" in render(partial)
    assert "not measured" not in render(complete)


def test_catching_up_prints_one_line_and_an_unchanged_wait_none(
    make_run: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("torchbft.report.terminal.CATCH_UP_SECONDS", 1e9)
    run_dir = make_run(0)
    without_end(run_dir)
    view, stream = plain_view(run_dir, total=50)
    with view:
        for number in range(43):
            wait = f"round 0, ready: waiting for peer-b, at most {number} s more"
            add(run_dir, "peer-a", Notice(at=1.0, text=wait, waiting_for=("peer-b",)))
            add(run_dir, "peer-a", Notice(at=1.0, text=f"this peer is behind at round {number}"))
            add(run_dir, "peer-a", RoundEnded(at=1.0, round=number, void=False, accepted=NAMES))
            view.refresh()
        add(run_dir, "peer-a", RoundEnded(at=1.0, round=43, void=False, consensus_seconds=1.0))
    lines = [line for line in stream.getvalue().splitlines() if "round" in line]
    assert [line[:27] for line in lines] == [
        "round 0, ready: waiting for", "this peer is behind at roun",
        "caught up on rounds 0 to 42", "round 43 (44/50)  counted 0",
    ]  # fmt: skip


def test_void_rounds_show_in_every_row(make_run: Make) -> None:
    text = status_text(make_run(8, void=frozenset({7})))
    assert "last round: void" in text
    assert re.search(r"peer-a .*●∅$", text, re.MULTILINE)
    assert "∅ void round" in text


def test_matrix_of_a_long_run_shows_the_last_rounds(make_run: Make) -> None:
    text = status_text(make_run(120), width=80)
    row = next(line for line in text.splitlines() if line.startswith("peer-a"))
    assert len(row) <= 80
    assert "110" in text
    assert "●" in row


def test_a_run_shows_whom_it_waits_for_and_the_timeout(make_run: Make, keep_running) -> None:
    run_dir = make_run(3)
    without_end(run_dir)
    (run_dir / "run.toml").write_text(dump_run(make_spec(rounds=10)))
    for peer in ("peer-a", "peer-b"):
        set_status(run_dir, peer, phase="commit", waiting_for=["peer-g"], until=NOW + 4)
    set_status(run_dir, "peer-c", phase="train")
    keep_running(run_dir, *NAMES)
    text = status_text(run_dir, total=10)
    assert "commit, waiting for peer-g (timeout in 4 s)" in text
    assert "3/10 rounds" in text
    assert "left" in text


def test_phase_of_a_finished_run_is_its_end(make_run: Make) -> None:
    assert load_run_view(make_run(2)).current_phase() == ("finished", (), None)


def test_phase_before_anything_happened(tmp_path: Path) -> None:
    (tmp_path / "peers").mkdir()
    assert load_run_view(tmp_path).current_phase() == ("starting", (), None)
    assert "starting" in status_text(tmp_path)


def test_active_peers_are_those_that_wrote_recently(make_run: Make) -> None:
    view = load_run_view(make_run(2))
    assert view.active_peers(NOW - 10) == 7
    assert view.active_peers(NOW + 3600) == 0
    view.peers["peer-a"].status = PeerStatus(at=NOW + 3590)
    assert view.active_peers(NOW + 3600) == 1


def test_line_mode_prints_each_round_once(make_run: Make) -> None:
    view, stream = plain_view(make_run(3))
    with view:
        view.refresh()
        first = stream.getvalue()
        view.refresh()
        assert stream.getvalue() == first
    printed = [line for line in stream.getvalue().splitlines() if line.startswith("round")]
    assert [line.split()[1] for line in printed] == ["0", "1", "2"]
    assert "counted 6/7" in printed[0]
    assert "loss 2.3800" in printed[0]
    assert "rejected peer-c unopened" in printed[0]


def test_line_mode_prints_void_rounds_and_notices_once(make_run: Make) -> None:
    run_dir = make_run(2, void=frozenset({1}))
    for peer in ("peer-a", "peer-b"):
        add(run_dir, peer, Notice(at=1.0, text="waiting for peer-c", waiting_for=("peer-c",)))
    view, stream = plain_view(run_dir)
    with view:
        view.refresh()
    text = stream.getvalue()
    assert text.count("waiting for peer-c") == 1
    assert text.count("unverified: peer-f") == 1
    assert "void: 4 of 5 contributions" in text


def test_an_unevaluated_last_round_waits_for_its_loss(make_run: Make) -> None:
    run_dir = make_run(2)
    for path in run_dir.glob("peers/*/trace.jsonl"):
        lines = path.read_bytes().splitlines(keepends=True)
        gone = [line for line in lines if b'"eval"' in line and b'"round":1' in line]
        gone += [line for line in lines if b'"end"' in line]
        path.write_bytes(b"".join(line for line in lines if line not in gone))
    view, stream = plain_view(run_dir)
    with view:
        view.refresh()
        assert "round 0 " in stream.getvalue()
        assert "round 1 " not in stream.getvalue()
    assert "round 1 " in stream.getvalue(), "printed at the end in any case"


def test_run_stops_on_its_condition_and_returns_the_view(make_run: Make) -> None:
    view, _ = plain_view(make_run(2))
    asked = iter([False, False, True])
    assert view.run(lambda: next(asked), interval=0).last_round == 1


def test_a_terminal_gets_the_live_display(make_run: Make) -> None:
    stream = io.StringIO()
    console = Console(file=stream, width=100, force_terminal=True, no_color=True)
    with LiveView(make_run(2), 2, console=console) as view:
        view.refresh()
    assert "peer-a" in stream.getvalue()
    assert "round 0 (" not in stream.getvalue(), "no plain lines next to the live display"


def test_control_characters_of_a_peer_never_reach_the_terminal(make_run: Make) -> None:
    run_dir = make_run(2)
    hostile, start = "\x1b]0;owned\x07\x1b[2J\x9b1m", load_run_view(run_dir).started
    assert start is not None
    for peer in ("peer-a", "peer-b", "peer-d"):
        add(
            run_dir,
            peer,
            Accused(at=1.0, peer=hostile, fault=hostile, round=0, named=True, reason=hostile),
        )
        add(run_dir, peer, Notice(at=1.0, text=hostile))
        add(run_dir, peer, msgspec.structs.replace(start, name=hostile, members=(hostile,)))
    (run_dir / "run.toml").unlink()
    view, stream = plain_view(run_dir)
    with view:
        view.refresh()
    for text in (stream.getvalue(), status_text(run_dir)):
        assert "owned" in text
        assert not {"\x1b", "\x07", "\x9b"} & set(text)


def test_excluded_updates_are_grouped_by_peer_and_reason(make_run: Make) -> None:
    lines = status_text(make_run(8)).splitlines()
    assert "not counted peer-c: unrevealed, committed, did not open (round 0–7)" in lines


@pytest.mark.parametrize(
    ("values", "bars"),
    [
        ([1.0, 2.0, 3.0], "▁▅█"),
        ([5.0], "▁"),
        ([], ""),
        ([1.0, float("nan"), float("inf"), 2.0], "▁!!█"),
        ([float("nan")], "!"),
    ],
)
def test_sparkline(values: list[float], bars: str) -> None:
    assert sparkline(values) == bars


def test_a_newcomer_is_shown_its_probation_whenever_it_advances(make_run: Make) -> None:
    def report(scored: int) -> None:
        probation = Probation(scored, 4, 0.4, 1, 3, 130)
        row = AccountRow(0.0, 0.25, 0, 0, 0, 0, 0, 0, "probation", probation)
        status = PeerStatus(accounts=AccountsSummary({"eve": row, "far": row}, has_stake=True))
        (run_dir / "peers" / "eve" / "status.json").write_bytes(msgspec.json.encode(status))
        live.refresh()

    run_dir = make_run(2)
    for path in run_dir.glob("peers/*/trace.jsonl"):  # the run goes on
        path.write_text("".join(path.read_text().splitlines(keepends=True)[:-1]))
    (run_dir / "peers" / "eve").mkdir()
    live, stream = plain_view(run_dir)
    for scored in (1, 1, 2):
        report(scored)
    assert re.findall(r"(\w+) is on probation.*(\d) of 4", stream.getvalue()) == [
        ("eve", "1"),
        ("eve", "2"),
    ]
    assert "eve is on probation, so not paid yet: 2 of 4" in status_text(run_dir)


def test_a_stopped_member_is_not_shown_as_connected(make_run: Make) -> None:
    run_dir = make_run(4)
    for name in NAMES[1:]:
        shutil.rmtree(run_dir / "peers" / name)
    set_status(run_dir, "peer-a", phase="stopped", connected=["peer-b"])
    assert "local traces only: peer-a" in status_text(run_dir, width=160).splitlines()


def test_a_void_round_has_no_consensus_time(make_run: Make) -> None:
    assert "consensus" in status_text(make_run(8), width=200)
    assert "consensus" not in status_text(make_run(8, void=frozenset({7})), width=200)
