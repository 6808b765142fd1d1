"""Credit and stake with real nodes: the demo, the commands that read it, and joining by stake."""

import json
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from torchbft.cli.main import main
from torchbft.features.credit.view import accounts_view
from torchbft.net.ports import free_ports
from torchbft.report.run_view import load_run_view
from warm_python import warm_python

SCRIPT = Path(__file__).with_name("staking_member.py")
SECONDS = 300.0
MINIMUM = 10_000

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("features")]


def demo(out: Path, *options: str) -> dict:
    command = [*warm_python(), "-m", "torchbft.cli.main", "demo", "--stake", "--json", *options]
    command += ["--peers", "4", "--byzantine", "1", "--no-references", "--out", str(out)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=SECONDS, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def printed(capsys: pytest.CaptureFixture, *arguments: object, code: int = 0) -> dict:
    capsys.readouterr()
    assert main([*map(str, arguments), "--json"]) == code
    return json.loads(capsys.readouterr().out)


def test_a_free_rider_earns_nothing_and_every_command_shows_the_same_accounts(tmp_path, capsys):
    out = tmp_path / "run"
    result = demo(out, "--attack", "free_rider", "--strength", "0", "--rounds", "10")
    (attacker,), accounts = result["byzantine_peers"], result["accounts"]
    for name, row in accounts.items():
        assert (row["stake"], row["slashed"]) == (MINIMUM, 0)
        assert row["status"] == ("probation" if name == attacker else "active")
        assert (row["earned"] > 0) == (row["credit"] > 0) == (name != attacker)
    for command in ("accounts", "verify", "report"):
        assert printed(capsys, command, out)["accounts"] == accounts
    cost = printed(capsys, "accounts", out)["f_plus_one"]
    assert (cost["seats"], cost["stake"], cost["updates"]) == (2, 2 * MINIMUM, 8)
    page = (out / "report.html").read_text()
    assert 'id="accounts"' in page
    assert "20,000 units of stake" in page
    assert accounts_view(load_run_view(out)).accounts[attacker].earned == 0
    log = out / "peers" / "peer-1" / "blocks.log"
    data = bytearray(log.read_bytes())
    data[data.index(b"score-open") + 80] ^= 1
    log.write_bytes(data)
    assert not printed(capsys, "accounts", out, code=1)["ledger_verified"]


def test_a_backdoor_earns_credit_but_an_exact_audit_slashes_it(tmp_path: Path) -> None:
    options = ("--attack", "backdoor", "--audit-rate", "0.25", "--exact", "--rounds", "5")
    result = demo(tmp_path / "run", *options, "--inner-steps", "5")
    (attacker,), accounts = result["byzantine_peers"], result["accounts"]
    assert accounts[attacker]["credit"] > 0
    assert (accounts[attacker]["status"], accounts[attacker]["stake"]) == ("convicted", 0)
    assert [name for name, row in accounts.items() if row["slashed"]] == [attacker]


def test_a_plain_loop_joins_by_stake_earns_after_probation_and_leaves(tmp_path, capsys):
    run_file, ports = tmp_path / "run.toml", free_ports(2)
    newcomer = printed(capsys, "init", tmp_path / "other.toml", "--name", "e", "--port", ports[0])
    options = ("--private", "--rule", "mean", "--rounds", 100_000, "--stake")
    printed(capsys, "init", run_file, "--name", "a", "--port", ports[1], *options)
    text = run_file.read_text().replace('admission = "vote"', 'admission = "stake"')
    text = text.replace("probation_limit = 64", "probation_limit = 4096")
    grant = f'[stake.balances]\n"{newcomer["identity"]}" = {MINIMUM}'
    run_file.write_text(text.replace("[stake.balances]", grant))
    printed(capsys, "admit", run_file, "--name", "a")
    application = printed(capsys, "stake", run_file, "apply", "--name", "e")["application"]
    members = [subprocess.Popen([*warm_python(), SCRIPT, run_file, name]) for name in "ae"]

    def wait_for(condition: Callable[[dict], bool]) -> None:
        deadline = time.monotonic() + SECONDS
        while not ((seen := accounts_view(load_run_view(tmp_path))) and condition(seen.accounts)):
            assert time.monotonic() < deadline, seen
            assert members[0].poll() is None
            time.sleep(0.2)

    try:
        wait_for(lambda accounts: accounts["a"].earned > 0)
        assert printed(capsys, "stake", run_file, "relay", application, "--name", "a")["done"]
        assert main(["stake", str(run_file), "set", "0", "--name", "a"]) == 2
        wait_for(lambda accounts: "e" in accounts and accounts["e"].earned > 0)
        assert printed(capsys, "stake", run_file, "set", 0, "--name", "e")["done"]
        wait_for(lambda accounts: accounts["e"].status == "left")
        (tmp_path / "stop").touch()
        assert [member.wait(SECONDS) for member in members] == [0, 1], "e's run did not finish"
    finally:
        for name, member in zip("ae", members, strict=True):
            member.kill()
            main(["leave", str(run_file), "--name", name])
    left = printed(capsys, "accounts", tmp_path)["accounts"]["e"]
    assert (left["stake"], left["balance"]) == (0, MINIMUM + left["earned"])
