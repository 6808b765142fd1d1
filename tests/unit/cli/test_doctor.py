"""``doctor`` finds what would keep a member from joining, and suggests a fix."""

import os
import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

import torchbft.cli.doctor as doctor
from torchbft.calibration.device import CPU, DeviceTrial
from torchbft.cli.doctor import check_clock, check_reachability, run_checks
from torchbft.cometbft import binary
from torchbft.cometbft.genesis import chain_id
from torchbft.cometbft.home import HOME_DIRNAME, CometBftHome
from torchbft.cometbft.privval.sign_state import SignState, state_path
from torchbft.net import clock_skew
from torchbft.net.clock_skew import ClockReading
from torchbft.net.ports import free_ports
from torchbft.primitives.keys import SigningKey, load_key
from torchbft.primitives.runspec import (
    Aggregation,
    Ledger,
    Member,
    Task,
    connection_key,
    dump_run,
    load_run,
    new_member,
)
from torchbft.primitives.telemetry import Notice, TraceWriter
from torchbft.storage.lock import DirectoryLock
from torchbft.storage.peer_keys import PeerKeys
from torchbft.storage.wal import AppendLog
from torchbft.tensors import kernels

Torchbft = Callable[..., Any]


@pytest.fixture
def free_port() -> int:
    return free_ports(1)[0]


@pytest.fixture
def run_file(torchbft: Torchbft, tmp_path: Path, free_port: int) -> Path:
    """A run with one member, whose port is free."""
    file = tmp_path / "run.toml"
    assert torchbft("init", file, "--name", "a", "--port", free_port, "--samples", 64).code == 0
    return file


def states(file: Path, **options: str) -> dict[str, str]:
    return {result.check: result.state for result in run_checks(file, **options)}


def result_of(file: Path, check: str, **options: str) -> doctor.CheckResult:
    return next(f for f in run_checks(file, **options) if f.check == check)


def assert_failed(result: doctor.CheckResult, code: str, *values: object) -> None:
    """Assert that a check failed with this error code, and that it mentions all ``values``."""
    assert (result.state, result.detail.rpartition(" ")[2]) == ("fail", f"[{code}]"), result
    assert all(str(value) in str(result) for value in values), result
    assert result.hint


def edit(file: Path, **fields: object) -> None:
    """Change the run file and let its only member sign it again."""
    run = msgspec.structs.replace(load_run(file), signatures=(), **fields)
    key = load_key(file.parent / "peers" / "a" / "identity.key")
    file.write_text(dump_run(run.signed("a", key)))


def test_a_healthy_member_passes(torchbft: Torchbft, run_file: Path, free_port: int) -> None:
    ran = torchbft("doctor", run_file, "--json")
    assert ran.code == 0, ran.out
    assert ran.data["ok"] is True
    result = {item["check"]: item["state"] for item in ran.data["findings"]}
    expected = {"run file", "signatures", "rule", "keys", f"port {free_port}", "clock", "versions"}
    assert expected <= set(result)
    assert set(result.values()) == {"ok"}


def test_text_output_has_one_line_per_check(torchbft: Torchbft, run_file: Path) -> None:
    out = torchbft("doctor", run_file).out
    assert "ok    run file: 'run', id " in out
    assert "GiB free" in out


def test_an_edited_run_file_fails(torchbft: Torchbft, run_file: Path) -> None:
    run_file.write_text(run_file.read_text().replace("rounds = 40", "rounds = 400"))
    ran = torchbft("doctor", run_file)
    assert ran.code == 1
    assert "fail  signatures: " in ran.out
    assert "[not-signed]\n      hint: " in ran.out


@pytest.mark.parametrize("content", ["", "name = 1", "[[["])
def test_machine_checks_run_even_if_the_run_file_is_unreadable(
    run_file: Path, content: str
) -> None:
    run_file.write_text(content)
    result = states(run_file)
    assert result["run file"] == "fail"
    assert result["versions"] == "ok"


def test_a_name_that_is_not_a_member_fails(run_file: Path) -> None:
    result = result_of(run_file, "roster", name="b")
    assert_failed(result, "unknown-member", "'b'", "torchbft request")


def test_a_member_awaiting_admission_gets_a_warning_and_all_checks(
    torchbft: Torchbft, run_file: Path
) -> None:
    assert torchbft("init", run_file, "--name", "b", "--port", free_ports(1)[0]).code == 0
    result = result_of(run_file, "roster", name="b")
    assert result.state == "warn"
    assert "torchbft members" in result.hint
    assert result_of(run_file, "keys", name="b").state == "ok"


def test_keys_that_others_can_read_fail(run_file: Path) -> None:
    key = run_file.parent / "peers" / "a" / "secret.key"
    key.chmod(0o640)
    result = result_of(run_file, "keys")
    assert_failed(result, "key-permissions", key, "chmod 600")


def test_a_voting_key_that_differs_from_the_run_file_fails(
    torchbft: Torchbft, run_file: Path
) -> None:
    (run_file.parent / "peers" / "a" / "voting.key").unlink()
    torchbft("init", run_file, "--name", "a")
    result = result_of(run_file, "keys")
    assert_failed(result, "key-not-in-roster", "voting", "'a'")


def test_an_occupied_port_fails(run_file: Path, free_port: int) -> None:
    with socket.create_server(("", free_port)):
        result = result_of(run_file, f"port {free_port}")
    assert_failed(result, "port-in-use", free_port, os.getpid())


def test_a_founder_is_not_advised_to_stop_its_invite(torchbft, run_file, free_port):
    assert torchbft("invite", "--run", run_file, "--no-wait").code == 0
    assert result_of(run_file, f"port {free_port}").state == "ok"
    with socket.create_server(("", free_port)):
        result = result_of(run_file, f"port {free_port}")
    assert result.state == "warn"
    assert "torchbft invite" in result.hint


def test_a_port_held_by_the_members_own_node_passes(run_file: Path, free_port: int) -> None:
    with socket.create_server(("", free_port)):
        with DirectoryLock(run_file.parent / "peers" / "a"):
            assert result_of(run_file, f"port {free_port}").state == "ok"
        assert result_of(run_file, f"port {free_port}").state == "fail"


def member(name: str, host: str, port: int) -> Member:
    return Member(
        name=name, identity="00" * 32, voting="11" * 32, voting_certificate="22" * 64,
        host=host, port=port,
    )  # fmt: skip


def test_reachability_distinguishes_listening_refused_and_unresolved(
    free_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A refused connection is only a warning, so that doctor can pass before anyone has started."""
    resolve = socket.getaddrinfo

    def resolve_only_loopback(host: str, *arguments: Any) -> Any:
        if host != "127.0.0.1":
            raise socket.gaierror
        return resolve(host, *arguments)

    monkeypatch.setattr(socket, "getaddrinfo", resolve_only_loopback)
    with socket.create_server(("127.0.0.1", 0)) as listening:
        results = check_reachability((
            member("up", "127.0.0.1", listening.getsockname()[1]),
            member("down", "127.0.0.1", free_port),
            member("lost", "no-such-host.invalid", 7700),
        ))  # fmt: skip
    assert [result.state for result in results] == ["ok", "warn", "fail"]
    assert f"127.0.0.1:{free_port}" in results[1].detail
    assert "no-such-host.invalid" in results[2].detail
    assert check_reachability(()) == []


def test_a_connection_timeout_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    async def silent(*_: object) -> None:
        raise TimeoutError

    monkeypatch.setattr("torchbft.net.sockets._connect", silent)
    (result,) = check_reachability((member("far", "192.0.2.1", 7700),))
    assert result.state == "fail"
    assert "192.0.2.1:7700" in result.detail
    assert "firewall" in result.hint


def test_a_clock_an_hour_behind_the_runs_files_fails(run_file: Path) -> None:
    result = check_clock(run_file.parent, run_file.stat().st_mtime - 3600)
    assert result.state == "fail"
    assert result.detail.startswith("3600 s")
    assert check_clock(run_file.parent, time.time()).state == "ok"


def test_a_clock_behind_another_members_trace_fails(run_file: Path) -> None:
    writer = TraceWriter(run_file.parent / "peers" / "a" / "trace.jsonl")
    writer.write(Notice(at=time.time() + 7200, text="from a member whose clock is right"))
    writer.close()
    assert check_clock(run_file.parent, time.time()).state == "fail"


# A run on CometBFT


@pytest.fixture
def engine_port() -> int:
    return free_ports(1)[0]


@pytest.fixture
def engine_file(run_file: Path, monkeypatch: pytest.MonkeyPatch, engine_port: int) -> Path:
    """The same run on CometBFT, which appears to be installed."""
    monkeypatch.setattr(binary, "check_version", lambda path: None)
    monkeypatch.setenv(binary.BINARY_ENV_VAR, "/opt/cometbft")
    member = msgspec.structs.replace(load_run(run_file).members[0], ledger_port=engine_port)
    edit(run_file, members=(member,), ledger=Ledger(kind="cometbft"))
    return run_file


def test_the_cometbft_binary_and_port_are_checked(engine_file: Path, engine_port: int) -> None:
    result = result_of(engine_file, "CometBFT")
    assert (result.state, result.detail) == ("ok", "v0.40.1 at /opt/cometbft")
    assert states(engine_file)[f"port {engine_port}"] == "ok"
    with socket.create_server(("127.0.0.1", engine_port)):
        assert states(engine_file)[f"port {engine_port}"] == "fail"


def test_a_missing_cometbft_fails_with_a_hint(
    engine_file: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.delenv(binary.BINARY_ENV_VAR)
    monkeypatch.setattr(binary, "TOOLS", tmp_path)
    monkeypatch.setenv("PATH", "")
    result = result_of(engine_file, "CometBFT")
    assert_failed(result, "cometbft-missing", "make cometbft")


def test_a_lost_signing_state_or_a_different_genesis_fails(engine_file: Path) -> None:
    run = load_run(engine_file)
    directory = engine_file.parent / "peers" / "a"
    keys = PeerKeys.load(directory)
    home = CometBftHome(directory / HOME_DIRNAME)
    assert "genesis" not in states(engine_file), "nothing was started yet"
    home.prepare(run, connection_key(keys.identity), {})
    assert states(engine_file)["genesis"] == "ok"
    lost = result_of(engine_file, "signing state")
    assert_failed(lost, "sign-state-lost", "rotate")
    state = state_path(home.folder, keys.voting.public)
    SignState.create(state, keys.voting.public, chain_id(run), height=7)
    assert result_of(engine_file, "signing state").detail == "signed up to height 7"
    with DirectoryLock(directory):
        assert "signing state" not in states(engine_file), "its own node holds it"
    (home.config / "genesis.json").write_text("{}")
    assert states(engine_file)["genesis"] == "fail"


def test_a_non_validator_needs_no_cometbft(engine_file: Path) -> None:
    silent = msgspec.structs.replace(load_run(engine_file).members[0], validator=False)
    keys = SigningKey.generate(), SigningKey.generate()
    port, ledger_port = free_ports(2)
    edit(engine_file, members=(silent, new_member("b", *keys, port=port, ledger_port=ledger_port)))
    assert "CometBFT" not in states(engine_file)
    assert "reach b's CometBFT" in states(engine_file)


def test_the_cometbft_ports_of_other_members_are_probed(free_port: int, engine_port: int) -> None:
    keys = SigningKey.generate(), SigningKey.generate()
    other = new_member("b", *keys, host="127.0.0.1", port=free_port, ledger_port=engine_port)
    with socket.create_server(("127.0.0.1", engine_port)):
        result = {f.check: f.state for f in check_reachability((other,), "cometbft")}
    assert result == {"reach b": "warn", "reach b's CometBFT": "ok"}


@pytest.mark.parametrize(("kind", "state"), [("embedded", "warn"), ("cometbft", "fail")])
def test_clock_skew_fails_with_cometbft_and_warns_otherwise(
    run_file: Path, monkeypatch: pytest.MonkeyPatch, kind: Any, state: str
) -> None:
    edit(run_file, ledger=Ledger(kind=kind))
    other = load_run(run_file).members[0]

    async def readings(*_: object) -> list[ClockReading]:
        return [ClockReading(other, 61.0, 0.0)]

    assert "clock of others" not in states(run_file), "no member has answered"
    monkeypatch.setattr(clock_skew, "read_clocks", readings)
    result = result_of(run_file, "clock of others")
    assert result.state == state
    assert "61 s behind" in result.detail


def test_a_rule_that_needs_more_members_fails(run_file: Path) -> None:
    edit(run_file, aggregation=Aggregation(rule="bulyan"))
    result = result_of(run_file, "rule")
    assert result.state == "fail"
    assert result.hint


def test_a_full_disk_fails(run_file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "MIN_FREE_BYTES", 1 << 80)
    assert result_of(run_file, "disk").state == "fail"


def test_a_missing_package_fails(run_file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "PACKAGES", ("torchbft", "no-such-package"))
    result = result_of(run_file, "versions")
    assert result.state == "fail"
    assert "no-such-package" in result.detail


@pytest.mark.parametrize(
    ("is_built", "switch", "state", "named"),
    [
        (True, "baseline", "ok", "baseline"),
        (True, "off", "warn", kernels.SWITCH),
        (False, "avx2", "warn", "compiler"),
        (True, "avx3", "fail", "unknown-kernel-level"),
    ],
)
def test_the_state_of_the_kernels_is_reported(
    run_file, monkeypatch, is_built, switch, state, named
):
    monkeypatch.setattr(kernels, "active", kernels.active.__wrapped__)
    monkeypatch.setenv(kernels.SWITCH, switch)
    if not is_built:
        monkeypatch.setattr(kernels, "built", tuple)
    result = result_of(run_file, "C kernels")
    assert result.state == state
    assert named in str(result)


def test_a_damaged_log_fails_and_a_torn_one_does_not(run_file: Path) -> None:
    path = run_file.parent / "peers" / "a" / "votes.log"
    log = AppendLog(path)
    for index in range(3):
        log.append(bytes([index]) * 50)
    log.close()
    intact = path.read_bytes()
    assert result_of(run_file, "votes.log").detail == "3 records"
    path.write_bytes(intact[:-7])
    assert result_of(run_file, "votes.log").state == "ok", "the node drops a torn last record"
    path.write_bytes(intact[:40] + bytes([intact[40] ^ 1]) + intact[41:])
    result = result_of(run_file, "votes.log")
    assert_failed(result, "corrupt-log", path, "byte 16")


def test_a_task_with_different_source_fails(run_file: Path, tmp_path: Path) -> None:
    edit(run_file, task=Task(name="X", digest="00" * 32, start_root="11" * 32))
    source = tmp_path / "task.py"
    source.write_text("raise SystemExit('never run')")
    result = result_of(run_file, "task", task=f"{source}:X")
    assert_failed(result, "task-digest-mismatch", source)


def test_the_restart_check_passes_on_the_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DeviceTrial, "__init__", lambda self: None)  # it changes torch's settings
    trial = DeviceTrial()
    trial.device = CPU
    assert trial.checks()["restart"]()


def test_a_value_after_device_is_not_ignored(torchbft: Any) -> None:
    torchbft("doctor", "--device", "cuda:1").assert_error("conflicting-options", "cuda:1")
