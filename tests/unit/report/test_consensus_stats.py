"""What the report says of the ordering engine, for both engines alike."""

from __future__ import annotations

import io
import json
from collections.abc import Callable
from pathlib import Path

import pytest
from rich.console import Console

from torchbft.cli.main import main
from torchbft.primitives.telemetry import BlockFinalized, Certified, Record, TraceWriter
from torchbft.report.consensus_stats import ordering
from torchbft.report.html import render
from torchbft.report.run_view import load_run_view
from torchbft.report.terminal import picture

NAMES = tuple(f"peer-{letter}" for letter in "abcdefg")
Make = Callable[..., Path]


def shown(run_dir: Path) -> str:
    console = Console(width=120, record=True, file=io.StringIO())
    console.print(picture(load_run_view(run_dir), width=120))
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
    told = ordering(load_run_view(make_run(rounds=10)))
    assert (told.engine, told.blocks, told.blocks_per_round) == ("embedded", 30, 3)
    assert told.seconds_per_block == 0.01
    assert told.seconds_per_round is not None
    assert told.proposer_failures == 0
    assert told.evidence == 1, "the poisoner's, of which five traces tell"


def test_failed_leaders_are_counted_whether_told_with_the_block_or_after_it(
    make_run: Make,
) -> None:
    run_dir = make_run(rounds=2)
    for name in NAMES:
        append(run_dir, name, block(10, 1), block(11), certified(11, 2), block(12, txs=0))
    told = ordering(load_run_view(run_dir))
    assert told.proposer_failures == 3
    assert told.blocks == 8, "an empty block is none of a round's"
    assert "proposer failures: 3" in shown(run_dir)
    page = render(load_run_view(run_dir))
    assert '<th scope="row">proposer failures</th><td>3</td>' in page
    assert '<th scope="row">ordering engine</th><td>embedded</td>' in page


def test_one_trace_alone_invents_no_failures(make_run: Make) -> None:
    run_dir = make_run(rounds=2)
    append(run_dir, "peer-f", block(3, view=10**9), certified(99, 10**9))
    assert ordering(load_run_view(run_dir)).proposer_failures == 0


def test_a_run_without_blocks_says_so_little(tmp_path: Path) -> None:
    append(tmp_path, "peer-a")
    told = ordering(load_run_view(tmp_path))
    assert (told.blocks, told.blocks_per_round, told.seconds_per_block) == (0, None, None)
    assert "ledger" not in shown(tmp_path)


def test_both_commands_tell_the_same_as_data(
    make_run: Make, capsys: pytest.CaptureFixture[str]
) -> None:
    run_dir = str(make_run(rounds=3))
    assert main(["status", run_dir, "--json"]) == 0
    status = json.loads(capsys.readouterr().out)["ordering"]
    assert main(["report", run_dir, "--no-verify", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["ordering"] == status
    assert status["engine"] == "embedded"
    assert status["blocks"] == 9
