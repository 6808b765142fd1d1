"""The part of ``network.py`` that starts the members, admits newcomers, and kills at random.

Every process is forked from the benchmark, which has imported torch once.
"""

from __future__ import annotations

import os
import random
import socket
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing import get_context
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import psutil
import torch

from torchbft import attacks
from torchbft.attacks.adversary import Adversary
from torchbft.attacks.cheats import Cheat
from torchbft.attacks.declaration import Knowledge
from torchbft.cli.invite_public import TOKEN_FILE
from torchbft.cli.main import main as run_command
from torchbft.local.supervisor import Supervisor, last_error_line
from torchbft.local.swarm import POLL_SECONDS, LocalRun, preload
from torchbft.node.ipc import IpcEndpoint
from torchbft.node.launch import run_node
from torchbft.node.telemetry.status import PeerStatus, read_status
from torchbft.primitives.errors import UnfinishedError
from torchbft.primitives.ids import PeerId
from torchbft.protocols.round.ledger.liveness import MAX_RECOVERY_ROUNDS
from torchbft.protocols.round.ledger.standing import ACTIVE
from torchbft.pytorch.links.base import TrainerHook
from torchbft.pytorch.links.ipc import ProcessLink
from torchbft.pytorch.train import train_with

MAX_DOWN_ROUNDS = 4
QUIET_ROUNDS = 15
"""Nobody is killed in this many rounds at the end, so that all can restart before it."""
STALL_SECONDS = 180.0
"""The run is given up if no round ends for this long, or if its end takes this long."""
PROGRESS_SECONDS = 10.0


@dataclass(frozen=True)
class Member:
    """One member of the benchmark.

    Attributes:
        step_seconds: The least time of a training step or of its replay.
        attack: The name of its attack, or empty if it is honest.
    """

    name: PeerId
    step_seconds: float
    is_founder: bool = False
    is_slow: bool = False
    attack: str = ""


@dataclass(frozen=True)
class Kill:
    """A member was killed in a round, and restarted that many rounds later, or at once."""

    member: PeerId
    round: int
    down_rounds: int


@dataclass(frozen=True)
class Usage:
    """A node's resident memory and total CPU time when a round was first seen open."""

    memory_bytes: int
    cpu_seconds: float


class Killer:
    """Draws whom to kill when. Only one member is down at a time, which every f ≥ 1 tolerates.

    Args:
        seed: Determines the draws. Who has a seat at that time also depends on the machine.
        every: The mean number of rounds from a victim's return to the next kill. 0 kills nobody.
        rounds: The length of the run.
    """

    def __init__(self, seed: int, every: int, rounds: int) -> None:
        self._random, self._every = random.Random(f"network/{seed}"), every
        self._last_round = rounds - QUIET_ROUNDS if every else 0
        self._due: int | None = self._gap()
        self.kills: list[Kill] = []

    def draw(self, number: int, working: Sequence[PeerId]) -> Kill | None:
        """Return the kill that is due in a round, given the members that keep up with the run."""
        if self._due is None and self.kills[-1].member in working:
            self._due = number + self._gap()
        working = [name for name in working if number + self._back_off(name) < self._last_round]
        if self._due is None or number < self._due or not working:
            return None
        victim, rounds = self._random.choice(working), self._random.randint(0, MAX_DOWN_ROUNDS)
        self._due = None
        self.kills.append(Kill(victim, number, rounds))
        return self.kills[-1]

    def _back_off(self, name: PeerId) -> int:
        """Return for how many rounds a member would stay inactive after its next restart."""
        absences = 1 + sum(kill.member == name for kill in self.kills)
        return min(2**absences, MAX_RECOVERY_ROUNDS)

    def _gap(self) -> int:
        return self._random.randint(2, max(2, 2 * self._every - 2))


class Network:
    """The processes of a run. The first founder issues the token, is measured, and is not killed.

    Attributes:
        usage: The first founder's node, by round.
        errors: Why a command or a member failed.
    """

    def __init__(self, local: LocalRun, members: Sequence[Member], killer: Killer) -> None:
        self._local, self._killer, self._first = local, killer, members[0].name
        self._members = {member.name: member for member in members}
        self._applicants = [member for member in members if not member.is_founder]
        self._supervisors: dict[PeerId, Supervisor] = {}
        self._commands: dict[PeerId, BaseProcess] = {}
        self._down_until: dict[PeerId, int] = {}
        self._token, self._applied_in = "", -1
        self.usage: dict[int, Usage] = {}
        self.errors: list[str] = []

    def directory(self, name: PeerId) -> Path:
        """Return a member's peer directory. Each newcomer has a run directory of its own."""
        out = self._local.plan.out
        return (out if self._members[name].is_founder else out.parent / name) / "peers" / name

    def run(self) -> None:
        """Run until all honest members have finished or the run stalls, then end every process."""
        preload(self._local)
        try:
            for name in self._local.names:
                self._start(name)
            self._follow()
        finally:
            for command in self._commands.values():
                command.kill()
                command.join()
            for supervisor in self._supervisors.values():
                supervisor.stop()

    def _follow(self) -> None:
        began = advanced = shown = time.monotonic()
        while not self.errors and not self._is_over():
            time.sleep(POLL_SECONDS)
            now, status = time.monotonic(), self._status(self._first)
            for name, supervisor in self._supervisors.items():
                if status.round >= self._down_until.get(name, 0):
                    supervisor.poll()
            if status.round and status.round not in self.usage:
                advanced = now
                self._measure(status)
                self._kill(status)
            self._admit(status.round)
            if now >= shown + PROGRESS_SECONDS:
                shown = now
                log(f"{now - began:4.0f} s  {self._describe(status)}")
            if now >= advanced + STALL_SECONDS:
                phases = {name: self._status(name).phase for name in self._supervisors}
                self.errors.append(f"the run stalled in round {status.round}: {phases}")

    def _status(self, name: PeerId) -> PeerStatus:
        return read_status(self.directory(name) / "status.json") or PeerStatus()

    def _is_over(self) -> bool:
        peers = (self._supervisors[name].peers[name] for name in self._honest())
        return all(
            not peer.running or (not peer.training and self._status(peer.name).phase == "finished")
            for peer in peers
        )

    def _honest(self) -> list[PeerId]:
        return [name for name in self._supervisors if not self._members[name].attack]

    def _describe(self, status: PeerStatus) -> str:
        states = [standing.status for standing in status.standings.values()]
        counts = ", ".join(f"{states.count(state)} {state}" for state in sorted(set(states)))
        rounds, kills = self._local.plan.rounds, len(self._killer.kills)
        return f"round {status.round} of {rounds}; members: {counts or 'starting'}; kills: {kills}"

    def _measure(self, status: PeerStatus) -> None:
        with suppress(psutil.Error):
            node = psutil.Process(status.pid)
            self.usage[status.round] = Usage(node.memory_info().rss, sum(node.cpu_times()[:2]))

    def _kill(self, status: PeerStatus) -> None:
        """Spare members on probation: a restart can outlast the eight rounds that they may miss."""
        number = status.round
        active = {name for name, each in status.standings.items() if each.status == ACTIVE}
        eligible = [name for name in self._honest() if name in active - {self._first}]
        working = [name for name in eligible if self._keeps_up(name, number)]
        if kill := self._killer.draw(number, working):
            for role in ("node", "trainer"):
                self._supervisors[kill.member].kill(kill.member, role)
            self._down_until[kill.member] = number + kill.down_rounds

    def _keeps_up(self, name: PeerId, number: int) -> bool:
        status, pids = self._status(name), self._supervisors[name].peers[name].pids
        is_up = number > self._down_until.get(name, 0)
        return is_up and status.pid == pids.get("node") and status.round >= number - 1

    def _admit(self, number: int) -> None:
        """Issue the token, let one newcomer apply per round, and start those that have a seat."""
        if number and self._applicants and not (self._token or self._commands):
            run_file = self._local.plan.out / "run.toml"
            self._command(self._first, "invite", "--public", "--run", run_file)
        if self._token and self._applicants and number > self._applied_in:
            name, self._applied_in = self._applicants.pop(0).name, number
            options = "--yes", "--no-train", "--dir", self.directory(name).parents[1]
            self._command(name, "join", self._token, *options)
        for name in [name for name, each in self._commands.items() if not each.is_alive()]:
            if self._commands.pop(name).exitcode:
                self.errors.append(f"{name}: {last_error_line(self._command_log(name))}")
            elif name == self._first:
                self._token = (self.directory(name) / TOKEN_FILE).read_text().strip()
            else:
                self._start(name)

    def _command_log(self, name: PeerId) -> Path:
        return self._local.plan.out.parent / f"{name}.log"

    def _command(self, name: PeerId, *arguments: object) -> None:
        """Run a command of ``torchbft`` for a member, in the background."""

        def run() -> None:
            with self._command_log(name).open("w") as output:
                os.dup2(output.fileno(), 1)
                os.dup2(output.fileno(), 2)
            sys.exit(run_command([*map(str, arguments), "--name", name]))

        self._commands[name] = get_context("fork").Process(target=run)
        self._commands[name].start()

    def _start(self, name: PeerId) -> None:
        self._supervisors[name] = Supervisor(
            {name: self.directory(name)}, self._node, self._trainer
        )
        self._supervisors[name].start()

    def _node(self, name: PeerId, sock: socket.socket) -> int:
        return run_node(self._local.run, name, self.directory(name), sock)

    def _trainer(self, name: PeerId, sock: socket.socket) -> int:
        task, run, link = self._local.task, self._local.run, ProcessLink(IpcEndpoint(sock))
        task.loss = _delayed(task.loss, self._members[name].step_seconds)
        hook, folder = self._hook(self._members[name]), self.directory(name)
        try:
            train_with(task, link, run, peer=name, adversary=hook, evaluate_every=0, folder=folder)
        except UnfinishedError:
            return 1
        return 0

    def _hook(self, member: Member) -> TrainerHook | None:
        """Return a member's attack. Unlike in the demo, it is not shown the honest updates."""
        if not member.attack:
            return None
        if issubclass(kind := attacks.get(member.attack), Cheat):
            return kind()
        n, seed = len(self._members), f"{self._local.plan.seed}/{member.name}".encode()
        return Adversary(kind(knowledge=Knowledge.OWN), n=n, f=1, seed=seed)


def _delayed(loss: Callable[..., Any], seconds: float) -> Callable[..., Any]:
    """Return a loss function that sleeps in training steps, as if it waited for an accelerator."""

    def delayed(*arguments: Any) -> Any:
        time.sleep(seconds if torch.is_grad_enabled() else 0.0)
        return loss(*arguments)

    return delayed


def log(line: str) -> None:
    """Show progress on stderr."""
    print(line, file=sys.stderr, flush=True)
