"""Status, the live view and the report with void rounds, abstentions and an early stop."""

import io
from pathlib import Path

import pytest
from msgspec.structs import replace
from rich.console import Console

from report_page import Page
from torchbft.cli.status import status_data
from torchbft.primitives.runspec import dump_run
from torchbft.primitives.telemetry import Exclusion, RoundEnded, RunEnded, TraceWriter
from torchbft.report.html import render
from torchbft.report.run_view import RunView, load_run_view
from torchbft.report.terminal import render_status, round_line
from torchbft.sim.round.harness import simulated_run

NAMES = ("a", "b", "c", "d")
STOPPED = "stopped early by vote"


def view_of(run_dir: Path, version: int, total: int, rounds: str, reason: str = "") -> RunView:
    """``rounds`` has a letter per round: counted, void, or counted while d abstained."""
    (run_dir / "run.toml").write_text(dump_run(simulated_run(NAMES, rounds=total, version=version)))
    for name in NAMES:
        (run_dir / "peers" / name).mkdir(parents=True)
        writer = TraceWriter(run_dir / "peers" / name / "trace.jsonl")
        for number, kind in enumerate(rounds):
            ended = RoundEnded(at=1.0, round=number, void=False, accepted=NAMES, root="ab")
            if kind == "v":
                ended = replace(ended, void=True, accepted=(), root="")
            elif kind == "a":
                exclusion = Exclusion("d", "abstained", "<NaN> in fc.weight")
                ended = replace(ended, accepted=NAMES[:3], refusals=(exclusion,))
            writer.write(ended)
        writer.write(RunEnded(at=2.0, status="finished", reason=reason, root="ab"))
        writer.close()
    return load_run_view(run_dir)


def status_text(view: RunView) -> str:
    stream = io.StringIO()
    Console(file=stream, width=120).print(render_status(view))
    return stream.getvalue()


@pytest.mark.parametrize(
    ("version", "total", "used"), [(1, 5, [1, 2, 3, 4, 5]), (2, 3, [1, 1, 1, 2, 3])]
)
def test_void_rounds_are_progress_only_in_version_1(
    tmp_path: Path, version: int, total: int, used: list[int]
) -> None:
    view = view_of(tmp_path, version, total, "cvvcc")
    assert f"{total}/{total} rounds (2 void)" in status_text(view)
    assert [status_data(view, 0.0)[key] for key in ("rounds", "rounds_void")] == [total, 2]
    for ended, done in zip(view.rounds(), used, strict=True):
        assert f"({done}/{total})" in round_line(view, ended, total)


def test_an_early_stop_is_shown_with_the_rounds_that_counted(tmp_path: Path) -> None:
    view = view_of(tmp_path, 2, 40, "cccv", STOPPED)
    assert f"3/40 rounds (1 void)   finished ({STOPPED})" in status_text(view)
    assert f"3 of 40 rounds counted, 1 void (unsigned): {STOPPED}" in Page(render(view)).text
    assert status_data(view, 0.0)["peers"]["a"]["root"] == "ab"


def test_an_abstention_is_shown_with_its_reason_and_is_not_a_rejection(tmp_path: Path) -> None:
    view = view_of(tmp_path, 2, 3, "cac")
    assert "d: abstained, <NaN> in fc.weight (round 1)" in status_text(view)
    line, page = round_line(view, view.rounds()[1], 3), render(view)
    assert line.endswith("abstained d")
    assert "rejected" not in line
    assert "Every update that was sent arrived in time" in page
    assert "&lt;NaN&gt; in fc.weight" in page
    assert "<NaN>" not in page
