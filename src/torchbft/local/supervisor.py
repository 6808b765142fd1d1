"""Start the node and trainer processes of local peers, and restart those that crash.

A role that is a function is forked. The parent has already imported torch, so seven peers start
within seconds and share its memory. It must not have touched an accelerator, or run a multithreaded
operation: a forked child would wait forever for threads that it does not have.
"""

from __future__ import annotations

import gc
import logging
import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from torchbft.node.exits import (
    EXIT_FAILED,
    EXIT_FINISHED,
    EXIT_HALTED,
    EXIT_REJECTED,
    configure_logging,
    log_error,
)
from torchbft.primitives.children import inherited_imports
from torchbft.primitives.errors import TorchbftError
from torchbft.primitives.ids import PeerId

MAX_RESTARTS = 100
"""Restarts per peer. After that the peer stays down, and the run continues without it."""
MAX_CRASHES = 5
"""Crashes in a row after which a peer stays down. Being killed from outside is not a crash."""
STABLE_SECONDS = 60.0
"""A peer that ran longer than this starts a new count of crashes."""
LOG_TAIL_BYTES = 4096
MAX_BACKOFF = 5.0
"""Longest delay before a restart, in seconds."""
BACKOFF_RESET_SECONDS = 2.0
"""A peer that ran longer than this restarts with the shortest delay."""
STOP_GRACE = 5.0
"""Seconds between SIGTERM and SIGKILL."""

_STOP_SIGNALS = (signal.SIGKILL, signal.SIGTERM)
_APPEND = os.O_WRONLY | os.O_CREAT | os.O_APPEND

Role = Callable[[PeerId, socket.socket], int]
"""The main function of a child: takes the peer's name and its end of the IPC socket, and returns
the exit code.
"""
Command = Sequence[str]
"""A child's command line, to which the peer's name and the socket's descriptor are added."""

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class PeerProcesses:
    """The processes of one peer. ``pids`` and ``codes`` are keyed by role: node or trainer."""

    name: PeerId
    pids: dict[str, int] = field(default_factory=dict)
    codes: dict[str, int] = field(default_factory=dict)
    restarts: int = 0
    crashes: int = 0
    is_abandoned: bool = False
    started: float = 0.0
    restart_at: float | None = None
    backoff: float = 0.1

    @property
    def running(self) -> bool:
        """Whether a process is alive or a restart is scheduled."""
        return bool(self.pids) or self.restart_at is not None

    @property
    def training(self) -> bool:
        """Whether the trainer is alive. It exits after it has evaluated the last round."""
        return "trainer" in self.pids


def fork(role: Role, name: PeerId, sock: socket.socket, other: socket.socket, log: Path) -> int:
    """Run ``role`` in a child process that appends its output to ``log``, and return the PID.

    The child keeps ``sock`` and closes ``other``, the opposite end of the socket pair.
    """
    sys.stdout.flush()
    sys.stderr.flush()
    pid = os.fork()
    if pid:
        return pid
    code = EXIT_FAILED
    try:
        other.close()
        descriptor = os.open(log, _APPEND, 0o600)
        os.dup2(descriptor, 1)
        os.dup2(descriptor, 2)
        code = run_role(role, name, sock)
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)


def spawn(command: Command, name: PeerId, sock: socket.socket, log: Path) -> int:
    """Like ``fork``, but run a command. Ctrl-C reaches only the parent, which stops its peers."""
    sock.set_inheritable(True)
    arguments = [*command, name, str(sock.fileno())]
    output = [(os.POSIX_SPAWN_OPEN, 1, log, _APPEND, 0o600), (os.POSIX_SPAWN_DUP2, 1, 2)]
    try:
        return os.posix_spawn(
            command[0],
            arguments,
            inherited_imports(),
            file_actions=output,
            setsigmask=[signal.SIGINT],
        )
    finally:
        sock.set_inheritable(False)


def run_role(role: Role, name: PeerId, sock: socket.socket) -> int:
    """In a child: run its main function, log an error, and return the exit code."""
    try:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        configure_logging()
        return role(name, sock)
    except SystemExit as stop:
        return stop.code if isinstance(stop.code, int) else EXIT_FAILED
    except BaseException as error:
        log_error(error)
        return EXIT_REJECTED if isinstance(error, TorchbftError) else EXIT_FAILED


def last_error_line(log: Path) -> str:
    """Return a log's last line that is not a hint, or an empty string if there is none."""
    try:
        with log.open("rb") as file:
            file.seek(max(0, log.stat().st_size - LOG_TAIL_BYTES))
            lines = file.read().decode(errors="replace").strip().splitlines()
    except OSError:
        return ""
    return next((line for line in reversed(lines) if not line.lstrip().startswith("hint: ")), "")


class Supervisor:
    """Keeps one node and one trainer per peer alive until the run is over.

    Each crash is logged with its cause, and a peer that keeps crashing stays down.

    Args:
        folders: The directory of each peer, which receives ``node.log`` and ``trainer.log``.
        node: The main function or the command of a node.
        trainer: The same for a trainer.

    Attributes:
        peers: The processes of each peer.
    """

    def __init__(
        self, folders: Mapping[PeerId, Path], node: Role | Command, trainer: Role | Command
    ) -> None:
        self._folders, self._node, self._trainer = dict(folders), node, trainer
        self.peers = {name: PeerProcesses(name) for name in sorted(folders)}

    def start(self) -> None:
        """Start every peer's processes."""
        gc.collect()
        gc.freeze()  # or a child's collector would touch, and so copy, the shared pages
        for peer in self.peers.values():
            self._start(peer)

    def _start(self, peer: PeerProcesses) -> None:
        left, right = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
        folder = self._folders[peer.name]

        def start(role: Role | Command, own: socket.socket, other: socket.socket, log: Path) -> int:
            if callable(role):
                return fork(role, peer.name, own, other, log)
            return spawn(role, peer.name, own, log)

        peer.pids = {
            "node": start(self._node, left, right, folder / "node.log"),
            "trainer": start(self._trainer, right, left, folder / "trainer.log"),
        }
        left.close()
        right.close()
        peer.codes, peer.started, peer.restart_at = {}, time.monotonic(), None

    def poll(self) -> None:
        """Reap exited processes and restart peers that are due. Call it a few times a second."""
        for peer in self.peers.values():
            self._reap(peer)
            if peer.restart_at is not None and time.monotonic() >= peer.restart_at:
                peer.restarts += 1
                self._start(peer)

    def _reap(self, peer: PeerProcesses) -> None:
        for role, pid in list(peer.pids.items()):
            done, status = os.waitpid(pid, os.WNOHANG)
            if done:
                del peer.pids[role]
                peer.codes[role] = os.waitstatus_to_exitcode(status)
        self._kill_partner(peer)
        if not peer.pids and peer.codes and peer.restart_at is None:
            self._schedule_restart(peer)

    def _kill_partner(self, peer: PeerProcesses) -> None:
        """If a signal killed one process of a peer, kill the other so that both restart.

        A new node cannot use what the old trainer is computing. After a normal exit, the other
        process ends by itself.
        """
        for role, other in (("trainer", "node"), ("node", "trainer")):
            if peer.codes.get(role, EXIT_FINISHED) < 0 and other in peer.pids:
                os.kill(peer.pids[other], signal.SIGKILL)

    def _schedule_restart(self, peer: PeerProcesses) -> None:
        final = {EXIT_FINISHED, EXIT_REJECTED, EXIT_HALTED}
        if peer.codes.get("node") in final or peer.is_abandoned:
            return
        lived, cause = time.monotonic() - peer.started, self._crash_cause(peer)
        peer.crashes = (peer.crashes if lived < STABLE_SECONDS else 0) + bool(cause)
        if peer.crashes >= MAX_CRASHES or peer.restarts >= MAX_RESTARTS:
            peer.is_abandoned = True
            cause = cause or f"it keeps exiting; see the logs in {self._folders[peer.name]}"
            _log.error("%s stays down after %d restarts: %s", peer.name, peer.restarts, cause)
            return
        if cause:
            _log.warning("%s crashed and will be restarted: %s", peer.name, cause)
        peer.backoff = 0.1 if lived > BACKOFF_RESET_SECONDS else min(2 * peer.backoff, MAX_BACKOFF)
        peer.restart_at = time.monotonic() + peer.backoff

    def _crash_cause(self, peer: PeerProcesses) -> str:
        """Return why a peer's processes crashed, or an empty string if they did not."""
        for role, code in peer.codes.items():
            log = self._folders[peer.name] / f"{role}.log"
            if code < 0 and -code not in _STOP_SIGNALS:
                return f"its {role} died of signal {-code} ({signal.strsignal(-code)}); see {log}"
            if (role, code) == ("node", EXIT_FAILED):
                return f"{last_error_line(log) or 'its node failed'}; see {log}"
        return ""

    def kill(self, name: PeerId, role: str = "node") -> bool:
        """SIGKILL one process of a peer, which is then restarted. Return whether it was running."""
        pid = self.peers[name].pids.get(role)
        if pid is None:
            return False
        os.kill(pid, signal.SIGKILL)
        return True

    @property
    def running(self) -> list[PeerId]:
        """The peers that are alive or about to be restarted."""
        return [peer.name for peer in self.peers.values() if peer.running]

    def stop(self) -> None:
        """Terminate and reap every process, with SIGKILL after ``STOP_GRACE`` seconds."""
        for peer in self.peers.values():
            peer.restart_at = None
            peer.is_abandoned = True
        self._signal(signal.SIGTERM)
        until = time.monotonic() + STOP_GRACE
        while any(peer.pids for peer in self.peers.values()) and time.monotonic() < until:
            self.poll()
            time.sleep(0.02)
        self._signal(signal.SIGKILL)
        gc.unfreeze()  # or libraries warn at exit about objects that were never collected
        for peer in self.peers.values():
            for pid in peer.pids.values():
                os.waitpid(pid, 0)
            peer.pids = {}

    def _signal(self, number: signal.Signals) -> None:
        for peer in self.peers.values():
            for pid in peer.pids.values():
                os.kill(pid, number)
