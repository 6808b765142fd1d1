"""The supervisor, with real forks of small functions that do not use torch."""

from __future__ import annotations

import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from torchbft.local import supervisor
from torchbft.local.supervisor import MAX_BACKOFF, MAX_CRASHES, Role, Supervisor
from torchbft.node.exits import EXIT_FAILED, EXIT_FINISHED, EXIT_HALTED, EXIT_REJECTED
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.ids import PeerId

OTHER_EXIT = 75
LIMIT = 60.0
"""Seconds after which a test fails. A loaded machine forks slowly."""
PAUSE = 0.005
A, B = PeerId("peer-a"), PeerId("peer-b")


def wait(name: PeerId, sock: socket.socket) -> int:
    """Run until the peer's other process exits, as a node or trainer does."""
    sock.recv(1)
    return EXIT_FINISHED


def stay(name: PeerId, sock: socket.socket) -> int:
    """Run until killed."""
    while True:
        signal.pause()


def exiting(code: int) -> Role:
    return lambda name, sock: code


def until(running: Supervisor, reached: Callable[[], bool]) -> None:
    """Poll the supervisor until ``reached()`` is true."""
    end = time.monotonic() + LIMIT
    while not reached():
        assert time.monotonic() < end, {n: (s.pids, s.codes) for n, s in running.peers.items()}
        running.poll()
        time.sleep(PAUSE)


Start = Callable[..., Supervisor]


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    made: list[Supervisor] = []

    def starting(node: Role, trainer: Role, *names: PeerId) -> Supervisor:
        for number, stream in ((1, "stdout"), (2, "stderr")):  # replace pytest's capturing streams
            plain = open(number, "w", buffering=1, closefd=False)  # noqa: SIM115
            monkeypatch.setattr(sys, stream, plain)
        folders = {name: tmp_path / name for name in names or (A,)}
        for folder in folders.values():
            folder.mkdir()
        running = Supervisor(folders, node, trainer)
        made.append(running)
        running.start()
        return running

    yield starting
    for running in made:
        running.stop()
        assert all(not peer.pids for peer in running.peers.values())


def alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


def test_each_peer_has_two_processes_connected_by_a_socket(start: Start, tmp_path: Path) -> None:
    def node(name: PeerId, sock: socket.socket) -> int:
        sock.sendall(name.encode())
        return EXIT_FINISHED

    def trainer(name: PeerId, sock: socket.socket) -> int:
        print("heard", sock.recv(100).decode())
        return EXIT_FINISHED

    running = start(node, trainer, A, B)
    until(running, lambda: not running.running)
    for name in (A, B):
        assert (tmp_path / name / "trainer.log").read_text() == f"heard {name}\n"
        assert running.peers[name].codes == {"node": EXIT_FINISHED, "trainer": EXIT_FINISHED}


@pytest.mark.slow
@pytest.mark.parametrize("role", ["node", "trainer"])
def test_killing_one_process_restarts_both(start: Start, role: str) -> None:
    running = start(stay, wait, A, B)
    before = dict(running.peers[A].pids)
    others = dict(running.peers[B].pids)
    assert running.kill(A, role)
    until(running, lambda: len(running.peers[A].pids) == 2 and running.peers[A].pids != before)
    assert not set(running.peers[A].pids.values()) & set(before.values())
    assert running.peers[A].restarts == 1
    assert running.peers[B].pids == others, "another peer is left alone"


@pytest.mark.slow
def test_a_trainer_is_killed_with_its_node(start: Start) -> None:
    running = start(wait, stay)
    before = dict(running.peers[A].pids)
    running.kill(A)
    until(running, lambda: running.peers[A].restarts == 1)
    assert not alive(before["trainer"])


@pytest.mark.slow
def test_stop_kills_a_suspended_process(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervisor, "STOP_GRACE", 0.1)
    running = start(stay, stay)
    pids = dict(running.peers[A].pids)
    os.kill(pids["node"], signal.SIGSTOP)
    running.stop()
    assert not any(alive(pid) for pid in pids.values())


@pytest.mark.parametrize("code", [EXIT_FINISHED, EXIT_REJECTED, EXIT_HALTED])
@pytest.mark.slow
def test_a_final_exit_code_prevents_a_restart(start: Start, code: int) -> None:
    running = start(exiting(code), wait)
    until(running, lambda: not running.running)
    assert running.peers[A].restarts == 0
    assert running.peers[A].codes["node"] == code


@pytest.mark.parametrize("code", [EXIT_FAILED, OTHER_EXIT])
@pytest.mark.slow
def test_a_failing_peer_is_restarted_with_growing_backoff(start: Start, code: int) -> None:
    running = start(exiting(code), wait)
    peer = running.peers[A]
    waits: list[float] = []
    while peer.restarts < 3:
        until(running, lambda: peer.restart_at is not None)
        waits.append(peer.backoff)
        restarts = peer.restarts
        until(running, lambda count=restarts: peer.restarts > count)  # type: ignore[misc]
    assert waits == sorted(waits)
    assert waits[0] < waits[-1] <= MAX_BACKOFF


@pytest.mark.slow
def test_a_peer_stays_down_after_the_restart_limit(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervisor, "MAX_RESTARTS", 2)
    running = start(exiting(EXIT_FAILED), wait)
    until(running, lambda: not running.running)
    assert running.peers[A].restarts == 2


def raising(name: PeerId, sock: socket.socket) -> int:
    raise AttributeError("no such call")


def aborting(name: PeerId, sock: socket.socket) -> int:
    signal.raise_signal(signal.SIGUSR1)
    return EXIT_FINISHED


@pytest.mark.slow
@pytest.mark.parametrize(
    ("node", "cause"), [(raising, "no such call"), (aborting, f"signal {signal.SIGUSR1:d}")]
)
def test_a_node_that_keeps_crashing_stays_down_with_the_cause(
    start: Start,
    node: Role,
    cause: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(supervisor, "MAX_BACKOFF", 0.0)
    running = start(node, wait)
    until(running, lambda: not running.running)
    running.poll()
    assert running.peers[A].restarts == MAX_CRASHES - 1
    (error,) = (record.message for record in caplog.records if record.levelname == "ERROR")
    assert cause in error


@pytest.mark.slow
def test_simulated_crashes_do_not_count(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervisor, "MAX_BACKOFF", 0.0)
    running = start(exiting(OTHER_EXIT), wait)
    until(running, lambda: running.peers[A].restarts > MAX_CRASHES)
    assert running.running == [A]


@pytest.mark.slow
def test_a_node_keeps_running_after_its_trainer_fails(start: Start) -> None:
    running = start(stay, exiting(EXIT_FAILED))
    until(running, lambda: "trainer" in running.peers[A].codes)
    running.poll()
    assert "node" in running.peers[A].pids
    assert running.running == [A]


@pytest.mark.slow
def test_an_expected_error_is_logged_with_its_hint_and_a_bug_with_a_traceback(
    start: Start, tmp_path: Path
) -> None:
    def rejected(name: PeerId, sock: socket.socket) -> int:
        raise ConfigError(
            "no such thing", where="run file", hint="look again", code="no-such-thing"
        )

    def broken(name: PeerId, sock: socket.socket) -> int:
        raise ZeroDivisionError("a defect")

    running = start(rejected, broken)
    until(running, lambda: not running.running)
    assert running.peers[A].codes == {"node": EXIT_REJECTED, "trainer": EXIT_FAILED}
    assert (
        (tmp_path / A / "node.log")
        .read_text()
        .endswith(" ERROR run file: no such thing [no-such-thing]\n  hint: look again\n")
    )
    log = (tmp_path / A / "trainer.log").read_text()
    assert "Traceback" in log
    assert "ZeroDivisionError: a defect" in log


@pytest.mark.slow
def test_logs_are_appended_across_restarts_and_private(start: Start, tmp_path: Path) -> None:
    def node(name: PeerId, sock: socket.socket) -> int:
        print("started", flush=True)
        return wait(name, sock)

    running = start(node, wait)
    log = tmp_path / A / "node.log"
    until(running, lambda: log.exists() and log.read_text().count("started") == 1)
    running.kill(A)
    until(running, lambda: log.read_text().count("started") == 2)
    assert log.stat().st_mode & 0o777 == 0o600


@pytest.mark.slow
def test_stop_sends_sigterm_first_and_leaves_no_child(start: Start, tmp_path: Path) -> None:
    def polite(name: PeerId, sock: socket.socket) -> int:
        def leave(*_: object) -> None:
            print("asked to leave", flush=True)
            os._exit(EXIT_FINISHED)

        signal.signal(signal.SIGTERM, leave)
        print("ready", flush=True)
        return stay(name, sock)

    running = start(polite, stay, A, B)
    logs = [tmp_path / name / "node.log" for name in (A, B)]
    until(running, lambda: all(log.exists() and "ready" in log.read_text() for log in logs))
    pids = [pid for peer in running.peers.values() for pid in peer.pids.values()]
    running.stop()
    assert not any(alive(pid) for pid in pids)
    assert all("asked to leave" in log.read_text() for log in logs)
    assert running.running == []
    running.poll()
    assert running.running == [], "what was stopped stays stopped"


@pytest.mark.slow
def test_kill_returns_false_for_a_process_that_is_not_running(start: Start) -> None:
    running = start(exiting(EXIT_FINISHED), exiting(EXIT_FINISHED))
    until(running, lambda: not running.running)
    assert not running.kill(A)
