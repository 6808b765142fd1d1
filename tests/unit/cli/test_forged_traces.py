"""No line in an unsigned trace changes what ``report`` and ``status`` present as verified."""

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any, get_args

import pytest

from report_page import Page
from torchbft.primitives import telemetry as t
from torchbft.verify.run import verify

Torchbft = Callable[..., Any]
INNOCENT, GUILTY, AT = "peer-b", "peer-d", 1e9
EXCLUDED = (t.Exclusion(INNOCENT, "equivocated", "two-commitments", "transferable"),)
FORGED: list[t.Record] = [
    t.Accused(at=AT, peer=INNOCENT, fault="equivocation", round=1, named=True, reason="forged"),
    t.Accused(at=AT, peer=INNOCENT, fault="late", round=1, named=False, reason="forged"),
    t.Accused(at=AT, peer=GUILTY, fault="malformed-payload", round=2, named=True, reason="forged"),
    t.RoundEnded(at=AT, round=0, void=False, accepted=("peer-a", "ghost"), refusals=EXCLUDED,
                 members=("peer-a", "ghost"), contributors=2, weights={"peer-a": 1.0}, root="f"),
    t.RoundEnded(at=AT, round=2, void=True, reason="forged", refusals=EXCLUDED),
    t.RoundEnded(at=AT, round=99, void=False, accepted=("ghost",), refusals=EXCLUDED),
    t.RunStarted(
        at=AT, peer="peer-a", run_id="ff" * 32, name="forged", members=("ghost",), validators=1,
        contributors=1, f=0, quorum=1, rule="forged", codec="", engine="forged", inner_steps=1,
        batch_size=1, encrypted=False, parameters=1, machine="", versions={},
    ),
    t.RosterChanged(at=AT, round=2, members=(t.MemberRoles("ghost", True, True, ""),)),
    t.RunEnded(at=AT, status="halted", reason="forged", rounds=99, root="f"),
    t.BlockFinalized(at=AT, height=999, view=9, txs=9, bytes=9, seconds=9.0),
    t.Certified(at=AT, height=999, view=9),
    t.PhaseTimed(at=AT, round=0, name="train", seconds=9.0),
    t.Evaluated(at=AT, round=2, loss=0.0, accuracy=1.0),
    t.Gossiped(at=AT, round=2, weights={"ghost": 9.0}, sketch=(9.0,)),
    t.Notice(at=AT, text=f"proven faulty: {INNOCENT}"),
]  # fmt: skip


def forge(run_dir: Path, records: list[t.Record]) -> None:
    for folder in run_dir.glob("peers/*"):
        writer = t.TraceWriter(folder / "trace.jsonl")
        for record in records:
            writer.write(record)
        writer.close()


@pytest.fixture(params=["one member", "all members"])
def run_dir(request: pytest.FixtureRequest, copied: Path) -> Path:
    if request.param == "one member":
        for name in ("peer-b", "peer-c", "peer-d"):
            shutil.rmtree(copied / "peers" / name)
    return copied


def named(data: dict[str, Any]) -> list[tuple[str, str, list[int]]]:
    return [(a["peer"], a["fault"], a["rounds"]) for a in data["accusations"] if a["named"]]


def test_every_type_of_record_is_forged() -> None:
    assert set(map(type, FORGED)) == set(get_args(t.TraceRecord))


def test_forged_traces_change_nothing_that_the_report_takes_from_the_ledger(
    torchbft: Torchbft, run_dir: Path
) -> None:
    def report() -> tuple[dict[str, Any], Page]:
        data = torchbft("report", run_dir, "--json").data
        return data, Page((run_dir / "report.html").read_text())

    honest, honest_page = report()
    assert named(honest) == [(GUILTY, "malformed-payload", [1])], "found without any trace"
    forge(run_dir, FORGED)
    data, page = report()
    verified = {key for key, source in data["sources"].items() if source == "ledger"}
    assert verified == {"accusations", "matrix", "model", "standings"}
    for key in (*verified, "ledger_verified"):
        assert data[key] == honest[key]
    assert data["ordering"]["evidence"] == 1
    assert {(r["peer"], r["named"]) for r in data["unverified_reports"]} == {(INNOCENT, False)}

    assert page.tips == honest_page.tips
    assert page.section("tolerance") == honest_page.section("tolerance")
    assert page.section("rejections").startswith(honest_page.section("rejections"))
    added = page.rows("rejections")[len(honest_page.rows("rejections")) + 1 :]
    assert [row[:2] for row in added] == [[INNOCENT, "unverified"]] * 2
    overview = page.section("overview")
    assert INNOCENT not in page.section("answers")
    assert not any(text in overview for text in (INNOCENT, "ffff", "forged", "halted"))
    assert "100.0 % held-out data (unsigned)" in overview
    assert all("unsigned" in page.section(id_) for id_ in ("health", "training", "costs"))


def test_without_verification_the_report_accuses_nobody(torchbft: Torchbft, run_dir: Path) -> None:
    forge(run_dir, FORGED)
    data = torchbft("report", run_dir, "--no-verify", "--json").data
    assert (data["accusations"], data["ordering"]["evidence"]) == ([], 0)
    assert data["sources"]["matrix"] == data["matrix"][INNOCENT]["0"]["source"] == "unsigned"
    page = Page((run_dir / "report.html").read_text())
    assert "not checked" in page.section("overview")
    assert all("unsigned" in page.section(id_) for id_ in ("matrix", "rejections", "tolerance"))


def test_status_checks_a_claim_of_proof_against_the_ledger(
    torchbft: Torchbft, run_dir: Path
) -> None:
    quiet = torchbft("status", run_dir, "--json").data
    assert (quiet["ledger_verified"], quiet["accusations"]) == (None, [])
    forge(run_dir, FORGED)
    data = torchbft("status", run_dir, "--json").data
    assert data["ledger_verified"] is True
    assert named(data) == [(GUILTY, "malformed-payload", [1])]
    assert INNOCENT not in {item["peer"] for item in data["accusations"]}
    verified = {key for key, source in data["sources"].items() if source == "ledger"}
    assert verified == {"accusations"}
    unsigned, _, verified = torchbft("status", run_dir).out.partition("unsigned traces")
    assert f"unverified {INNOCENT}" in unsigned
    assert "proven" not in unsigned
    assert f"proven faulty {GUILTY}" in verified
    assert INNOCENT not in verified


def test_weights_that_cannot_be_recomputed_are_labelled(
    torchbft: Torchbft, away: Path, tmp_path: Path
) -> None:
    run_dir = Path(shutil.copytree(away, tmp_path / "away"))
    weights = {"peer-a": 0.01}
    forge(run_dir, [t.RoundEnded(at=AT, round=n, void=False, weights=weights) for n in (0, 4)])
    row = torchbft("report", run_dir, "--json").data["matrix"]["peer-a"]
    assert (row["0"]["weight"], row["0"]["weight_source"]) == (0.01, "unsigned")
    assert row["4"]["weight_source"] == "ledger"
    assert row["4"]["weight"] == verify(run_dir).rounds[4].weights["peer-a"] != 0.01
    assert "round 0 are unsigned" in Page((run_dir / "report.html").read_text()).section("matrix")


def test_an_equivocator_is_accused_on_the_evidence_alone(
    torchbft: Torchbft, attacked: Callable[[str], Path]
) -> None:
    data = torchbft("report", attacked("equivocator"), "--json").data
    assert [(peer, fault) for peer, fault, _ in named(data)] == [(GUILTY, "equivocation")]
