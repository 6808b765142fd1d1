"""Thresholds, warnings and hints hold for this member and the present membership."""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from run_directories import make_spec
from torchbft.primitives.faults import FaultModel, Threshold
from torchbft.primitives.incentives import Stake
from torchbft.primitives.runspec import Data, RunSpec, dump_run, new_member
from torchbft.primitives.telemetry import MemberStanding
from torchbft.runfile.runnable import run_warnings
from torchbft.signing.member_files import to_toml
from torchbft.storage.lock import DirectoryLock
from torchbft.storage.peer_keys import PeerKeys

Torchbft = Callable[..., Any]
BEHIND_NAT = {"host": "", "port": 0, "validator": False}


@pytest.fixture(autouse=True)
def _in_a_new_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def found_run(**last: Any) -> None:
    """Write the keys and the run file of a, b, c, and d with the fields ``last``."""
    members = []
    for port, name in enumerate("abcd", start=1):
        keys = PeerKeys.create(Path("peers", name))
        fields = {"host": "127.0.0.1", "port": port} | (last if name == "d" else {})
        members.append(new_member(name, keys.identity, keys.voting, **fields))
        Path("peers", name, "member.toml").write_text(to_toml(members[-1]))
    run = RunSpec(name="run", seed="11" * 32, members=tuple(members), data=Data(mode="private"))
    Path("run.toml").write_text(dump_run(run))


def report_status(name: str, members: str, **fields: object) -> None:
    standings = dict.fromkeys(members, MemberStanding("active", True, True, True, True))
    status = msgspec.json.encode({"standings": standings, **fields})
    Path("peers", name, "status.json").write_bytes(status)


@pytest.fixture
def doctor(torchbft: Torchbft, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], dict[str, Any]]:
    """Return a member's findings by check, without touching the network."""
    monkeypatch.setattr("torchbft.cli.doctor.check_reachability", lambda *_: [])
    monkeypatch.setattr("torchbft.cli.doctor._check_clock_skew", lambda *_: [])
    monkeypatch.setattr("torchbft.cli.doctor.check_port", lambda *_: None)
    return lambda name: {
        each["check"]: each
        for each in torchbft("doctor", "--name", name, "--json").data["findings"]
    }


@pytest.mark.parametrize(
    ("powers", "contributors", "f"),
    [([1] * 4, 4, 1), ([1] * 3, 4, 0), ([1] * 7, 4, 1), ([9] * 4, 9, 1), ([9, 1, 1, 1], 4, 0)],
)
def test_the_threshold_is_the_weaker_bound_in_members(
    powers: list[int], contributors: int, f: int
) -> None:
    threshold = Threshold.of(powers, FaultModel(contributors))
    assert (threshold.f, threshold.is_possible) == (f, True)


@pytest.mark.parametrize(("last", "f"), [(BEHIND_NAT, 0), ({}, 1)])
def test_a_member_without_a_vote_lowers_the_threshold(
    torchbft: Torchbft, doctor: Callable, last: dict[str, Any], f: int
) -> None:
    found_run(**last)
    admitted, findings = torchbft("admit", "--name", "a").err, doctor("a")
    assert ("warning" in admitted, findings["settings"]["state"] == "warn") == (not f, not f)
    assert re.search(rf"tolerates +{f} ", admitted)
    assert ("0 of 3 validators" in admitted) == (not f)
    for text in (findings["threshold"]["detail"], torchbft("status").out):
        assert f"f = {f}" in text
        assert ("0 of 3 validators" in text) == (not f)


def test_the_threshold_follows_the_membership(torchbft: Torchbft, doctor: Callable) -> None:
    found_run()
    report_status("a", "abc", threshold=Threshold.of([1] * 3, FaultModel(3)))
    assert "quorum 3 of 3, f = 0" in torchbft("status").out
    assert doctor("a")["threshold"]["detail"].endswith("f = 0")
    report_status("a", "abc", threshold=Threshold(3, 3, 2, 3, 2))
    assert "quorum 3 of 4, f = 1" in torchbft("status").out, "an impossible claim is ignored"


@pytest.mark.parametrize(
    ("voter", "change", "counts"),
    [
        ("a", ("remove", "b"), True),
        ("d", ("remove", "b"), False),
        ("a", ("remove", "nobody"), False),
        ("a", ("admit", "b.request.toml"), False),
    ],
)
def test_a_vote_without_effect_is_named(
    torchbft: Torchbft, voter: str, change: tuple[str, str], counts: bool
) -> None:
    found_run(**BEHIND_NAT)
    if "admit" in change:
        torchbft("request", "--name", "b")
    ran = torchbft("members", "run.toml", *change, "--name", voter)
    assert (ran.code, "voted for" in ran.out, "warning" in ran.err) == (0, counts, not counts)


@pytest.mark.parametrize(("validators", "counts"), [("abcd", True), ("abc", False)])
def test_the_right_to_void_follows_the_membership(
    torchbft: Torchbft, monkeypatch: pytest.MonkeyPatch, validators: str, counts: bool
) -> None:
    found_run(**BEHIND_NAT)
    report_status("d", "abcd", validators=list(validators))
    monkeypatch.setattr("torchbft.node.admin.request_void", lambda *_: None)
    lock = DirectoryLock(Path("peers", "d"))
    ran = torchbft("void", "--name", "d")
    lock.release()
    assert (ran.code, "warning" in ran.err) == (0, not counts)


@pytest.mark.parametrize(
    ("stake", "warns"),
    [
        (Stake(admission="stake"), True),
        (Stake(admission="stake", balances={"0" * 64: 9_999}), True),
        (Stake(admission="stake", balances={"0" * 64: 10_000}), False),
        (Stake(admission="stake", on_chain=True), False),
        (Stake(), False),
    ],
)
def test_open_admission_that_nobody_can_pay_for_is_named(stake: Stake, warns: bool) -> None:
    warnings = run_warnings(replace(make_spec(), version=3, stake=stake))
    assert any("balances" in warning for warning in warnings) == warns


@pytest.mark.parametrize("admission", ["stake", "vote"])
def test_a_newcomer_is_pointed_to_the_runs_way_of_admission(
    torchbft: Torchbft, doctor: Callable, admission: str
) -> None:
    torchbft("init", "--name", "a", "--private", "--stake")
    file = Path("run.toml")
    file.write_text(file.read_text().replace('admission = "vote"', f'admission = "{admission}"'))
    created = torchbft("init", "--name", "e", "--port", 2).err
    for text in (created, torchbft("request", "--name", "e").err, doctor("e")["roster"]["hint"]):
        assert ("torchbft stake" in text) == (admission == "stake")
    report_status("e", "ae")
    assert "roster" not in doctor("e"), "it has been admitted"
    assert "warning" not in torchbft("stake", "run.toml", "set", 0, "--name", "e").err
    report_status("e", "a")
    assert "warning" in torchbft("stake", "run.toml", "set", 0, "--name", "e").err
