"""``verify``, ``report`` and ``status`` on a run with real logs, intact and damaged."""

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from torchbft.primitives.runspec import load_run
from torchbft.primitives.telemetry import RoundEnded, RunStarted, TraceWriter
from torchbft.report.run_view import RunFollower
from torchbft.storage.run_archive import archive_previous_run
from torchbft.tensors.files.state_file import START_FILE
from torchbft.tensors.state import AgreedState

Torchbft = Callable[..., Any]


def damage(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 4
    path.write_bytes(bytes(data))


def test_verify_accepts_an_intact_run_and_prints_counts(torchbft: Torchbft, proven: Path) -> None:
    ran = torchbft("verify", proven)
    assert ran.code == 0
    run_id = load_run(proven / "run.toml").run_id.hex()
    assert ran.out.startswith(f"verified: run {run_id}: ")

    assert ran.err == ""
    data = torchbft("verify", proven, "--json").data
    assert data["ledger_verified"] is True
    assert data["run_id"] == run_id
    assert data["problems"] == []
    assert data["checked"]["signed roots"] == data["checked"]["rounds aggregated again"] == 3
    assert all(f"{count:,} {name}" in ran.out for name, count in data["checked"].items())


def test_verify_lists_the_rounds_that_an_absent_member_cannot_replay(
    torchbft: Torchbft, away: Path
) -> None:
    ran = torchbft("verify", away)
    assert ran.code == 0
    assert ran.out.startswith("verified: ")
    assert ran.err.startswith("note: ")
    assert "0 to 1" in ran.err
    data = torchbft("verify", away, "--json").data
    assert data["ledger_verified"] is True
    assert data["not_replayed"] == [0, 1]


@pytest.mark.parametrize("name", ["blocks.log", "votes.log", "statements.log", "payload"])
def test_verify_names_the_damaged_file(torchbft: Torchbft, copied: Path, name: str) -> None:
    directory = copied / "peers" / "peer-a"
    path = next(directory.glob("payloads/0/*")) if name == "payload" else directory / name
    damage(path)
    ran = torchbft("verify", copied, "--json")
    assert ran.code == 1
    data = ran.data
    assert data["ledger_verified"] is False
    assert any(str(path) in problem["where"] for problem in data["problems"])
    assert f"problem: {path}" in ran.err
    ran = torchbft("verify", copied)
    assert ran.out.startswith("NOT verified: 1 problem, first in " + str(path))
    assert "signatures" not in ran.out, "passed checks are not part of the result"
    assert "checks that passed: 3 run file signatures" in ran.err


def test_verify_rejects_an_edited_run_file(torchbft: Torchbft, copied: Path) -> None:
    path = copied / "run.toml"
    path.write_text(path.read_text().replace("learning_rate = 0.7", "learning_rate = 0.8"))
    ran = torchbft("verify", copied)
    assert ran.code == 1
    assert ran.out.startswith("NOT verified: 1 problem")
    assert "'tiny'" in ran.out
    assert "0 of the 3" in ran.err


def test_status_warns_about_an_unsigned_run_file(torchbft: Torchbft, copied: Path) -> None:
    assert "warning" not in torchbft("status", copied).err
    assert torchbft("status", copied, "--json").data["run_file_problem"] == ""
    path = copied / "run.toml"
    path.write_text(path.read_text().replace("learning_rate = 0.7", "learning_rate = 0.8"))
    ran = torchbft("status", copied)
    assert ran.code == 0
    assert ran.err.startswith("warning: ")
    assert "0 of the 3" in ran.err
    assert "0 of the 3" in torchbft("status", copied, "--json").data["run_file_problem"]


def test_status_warns_if_the_traces_are_from_a_different_run(
    torchbft: Torchbft, copied: Path
) -> None:
    writer = TraceWriter(copied / "peers" / "peer-a" / "trace.jsonl")
    run = load_run(copied / "run.toml")
    for run_id, warned in ((run.run_id.hex(), False), ("ab" * 32, True)):
        writer.write(RunStarted(
            at=1.0, peer="peer-a", run_id=run_id, name="tiny", members=("peer-a",), validators=4,
            contributors=4, f=1, quorum=3, rule="", codec="", engine="", inner_steps=1,
            batch_size=1, encrypted=True, parameters=1, machine="", versions={},
        ))  # fmt: skip
        assert (run_id[:16] in torchbft("status", copied).err) == warned
    writer.close()


def test_a_comment_in_the_run_file_changes_nothing(torchbft: Torchbft, copied: Path) -> None:
    path = copied / "run.toml"
    path.write_text("# a comment\n" + path.read_text().replace(" = ", "  =  "))
    assert torchbft("verify", copied).code == 0


def test_report_shows_a_verified_ledger(torchbft: Torchbft, copied: Path) -> None:
    ran = torchbft("report", copied)
    assert ran.code == 0
    page = Path(ran.out.strip()).read_text()
    assert ">verified<" in page
    assert "offline verifier" in page
    assert "rounds aggregated again" in page


def test_report_shows_a_failed_verification_and_exits_with_1(
    torchbft: Torchbft, copied: Path
) -> None:
    log = copied / "peers" / "peer-a" / "blocks.log"
    damage(log)
    ran = torchbft("report", copied, "--json")
    assert ran.code == 1, "the page is still written"
    assert f"problem: {log}" in ran.err
    assert "NOT verified: " in ran.err
    assert ran.data["ledger_verified"] is False
    page = (copied / "report.html").read_text()
    assert ">NOT verified<" in page
    assert "blocks.log" in page


def test_report_without_verification_claims_nothing(torchbft: Torchbft, copied: Path) -> None:
    ran = torchbft("report", copied, "--no-verify", "--json")
    assert ran.data["ledger_verified"] is None
    page = (copied / "report.html").read_text()
    assert ">verified<" not in page
    assert "offline verifier" not in page


def test_report_into_a_missing_directory_is_a_usage_error(torchbft: Torchbft, copied: Path) -> None:
    ran = torchbft("report", copied, "--out", copied / "no" / "page.html", "--no-verify")
    ran.assert_error("bad-path", copied / "no")


def test_status_of_a_run_without_traces(torchbft: Torchbft, proven: Path) -> None:
    data = torchbft("status", proven, "--json").data
    assert data["members"] == ["peer-a", "peer-b", "peer-c", "peer-d"]
    assert data["rounds"] == 0
    assert data["total_rounds"] == 3
    assert data["phase"] == "starting"


def test_verify_names_the_model_that_it_checked(torchbft: Torchbft, proven: Path) -> None:
    (path,) = proven.glob("peers/peer-a/checkpoints/*.safetensors")
    root = AgreedState.load(path).root().hex()
    data = torchbft("verify", proven, "--json").data
    assert data["model"] == {
        "member": "peer-a", "file": str(path), "round": 2, "root": root,
        "signed": True, "replayed": True,
    }  # fmt: skip
    assert (data["signed_round"], data["signed_root"]) == (2, root)
    line = torchbft("verify", proven).out.splitlines()[1]
    assert all(text in line for text in ("peer-a", str(path), "round 2", root))


def test_export_and_verify_give_a_root_the_same_round(torchbft: Torchbft, copied: Path) -> None:
    assert "after round 2:" in torchbft("verify", copied).out
    assert "after round 2," in torchbft("export", copied).out
    assert torchbft("export", copied, "--force", "--json").data["round"] == 3, "a released key"


def test_a_model_without_a_checkpoint_is_rebuilt(torchbft: Torchbft, copied: Path) -> None:
    for path in copied.glob("peers/*/checkpoints/*.safetensors"):
        path.unlink()
    ran = torchbft("verify", copied, "--json")
    assert (ran.code, ran.data["model"], ran.data["signed_round"]) == (0, None, 2)
    assert torchbft("export", copied, "--json").data["root"] == ran.data["signed_root"]


def test_verify_never_names_a_checkpoint_that_failed(torchbft: Torchbft, copied: Path) -> None:
    (path,) = copied.glob("peers/peer-a/checkpoints/*.safetensors")
    path.write_bytes((copied / "peers" / "peer-a" / START_FILE).read_bytes())
    data = torchbft("verify", copied, "--json").data
    assert (data["ledger_verified"], data["model"]["member"]) == (False, "peer-b")
    assert data["checked"]["saved states"] == 3


def test_verify_says_so_if_the_newest_model_is_missing(
    torchbft: Torchbft, away: Path, tmp_path: Path
) -> None:
    run_dir = Path(shutil.copytree(away, tmp_path / "away"))
    Path(torchbft("verify", run_dir, "--json").data["model"]["file"]).unlink()
    data = torchbft("verify", run_dir, "--json").data
    assert data["model"]["round"] < data["signed_round"]
    assert data["model"]["replayed"] is False, "this member copied that state"
    assert data["signed_root"] in torchbft("verify", run_dir).out.partition("outdated")[2]


def test_the_files_of_another_run_give_one_error(torchbft: Torchbft, copied: Path) -> None:
    def problems() -> list[str]:
        return [each["where"] for each in torchbft("verify", copied, "--json").data["problems"]]

    first, *others = sorted(copied.glob("peers/*"))
    archive_previous_run(first, bytes(32))
    assert problems() == [str(first)]
    for folder in others:
        archive_previous_run(folder, bytes(32))
    assert problems() == [str(copied / "peers")]
    torchbft("export", copied).assert_error("run-mismatch", "0" * 16)


def test_an_archived_run_is_verified_exported_and_shown(torchbft: Torchbft, copied: Path) -> None:
    run_id, before = load_run(copied / "run.toml").run_id, torchbft("verify", copied, "--json").data
    for folder in copied.glob("peers/*"):
        archive_previous_run(folder, run_id)
        write_round(folder, 2)
        archive_previous_run(folder, bytes(32))
        write_round(folder, 7)
    after = torchbft("verify", copied, "--json").data
    assert (after["ledger_verified"], after["checked"]) == (True, before["checked"])
    assert after["model"]["member"] == "peer-a"
    assert run_id.hex() in after["model"]["file"]
    assert torchbft("export", copied, "--name", "peer-b", "--json").data["member"] == "peer-b"
    assert torchbft("status", copied, "--json").data["last_round"]["round"] == 2


def test_a_follower_of_a_new_run_ignores_the_previous_trace(copied: Path) -> None:
    run, folder = load_run(copied / "run.toml"), copied / "peers" / "peer-a"
    archive_previous_run(folder, bytes(32))
    write_round(folder, 7)
    follower = RunFollower(copied, run)
    assert follower.refresh().last_round == -1
    archive_previous_run(folder, run.run_id)
    write_round(folder, 0)
    assert follower.refresh().last_round == 0


def write_round(folder: Path, number: int) -> None:
    writer = TraceWriter(folder / "trace.jsonl")
    writer.write(RoundEnded(at=1.0, round=number, void=False))
    writer.close()
