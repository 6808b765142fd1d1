"""With one member's directory, the views take accounts and standings from its certified blocks."""

import json
import shutil

import msgspec
import pytest

from torchbft.cli.main import main
from torchbft.features.credit.view import accounts_view
from torchbft.node.telemetry.status import PeerStatus
from torchbft.primitives.account_rows import AccountRow, AccountsSummary
from torchbft.primitives.runspec import load_run
from torchbft.primitives.telemetry import MemberStanding
from torchbft.report.dashboard.monitor import RunMonitor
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
    status = PeerStatus(
        standings={folder.name: standing}, accounts=AccountsSummary({folder.name: row})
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
    shown = json.loads(capsys.readouterr().out)["standings"]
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
