"""Block statistics in the terminal view, the HTML report and the JSON output."""

from __future__ import annotations

import io
import json
from collections.abc import Callable
from pathlib import Path

import pytest
from rich.console import Console

from torchbft.cli.main import main
from torchbft.primitives.telemetry import BlockFinalized, Certified, Record, TraceWriter
from torchbft.report.consensus_stats import consensus_stats
from torchbft.report.html import render
from torchbft.report.run_view import load_run_view
from torchbft.report.terminal import render_status

NAMES = tuple(f"peer-{letter}" for letter in "abcdefg")
Make = Callable[..., Path]


def status_text(run_dir: Path) -> str:
    console = Console(width=120, record=True, file=io.StringIO())
    console.print(render_status(load_run_view(run_dir), width=120))
    return console.export_text()


def block(height: int, view: int = 0, txs: int = 7) -> Record:
    return BlockFinalized(at=1.0, height=height, view=view, txs=txs, bytes=1, seconds=0.01)


def certified(height: int, view: int) -> Record:
    return Certified(at=1.0, height=height, view=view)


def append(run_dir: Path, peer: str, *records: Record) -> None:
    (run_dir / "peers" / peer).mkdir(parents=True, exist_ok=True)
    writer = TraceWriter(run_dir / "peers" / peer / "trace.jsonl")
    for record in records:
        writer.write(record)
    writer.close()


def test_blocks_and_times_are_medians_over_the_run(make_run: Make) -> None:
    stats = consensus_stats(load_run_view(make_run(rounds=10)))
    assert (stats.engine, stats.blocks, stats.blocks_per_round) == ("embedded", 30, 3)
    assert stats.seconds_per_block == 0.01
    assert stats.seconds_per_round is not None
    assert stats.proposer_failures == 0
    assert stats.evidence == 0, "traces are no evidence"


def test_failed_leaders_are_counted_from_blocks_and_certificates(
    make_run: Make,
) -> None:
    run_dir = make_run(rounds=2)
    for name in NAMES:
        append(run_dir, name, block(10, 1), block(11), certified(11, 2), block(12, txs=0))
    stats = consensus_stats(load_run_view(run_dir))
    assert stats.proposer_failures == 3
    assert stats.blocks == 8, "empty blocks are not counted"
    assert "failed block proposals: 3" in status_text(run_dir)
    page = render(load_run_view(run_dir))
    assert '<th scope="row">failed block proposals</th><td>3</td>' in page
    assert '<th scope="row">consensus engine</th><td>embedded</td>' in page


def test_a_single_trace_cannot_inflate_the_failure_count(make_run: Make) -> None:
    run_dir = make_run(rounds=2)
    append(run_dir, "peer-f", block(3, view=10**9), certified(99, 10**9))
    assert consensus_stats(load_run_view(run_dir)).proposer_failures == 0


def test_a_run_without_blocks_has_no_ledger_line(tmp_path: Path) -> None:
    append(tmp_path, "peer-a")
    stats = consensus_stats(load_run_view(tmp_path))
    assert (stats.blocks, stats.blocks_per_round, stats.seconds_per_block) == (0, None, None)
    assert "\nledger" not in status_text(tmp_path)


def test_status_and_report_print_the_same_statistics(
    make_run: Make, capsys: pytest.CaptureFixture[str]
) -> None:
    run_dir = str(make_run(rounds=3))
    assert main(["status", run_dir, "--json"]) == 0
    status = json.loads(capsys.readouterr().out)["ordering"]
    assert main(["report", run_dir, "--no-verify", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["ordering"] == status
    assert status["engine"] == "embedded"
    assert status["blocks"] == 9
