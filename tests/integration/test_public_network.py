"""A newcomer joins a run with ``--preset public``, in real processes."""

import json
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest

from thinning import further
from torchbft.cli.main import main
from torchbft.cli.membership_view import load_membership
from torchbft.features.credit.view import accounts_view
from torchbft.net.ports import free_ports
from torchbft.node.telemetry.status import read_status
from torchbft.primitives.runspec import load_run
from torchbft.primitives.telemetry import VOTED_OUT
from torchbft.report.run_view import load_run_view
from torchbft.signing.invitation import enrolment
from warm_python import warm_python

SCRIPT = Path(__file__).with_name("public_member.py")
BENCHMARK = Path(__file__).parents[2] / "benchmarks" / "network.py"
SECONDS = 200.0

pytestmark = [pytest.mark.integration, pytest.mark.slow]


def test_a_newcomer_with_the_public_token_is_paid_and_can_vanish_return_and_leave(
    tmp_path, capsys, monkeypatch
):
    def printed(*arguments):
        capsys.readouterr()
        assert main([*map(str, arguments), "--json"]) == 0
        return json.loads(capsys.readouterr().out)

    def start(run_file):
        members[run_file] = subprocess.Popen([*warm_python(), SCRIPT, run_file, tmp_path / "stop"])

    def wait_until(holds):
        deadline = time.monotonic() + SECONDS
        while not ((seen := accounts_view(load_run_view(founder.parent))) and holds(seen)):
            assert time.monotonic() < deadline, seen
            assert all(member.poll() is None for member in members.values()), seen
            time.sleep(0.2)

    def wait_until_paid(name):
        wait_until(lambda seen: name in seen.accounts and seen.accounts[name].earned > 0)

    def wait_for_status(name, status):
        wait_until(lambda seen: seen.accounts[name].status == status)

    def has_passed_its_audits(name):
        status = read_status(founder.parent / "peers" / "a" / "status.json")
        (own,) = (member for member in status.audits.members if member.name == name)
        return own.passed >= audit.probation and not own.open

    founder, guest, members = tmp_path / "a" / "run.toml", tmp_path / "e" / "run.toml", {}
    options = ("--preset", "public", "--rule", "mean", "--samples", 16_384, "--rounds", 100_000)
    printed("init", founder, "--name", "a", "--port", free_ports(1)[0], *options)
    # A round takes milliseconds here, and the newcomer's script needs seconds to start.
    text = founder.read_text().replace("probation_limit = 128", "probation_limit = 4096")
    # A member that vanishes while it owes an audit is suspended, so only probation is audited.
    founder.write_text(text.replace("[audit]\nrate = 0.1\n", "[audit]\nrate = 1e-9\n"))
    audit = load_run(founder).audit
    assert audit.rate == 1e-9
    printed("admit", founder)
    try:
        start(founder)
        wait_until_paid("a")
        token = printed("invite", "--public", "--run", founder)["token"]
        name = printed("join", token, "--dir", guest.parent, "--yes")["name"]
        start(guest)
        wait_until_paid(name)
        wait_for_status(name, "active")
        wait_until(lambda _: has_passed_its_audits(name))
        assert main(["stop", str(guest)]) == 2
        members.pop(guest).kill()
        assert not printed("leave", guest, "--keep-seat")["gave_up_seat"]
        wait_for_status(name, "away")
        start(guest)
        wait_for_status(name, "active")
        # The command reads the guest's own status file, which may lag behind the founder's.
        own = guest.parent / "peers" / name
        wait_until(lambda _: name in load_membership(load_run(guest), own).guests)
        assert printed("leave", guest)["gave_up_seat"]
        leaver = members.pop(guest)  # its script ends with its seat
        try:
            wait_for_status(name, "left")
        finally:
            leaver.kill()
        traces = [path.read_text() for path in guest.parent.glob("peers/*/trace.jsonl")]
        assert [VOTED_OUT in trace for trace in traces] == [False]
        assert printed("invite", "--public", "--revoke", "--run", founder)["done"]
        monkeypatch.setattr(enrolment, "CONTACT_SECONDS", 0.0)
        assert main(["join", token, "--dir", str(tmp_path / "f"), "--yes"]) == 2
        (tmp_path / "stop").touch()
        assert [member.wait(SECONDS) for member in members.values()] == [0]
    finally:
        for run_file, member in members.items():
            member.kill()
            main(["leave", str(run_file)])
    result = printed("verify", founder.parent)
    assert result["accounts"][name]["stake"] == 0
    assert result["accounts"][name]["balance"] == result["accounts"][name]["earned"] > 0


@pytest.mark.parametrize("rounds", [52, further(70)])
def test_the_network_benchmark_pays_a_slow_newcomer_and_no_cheater_despite_kills(tmp_path, rounds):
    """It is too short for one more member to lower the loss reliably, so it has no reference."""
    options = f"--rounds {rounds} --batch-size 16 --newcomers 2 --slow 1 --cheaters skip_steps"
    options += " --no-reference --json"
    command = [sys.executable, BENCHMARK, "--out", tmp_path, *options.split()]
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as benchmark:
        try:
            result = json.loads(benchmark.communicate(timeout=4 * SECONDS)[0])
        finally:
            with suppress(ProcessLookupError):
                os.killpg(benchmark.pid, signal.SIGKILL)
    assert benchmark.returncode == 0, result
    assert result["checks"]["killed_members_returned"]
    assert all(min(row.values()) > 0 for row in result["received_per_round"].values())
