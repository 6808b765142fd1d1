"""With one member's directory, the views take accounts and standings from its certified blocks."""

import json
import shutil

import msgspec
import pytest

from torchbft.cli.main import main
from torchbft.features.audit.view import audit_view
from torchbft.features.credit.view import accounts_view
from torchbft.node.telemetry.status import PeerStatus
from torchbft.primitives.account_rows import AccountRow, AccountsSummary
from torchbft.primitives.runspec import load_run
from torchbft.primitives.telemetry import AuditSummary, MemberAudited, MemberStanding, RoundEnded
from torchbft.protocols.round.ledger.application import RoundApplication
from torchbft.protocols.round.ledger.standing import standings
from torchbft.report.dashboard.monitor import RunMonitor
from torchbft.report.health import health_of
from torchbft.report.run_view import load_run_view
from torchbft.report.standings import standings_view
from torchbft.storage.wal import AppendLog, read_log
from torchbft.verify.ledger_follower import LedgerFollower
from torchbft.verify.run import verify_ledger

FORGED_CREDIT = 987654.0


def keep_one_member(run_dir):
    kept, *others = sorted((run_dir / "peers").iterdir())
    for folder in others:
        shutil.rmtree(folder)
    return kept


def forge_status(folder):
    standing = MemberStanding("left", *[False] * 4, ("forged",))
    units = dict.fromkeys(("stake", "earned", "slashed", "escrow", "unbonding", "balance"), 0)
    row = AccountRow(credit=FORGED_CREDIT, reputation=1.0, status="left", **units)
    audited = MemberAudited("forged", "convicted", 1, 0, 1, 0, 0, 1.0)
    status = PeerStatus(
        standings={folder.name: standing},
        accounts=AccountsSummary({folder.name: row}),
        audits=AuditSummary(1.0, True, 1.0, 1.0, 1, 1, 1, 1, (audited,)),
    )
    (folder / "status.json").write_bytes(msgspec.json.encode(status))


def dashboard_of(run_dir):
    monitor = RunMonitor(run_dir)
    monitor.refresh()
    return monitor.snapshot.panels


@pytest.mark.parametrize("name", ["audited-staked-stopped", "cometbft-finished"])
def test_a_lone_forged_status_chooses_nothing(stored_run, name, capsys):
    run_dir = stored_run(name)
    forge_status(folder := keep_one_member(run_dir))
    verdict, view = verify_ledger(run_dir), load_run_view(run_dir)
    assert len(verdict.standings) >= 4
    assert (verdict.accounts is not None) == ("staked" in name)
    assert (standings_view(view), accounts_view(view)) == (verdict.standings, verdict.accounts)

    main(["status", str(run_dir), "--json"])
    output = capsys.readouterr().out.replace(str(run_dir), "")
    assert "forged" not in output
    assert str(FORGED_CREDIT) not in output
    assert audit_view(view).summary == audit_view(view, verdict).summary
    shown = json.loads(output)["standings"]
    assert shown == json.loads(msgspec.json.encode(verdict.standings))
    main(["status", str(run_dir)])
    for text in (capsys.readouterr().out, dashboard_of(run_dir)):
        assert "forged" not in text
        assert f"{FORGED_CREDIT:,.2f}" not in text

    shutil.copytree(folder, folder.with_name("accomplice"))
    assert "forged" in dashboard_of(run_dir), "the control: f + 1 files are believed"


def test_without_blocks_a_lone_status_shows_no_accounts(stored_run):
    run_dir = stored_run("audited-staked-stopped")
    forge_status(folder := keep_one_member(run_dir))
    (folder / "blocks.log").unlink()
    view = load_run_view(run_dir)
    assert (standings_view(view), accounts_view(view)) == ({}, None)
    traced = RoundEnded(at=1.0, round=5, void=False)
    view.peers[folder.name].add(traced)
    assert "outdated" in {finding.code for finding in health_of(view).findings}


def test_standings_from_a_truncated_log_are_marked_as_outdated(stored_run):
    run_dir = stored_run("audited-staked-stopped")
    folder = keep_one_member(run_dir)
    view = load_run_view(run_dir)
    number = view.certified_state().current.number

    def is_outdated(traced):
        ended = RoundEnded(at=0.0, round=traced, void=False)
        view.peers[folder.name].add(ended)
        return "outdated" in {finding.code for finding in health_of(view).findings}

    assert not is_outdated(number)
    assert is_outdated(number + 10)


def test_a_replay_executes_each_block_once_and_reports_progress_if_slow(
    stored_run, monkeypatch, capsys
):
    run_dir = stored_run("audited-staked-stopped")
    folder, run = keep_one_member(run_dir), load_run(run_dir / "run.toml")
    heights, finalize = [], RoundApplication.finalize_block

    def record(self, height, *args):
        heights.append(height)
        return finalize(self, height, *args)

    monkeypatch.setattr(RoundApplication, "finalize_block", record)
    monkeypatch.setattr("torchbft.verify.ledger_follower.SLOW_SECONDS", 0.0)
    LedgerFollower(run).advance([folder])
    blocks = list(read_log(folder / "blocks.log", strict=False))
    assert heights == list(range(1, len(blocks) + 1))
    out, err = capsys.readouterr()
    assert not out
    assert "replaying" in err


def test_a_follower_continues_past_a_change_of_members(stored_run):
    run_dir = stored_run("v7-sites")
    view = load_run_view(run_dir)
    state = view.certified_state()
    assert state.epoch > 0
    assert standings(state) == verify_ledger(run_dir).standings
    assert state.current.number >= view.last_round


def test_a_follower_applies_blocks_as_they_appear_and_none_that_is_forged(stored_run, tmp_path):
    run_dir = stored_run("audited-staked-stopped")
    folder, run = keep_one_member(run_dir), load_run(run_dir / "run.toml")
    *blocks, last = read_log(folder / "blocks.log", strict=False)
    follower, log = LedgerFollower(run), AppendLog(tmp_path / "blocks.log")
    assert follower.advance([tmp_path]) is None
    for block in blocks:
        log.append(block)
        before = follower.advance([tmp_path])
    log.append(last[:-1] + bytes([last[-1] ^ 1]))
    log.close()
    assert follower.advance([tmp_path]) == before
    assert follower.advance([folder]) == LedgerFollower(run).advance([folder]) != before
