"""The telemetry recorder: phase timings, round records, the status file and write failures."""

from __future__ import annotations

import asyncio
import errno
import json
import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from torchbft.net.metering import Meter
from torchbft.node.ipc import Evaluation
from torchbft.node.telemetry.recorder import MARKS, ROUNDS_KEPT, STATUS_SECONDS, TelemetryRecorder
from torchbft.primitives import telemetry
from torchbft.primitives.evidence import ContributionOutcome
from torchbft.primitives.ids import Height, PeerId, Round
from torchbft.primitives.keys import SigningKey
from torchbft.protocols.peer import BlockCommitted
from torchbft.protocols.round.ledger.events import (
    CommitmentsClosed,
    MemberOutcome,
    RevealsClosed,
    RoundDecided,
    RoundVoid,
    RunStopped,
)
from torchbft.protocols.round.ledger.messages import ABSTAIN_SLOT, Abstention, sign
from torchbft.protocols.round.ledger.state import PayloadRef, RoundMember, RoundState, Slot
from torchbft.tensors.step.round_aggregate import Advanced

A, B, C = (PeerId(f"peer-{letter}") for letter in "abc")


@pytest.fixture
def recorder(tmp_path: Path) -> Iterator[TelemetryRecorder]:
    made = TelemetryRecorder(tmp_path, "peer-a", Meter())
    yield made
    made.close()


def records(folder: Path, kind: type[Any]) -> list[Any]:
    return [r for r in telemetry.read_trace(folder / "trace.jsonl") if isinstance(r, kind)]


def status(folder: Path) -> dict[str, Any]:
    return dict(json.loads((folder / "status.json").read_bytes()))


def item(author: PeerId) -> PayloadRef:
    return PayloadRef(author, bytes(32), 8, bytes(32))


def block(*events: object, height: int = 1, txs: int = 3) -> BlockCommitted:
    return BlockCommitted(Height(height), 0, txs, 900, 0.25, events)


def decided(round_: int) -> RoundDecided:
    outcomes = (
        MemberOutcome(A, ContributionOutcome.ACCEPTED, "", ""),
        MemberOutcome(B, ContributionOutcome.ACCEPTED, "", ""),
        MemberOutcome(C, ContributionOutcome.UNOPENED, "no-opening", ""),
    )
    return RoundDecided(Round(round_), (item(A), item(B)), outcomes)


def ledger_round(number: int, *accepted: PeerId) -> RoundState:
    """Return a round of three members, the last of which does not contribute."""
    members = tuple(RoundMember(name, bytes(32), 1, name != C, True) for name in (A, B, C))
    return RoundState(
        number,
        0,
        members,
        f=0,
        m_min=1,
        expected=(),
        assignments=(),
        accepted=tuple(map(item, accepted)),
    )


def record_round(recorder: TelemetryRecorder, round_: int = 0) -> None:
    """Record a round whose marks are one second apart, with an evaluation."""
    recorder.mark(round_, "start", 100.0)
    recorder.evaluated(Evaluation(round_ - 1, 0.5, 0.9, 0.4, 0.25))
    recorder.trained(round_, 4096, 0.5, 101.0)
    recorder.block(block(CommitmentsClosed(Round(round_), (A, B, C))), round_, 102.0, 103.0)
    recorder.block(block(RevealsClosed(Round(round_), (item(A),))), round_, None, 104.0)
    recorder.block(block(decided(round_)), round_, None, 105.0)
    recorder.block(block(txs=0), round_, None, 105.5)  # CometBFT adds empty blocks
    recorder.mark(round_, "fetch", 106.0)
    recorder.aggregated(round_, Advanced({A: 0.75, B: 0.25}, (), {A: 1.0, B: 1.0}), 107.0)
    recorder.mark(round_, "root", 108.0)
    recorder.round_ended(round_, None, root=b"\x11" * 32)


def test_phases_add_up_and_exclude_evaluation(recorder: TelemetryRecorder, tmp_path: Path) -> None:
    record_round(recorder)
    phases = {r.name: r.seconds for r in records(tmp_path, telemetry.PhaseTimed)}
    assert phases == {
        "train": 0.5, "encode": 0.25, "wait": 1.0, "commit": 1.0, "reveal": 1.0, "decide": 1.0,
        "fetch": 1.0, "aggregate": 1.0, "root": 1.0,
    }  # fmt: skip
    (ended,) = records(tmp_path, telemetry.RoundEnded)
    assert (ended.train_seconds, ended.consensus_seconds) == (0.5, 6.25)
    assert (ended.blocks, ended.payload_bytes, ended.root) == (3, 4096, "11" * 32)
    assert ended.accepted == ("peer-a", "peer-b")
    assert ended.weights == {"peer-a": 0.75, "peer-b": 0.25}
    assert not ended.void


def test_missing_or_reordered_marks_give_no_negative_time(
    recorder: TelemetryRecorder, tmp_path: Path
) -> None:
    times = dict(zip(MARKS, (5.0, 9.0, 4.0, 8.0, 8.5), strict=False))
    for mark, at in times.items():
        recorder.mark(0, mark, at)
    recorder.mark(0, "start", 1.0)  # only the first time counts
    recorder.round_ended(0, None, void="too few")
    phases = {r.name: r.seconds for r in records(tmp_path, telemetry.PhaseTimed)}
    assert phases == {"train": 0.0, "encode": 4.0, "wait": 0.0, "commit": 0.0, "reveal": 0.0}


@pytest.mark.parametrize("missing", ["start", "commit", "reveal", "decide", "fetch", "root"])
def test_a_partly_observed_round_has_no_timings(
    recorder: TelemetryRecorder, tmp_path: Path, missing: str
) -> None:
    """This happens after a restart or state sync. The timings are None, not 0."""
    for at, mark in enumerate(mark for mark in MARKS if mark != missing):
        recorder.mark(0, mark, float(at))
    recorder.round_ended(0, None, root=bytes(32))
    (ended,) = records(tmp_path, telemetry.RoundEnded)
    assert ended.consensus_seconds is None
    assert ended.train_seconds is None
    assert records(tmp_path, telemetry.PhaseTimed) == []


@pytest.mark.parametrize("missing", ["trained", "heard", "aggregate"])
def test_a_peer_that_does_not_train_still_measures_consensus_time(
    recorder: TelemetryRecorder, tmp_path: Path, missing: str
) -> None:
    for at, mark in enumerate(MARKS):
        if mark != missing:
            recorder.mark(0, mark, float(at))
    recorder.round_ended(0, None, root=bytes(32))
    (ended,) = records(tmp_path, telemetry.RoundEnded)
    assert ended.consensus_seconds is not None
    assert (ended.train_seconds is None) == (missing == "trained")


def test_a_void_round_has_a_reason_and_no_accepted_members(
    recorder: TelemetryRecorder, tmp_path: Path
) -> None:
    absent = MemberOutcome(B, ContributionOutcome.ABSENT, "no-commitment", "")
    recorder.block(block(RoundVoid(Round(4), "1 of 3 contributions", (absent,))), 4, None, 1.0)
    recorder.round_ended(4, None, void="1 of 3 contributions")
    (ended,) = records(tmp_path, telemetry.RoundEnded)
    assert (ended.void, ended.reason, ended.accepted) == (True, "1 of 3 contributions", ())
    assert [(r.peer, r.reason) for r in ended.refusals] == [("peer-b", "no-commitment")]


def test_every_exclusion_is_recorded_with_its_reason_and_proof(
    recorder: TelemetryRecorder, tmp_path: Path
) -> None:
    malformed = MemberOutcome(
        C, ContributionOutcome.MALFORMED, "non-finite", "f+1 signed observations"
    )
    event = RoundDecided(Round(0), (item(A), item(B)), (malformed,))
    recorder.block(block(event), 0, None, 1.0)
    recorder.aggregated(0, Advanced({A: 1.0, B: 0.0}, (B,), {A: 1.0, B: 99.0}), 1.5)
    recorder.round_ended(0, None, root=bytes(32))
    (ended,) = records(tmp_path, telemetry.RoundEnded)
    assert [(r.peer, r.outcome, r.reason, r.evidence) for r in ended.refusals] == [
        ("peer-c", "malformed", "non-finite", "f+1 signed observations"),
        ("peer-b", "rejected-by-rule", "norm-outlier", "rule"),
    ]


def test_an_abstention_is_recorded_with_the_reason_that_its_author_signed(
    recorder: TelemetryRecorder, tmp_path: Path
) -> None:
    tx = sign(Abstention(1, bytes(32), 0, 0, B, "the loss is NaN"), SigningKey.generate())
    ledger = replace(ledger_round(0, A), slots=(Slot(ABSTAIN_SLOT, B, False, (tx,)),))
    abstained = MemberOutcome(B, ContributionOutcome.ABSTAINED, "abstained", "")
    recorder.block(block(RoundDecided(Round(0), (item(A),), (abstained,))), 0, None, 1.0)
    recorder.round_ended(0, ledger, root=bytes(32))
    (ended,) = records(tmp_path, telemetry.RoundEnded)
    assert [(r.peer, r.reason) for r in ended.refusals] == [(B, "the loss is NaN")]


def test_a_round_is_recorded_once(recorder: TelemetryRecorder, tmp_path: Path) -> None:
    record_round(recorder)
    recorder.round_ended(0, None, root=b"\x22" * 32)
    assert len(records(tmp_path, telemetry.RoundEnded)) == 1


def test_a_round_is_recorded_once_across_restarts_with_its_accepted_set(
    recorder: TelemetryRecorder, tmp_path: Path
) -> None:
    record_round(recorder)
    again = TelemetryRecorder(tmp_path, "peer-a", Meter())
    again.round_ended(0, None, root=bytes(32))
    # Round 1 was decided before the restart and signed after it.
    again.round_ended(1, ledger_round(1, A, B), root=bytes(32))
    again.close()
    written = records(tmp_path, telemetry.RoundEnded)
    assert [(r.round, r.accepted) for r in written] == [(n, ("peer-a", "peer-b")) for n in (0, 1)]
    assert (written[1].members, written[1].contributors, written[1].f) == ((A, B, C), 2, 0)


def test_a_late_update_does_not_evict_recent_rounds(recorder: TelemetryRecorder) -> None:
    for number in range(20, 30):
        recorder.mark(number, "start", float(number))
    recorder.trained(3, 17, 0.0, 30.0)
    assert sorted(recorder._rounds) == [26, 27, 28, 29]


def test_an_early_stop_is_logged_with_its_voters(
    recorder: TelemetryRecorder, tmp_path: Path
) -> None:
    recorder.block(block(RunStopped(Round(3), (A, B))), 3, None, 1.0)
    (notice,) = records(tmp_path, telemetry.Notice)
    assert "peer-a, peer-b" in notice.text


def test_notices_are_logged_at_their_level(
    recorder: TelemetryRecorder, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "torchbft")
    recorder.notice("100% routine")
    recorder.notice("unusual", logging.WARNING)
    logged = [(record.levelname, record.getMessage()) for record in caplog.records]
    assert logged == [("INFO", "100% routine"), ("WARNING", "unusual")]


def test_a_training_loss_goes_into_its_rounds_record(
    recorder: TelemetryRecorder, tmp_path: Path
) -> None:
    recorder.evaluated(Evaluation(0, None, None, 2.5, 0.0))
    for number in (0, 1):
        record_round(recorder, number)
    assert [ended.train_loss for ended in records(tmp_path, telemetry.RoundEnded)] == [2.5, None]


def test_round_statistics_are_bounded(recorder: TelemetryRecorder) -> None:
    for number in range(200):
        record_round(recorder, number)
    assert len(recorder._rounds) == ROUNDS_KEPT


def test_blocks_notices_and_evaluations_are_written(
    recorder: TelemetryRecorder, tmp_path: Path
) -> None:
    recorder.block(block(height=9), 0, None, 1.0)
    recorder.notice(
        "waiting for 2 more of quorum 3: peer-b, peer-c", waiting_for=("peer-b", "peer-c")
    )
    recorder.evaluated(Evaluation(2, 0.125, None, 0.25, 1.0))
    (done,) = records(tmp_path, telemetry.BlockFinalized)
    assert (done.height, done.txs, done.bytes, done.seconds) == (9, 3, 900, 0.25)
    (notice,) = records(tmp_path, telemetry.Notice)
    assert notice.waiting_for == ("peer-b", "peer-c")
    (found,) = records(tmp_path, telemetry.Evaluated)
    assert (found.round, found.loss, found.accuracy, found.train_loss) == (2, 0.125, None, 0.25)
    assert recorder.height == 9


def test_the_status_file_is_replaced_atomically_and_a_frequent_change_is_delayed(
    recorder: TelemetryRecorder, tmp_path: Path
) -> None:
    async def change() -> None:
        recorder.update_status(force=True, phase="commit", round=3)
        first = status(tmp_path)
        assert (first["peer"], first["phase"], first["round"]) == ("peer-a", "commit", 3)
        recorder.update_status(phase="open")
        assert status(tmp_path) == first, "the write is rate-limited"
        await asyncio.sleep(2 * STATUS_SECONDS)
        assert status(tmp_path)["phase"] == "open"

    asyncio.run(change())
    assert not (tmp_path / "status.part").exists()


def test_a_full_disk_loses_records_but_raises_nothing(
    recorder: TelemetryRecorder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    recorder.update_status(force=True, phase="commit")
    before = status(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(telemetry.TraceWriter, "write", full)
        patch.setattr(Path, "write_bytes", full)
        recorder.notice("nobody can read this")
        recorder.update_status(force=True, phase="open")
        record_round(recorder)
    assert status(tmp_path) == before
    recorder.notice("there is space again")
    assert [r.text for r in records(tmp_path, telemetry.Notice)] == ["there is space again"]
