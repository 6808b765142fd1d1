"""Local runs with injected faults. Each scenario prints its outcome as one JSON object.

Usage: ``python fault_scenarios.py SCENARIO DIRECTORY``. This is a separate script because the peers
are forked from it, which is safe only if it has not started any threads.
"""

from __future__ import annotations

import json
import os
import resource
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from torchbft.local.supervisor import Supervisor
from torchbft.local.swarm import (
    LocalRun,
    SwarmPlan,
    build_supervisor,
    create_local_run,
    read_peer_phase,
    wait_for_peers,
)
from torchbft.primitives import telemetry
from torchbft.protocols.peer import PbftPeer
from torchbft.verify.run import verify

LIMIT = 200.0
"""Time limit of a scenario in seconds."""
FULL_AT = 45_000
"""File size limit that simulates a full disk. It fits a checkpoint and the votes of seven rounds,
but not those of twelve."""
PEERS, INNER = 4, 5


class Scenario:
    """A swarm of four honest peers, with a callback that injects faults on each poll."""

    def __init__(self, out: Path, rounds: int) -> None:
        self.local: LocalRun = create_local_run(
            SwarmPlan(out=out, peers=PEERS, rounds=rounds, inner_steps=INNER, batch_size=16)
        )
        self.running: Supervisor | None = None
        self.facts: dict[str, Any] = {}

    def rounds(self, name: str) -> int:
        """Return the number of rounds that a peer has completed."""
        records = telemetry.read_trace(self.local.peer_directory(name) / "trace.jsonl")
        return len({r.round for r in records if isinstance(r, telemetry.RoundEnded)})

    def run(self, tick: Callable[[Supervisor], None], *, honest: tuple[str, ...] = ()) -> Any:
        names = tuple(n for n in self.local.names if not honest or n in honest)
        running = self.running = build_supervisor(self.local)
        running.start()
        try:
            status = wait_for_peers(
                running, self.local, names, lambda: tick(running), seconds=LIMIT
            )
        finally:
            running.stop()
        return self.outcome(status, names)

    def outcome(self, status: str, names: tuple[str, ...]) -> dict[str, Any]:
        verdict = verify(self.local.plan.out)
        records = {
            n: telemetry.read_trace(self.local.peer_directory(n) / "trace.jsonl") for n in names
        }
        ends = {n: [r for r in records[n] if isinstance(r, telemetry.RunEnded)] for n in names}
        return {
            "status": status,
            "finished": [n for n in names if read_peer_phase(self.local, n) == "finished"],
            "roots": sorted({e[-1].root for e in ends.values() if e}),
            "verified": verdict.ok,
            "problems": [f"{p.where}: {p.what}" for p in verdict.problems],
            "rounds": len(verdict.rounds),
            "convicted": list(verdict.convicted),
            **self.facts,
        }


def freeze(out: Path) -> Any:
    """Freeze one node in the middle of the run, and resume it three rounds later."""
    scenario = Scenario(out, rounds=10)
    victim, witness = scenario.local.names[1], scenario.local.names[0]
    at: dict[str, int] = {}

    def tick(running: Supervisor) -> None:
        pid = running.peers[victim].pids.get("node")
        done = scenario.rounds(witness)
        if "frozen" not in at and done >= 2 and pid:
            os.kill(pid, signal.SIGSTOP)
            at["frozen"] = done
        elif "thawed" not in at and "frozen" in at and done >= at["frozen"] + 3 and pid:
            scenario.facts["own_rounds_while_frozen"] = scenario.rounds(victim)
            os.kill(pid, signal.SIGCONT)
            at["thawed"] = done
        scenario.facts.update(at)

    return scenario.run(tick)


def kill_all(out: Path) -> Any:
    """Kill all processes of all peers at the same moment, twice."""
    scenario = Scenario(out, rounds=8)
    kill_rounds = [1, 4]

    def tick(running: Supervisor) -> None:
        if kill_rounds and scenario.rounds(scenario.local.names[0]) >= kill_rounds[0]:
            kill_rounds.pop(0)
            for peer in running.peers.values():
                for pid in peer.pids.values():
                    os.kill(pid, signal.SIGKILL)
            scenario.facts["killed"] = 2 - len(kill_rounds)

    outcome = scenario.run(tick)
    peers = scenario.running.peers.values() if scenario.running else ()
    return {**outcome, "restarts": [peer.restarts for peer in peers]}


def fill_disk(out: Path) -> Any:
    """Limit the size of one peer's files, as a full disk would."""
    scenario = Scenario(out, rounds=12)
    victim = scenario.local.names[2]

    def limited(*arguments: Any) -> PbftPeer:
        resource.setrlimit(resource.RLIMIT_FSIZE, (FULL_AT, resource.RLIM_INFINITY))
        return PbftPeer(*arguments)

    scenario.local.builds[victim] = limited
    others = tuple(n for n in scenario.local.names if n != victim)
    outcome = scenario.run(lambda running: None, honest=others)
    return {**outcome, "log": (scenario.local.peer_directory(victim) / "node.log").read_text()}


SCENARIOS = {"freeze": freeze, "kill_all": kill_all, "fill_disk": fill_disk}


if __name__ == "__main__":
    started = time.monotonic()
    result = SCENARIOS[sys.argv[1]](Path(sys.argv[2]))
    print(json.dumps({**result, "seconds": round(time.monotonic() - started, 1)}))
