"""The runs of ``wan.py`` that have real node and trainer processes."""

from __future__ import annotations

import json
import os
import resource
import socket
import statistics
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from msgspec.structs import replace
from parts.wan import network as wan_network
from parts.wan.network import Link, WideAreaNetwork
from support.measuring import scratch_directory
from torch import nn
from torch.utils.data import TensorDataset

from torchbft.local.supervisor import Role, Supervisor
from torchbft.local.swarm import (
    LocalRun,
    SwarmPlan,
    create_local_run,
    preload,
    run_swarm,
)
from torchbft.node.ipc import IpcEndpoint
from torchbft.node.launch import run_node
from torchbft.primitives.configuration import ACCEPT_VARIABLE
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import Data, Task, Timing, dump_run
from torchbft.primitives.telemetry import PhaseTimed, RoundEnded, read_trace
from torchbft.pytorch.links.ipc import ProcessLink
from torchbft.pytorch.session import Swarm
from torchbft.runfile.runnable import LARGE_RUN_RULE
from torchbft.verify.run import verify

MEMBERS, VALIDATORS, STEPS, PORT = 4, 3, 100, 7700
RUN_ROUNDS = 100
"""The length of a run of which the first rounds are timed. A short one would compress less."""
TIMEOUT_SECONDS = 900.0
PATIENT = Timing(300.0, 300.0, 300.0, 300.0, first_round=300.0)
"""Dozens of processes share a few cores, which must not make a round void."""
TRAFFIC = ("sent_control", "received_control", "sent_payload", "received_payload", "payload_bytes")


@dataclass(frozen=True)
class Workload:
    """What every member trains, and on which links.

    Attributes:
        seconds: The simulated compute of a round, which is spent asleep.
    """

    parameters: int = 25_000_000
    seconds: float = 30.0
    link: Link = Link()  # noqa: RUF009  (it is immutable)


def place_members(local: LocalRun, behind_nat: Collection[int], **changes: Any) -> None:
    """Give the members their addresses in the emulated network, and make other ``changes``."""
    members = tuple(
        replace(member, host="", port=0, ledger_port=0)
        if number in behind_nat
        else replace(member, host=wan_network.address(number), port=PORT, ledger_port=0)
        for number, member in enumerate(local.run.members)
    )
    change_run(local, members=members, **changes)


def change_run(local: LocalRun, **changes: Any) -> None:
    """Replace fields of the run file, and sign it again."""
    local.run = replace(local.run, signatures=(), **changes)
    for name, keys in local.keys.items():
        local.run = local.run.signed(name, keys.identity)
    (local.plan.out / "run.toml").write_text(dump_run(local.run))


@contextmanager
def started(local: LocalRun, net: WideAreaNetwork, trainer: Role) -> Iterator[Supervisor]:
    """Run each member's node in its host. Trainers need no network."""

    def node(name: PeerId, sock: socket.socket) -> int:
        net.enter(local.names.index(name))
        return run_node(local.run, name, local.peer_directory(name), sock, keys=local.keys[name])

    preload(local)
    folders = {name: local.peer_directory(name) for name in local.names}
    supervisor = Supervisor(folders, node, trainer)
    supervisor.start()
    try:
        yield supervisor
    finally:
        supervisor.stop()


def ended_rounds(local: LocalRun, name: str) -> list[RoundEnded]:
    """Return the rounds in a member's trace."""
    records = read_trace(local.peer_directory(name) / "trace.jsonl")
    return [record for record in records if isinstance(record, RoundEnded)]


def has_one_model(local: LocalRun) -> bool:
    """Return whether all members have traced the same root for the run's last round."""
    last = [ended_rounds(local, name)[-1:] for name in local.names]
    return all(last) and len({(ended.round, ended.root) for (ended,) in last}) == 1


def train_asleep(
    local: LocalRun, work: Workload, slowness: dict[str, float], name: PeerId, sock: socket.socket
) -> int:
    """Train in a plain loop whose steps sleep, and record when each round's steps ran.

    A round moves the weights by a direction that all members share, plus noise of their own, as
    that many steps of SGD would. The time for that counts as compute.
    """
    os.environ[ACCEPT_VARIABLE] = "judging"  # these steps have no loss
    model = nn.ParameterList([torch.zeros(work.parameters)])
    signal_D, noise_D = (
        torch.randn(work.parameters, generator=torch.Generator().manual_seed(seed))
        for seed in (0, 1 + local.names.index(name))
    )
    optimizer, folder = torch.optim.SGD(model.parameters()), local.peer_directory(name)
    step_seconds = work.seconds / STEPS * slowness.get(name, 1.0)
    rounds: dict[int, dict[str, float]] = {}
    with Swarm(
        local.run, ProcessLink(IpcEndpoint(sock)), model, [optimizer], peer=name, folder=folder
    ) as swarm:
        for _ in swarm.batches(TensorDataset(torch.zeros(local.run.data.samples))):
            began = time.monotonic()
            record = rounds.setdefault(swarm.round, {"began": began, "compute": 0.0, "steps": 0})
            if (step := swarm.batch_index + 1) == 1:
                (folder / "rounds.part").write_text(json.dumps(list(rounds.values())))
                (folder / "rounds.part").replace(folder / "rounds.json")
            if step in (1, 2, 4, 8, 16, 32, 64, STEPS):  # touching every weight is expensive
                before = 64 if step == STEPS else step // 2
                model[0].grad, optimizer.param_groups[0]["lr"] = signal_D, 1e-4 * (step - before)
                model[0].detach().add_(noise_D, alpha=1e-3 * (step**0.5 - before**0.5))
            optimizer.step()
            model[0].grad = None
            time.sleep(max(began + step_seconds - time.monotonic(), 0.0))
            record["compute"] += time.monotonic() - began
            record["steps"] += 1
    return 0


def run_asleep(
    work: Workload, rounds: int, slowness: float = 1.0, **options: Any
) -> dict[str, Any]:
    """Time ``rounds`` rounds of four members, each from its first step to that of the next one.

    The last member is behind NAT, and is ``slowness`` times slower than the others.
    """
    nat, cpu = [MEMBERS - 1], _cpu_seconds()
    with scratch_directory() as directory, WideAreaNetwork(MEMBERS, work.link, nat) as net:
        sizes = {"peers": MEMBERS, "voters": VALIDATORS, "inner_steps": STEPS, "batch_size": 1}
        local = create_local_run(
            SwarmPlan(directory / "run", rounds=RUN_ROUNDS, **sizes, **options)
        )
        timing = replace(local.run.timing, first_round=TIMEOUT_SECONDS)
        place_members(local, nat, task=Task(), data=Data(samples=100_000), timing=timing)
        trainer = partial(train_asleep, local, work, {local.names[-1]: slowness})
        with started(local, net, trainer) as supervisor:
            wait(supervisor, lambda: _has_timed(local, rounds))
        timed = {name: _timed_rounds(local, name)[: rounds + 1] for name in local.names}
        ended = {name: ended_rounds(local, name)[:rounds] for name in local.names}
        phases = _phase_seconds(local, range(1, rounds + 1))
    fast = [timed[name] for name in local.names[: MEMBERS if slowness == 1 else -1]]
    elapsed = [own[-1]["began"] - own[0]["began"] for own in fast]
    compute = [sum(each["compute"] for each in own[:-1]) for own in fast]
    first, last = local.names[0], local.names[-1]
    return {
        "codec": local.run.aggregation.codec,
        "rounds": rounds,
        "compute_utilization": sum(compute) / sum(elapsed),
        "round_seconds": statistics.mean(elapsed) / rounds,
        "first_member_began": [each["began"] - timed[first][0]["began"] for each in timed[first]],
        "phase_seconds": phases,
        "accepted": [len(each.accepted) for each in ended[first]],
        "last_member_steps": [each["steps"] for each in timed[last][:-1]],
        "last_member_weights": [each.weights.get(last, 0.0) for each in ended[first]],
        "payload_bytes": ended[first][-1].payload_bytes,
        "cpu_seconds": _cpu_seconds() - cpu,
    }


def run_many(members: int, rounds: int, **options: Any) -> dict[str, Any]:
    """Train the digits task on loopback, with four of the members as validators."""
    cpu = _cpu_seconds()
    with scratch_directory() as directory:
        options |= {"rule": LARGE_RUN_RULE} if members > MEMBERS else {}
        plan = SwarmPlan(directory / "run", peers=members, voters=4, rounds=rounds, **options)
        local = create_local_run(plan)
        change_run(local, timing=PATIENT)
        status, seconds = run_swarm(local, local.names, seconds=TIMEOUT_SECONDS, quiet=True)
        ended = ended_rounds(local, local.names[0])
        traffic = {
            role: {key: statistics.median(getattr(each, key) for each in own) for key in TRAFFIC}
            for role, own in (("first", ended), ("last", ended_rounds(local, local.names[-1])))
            if own
        }
        return {
            "members": members,
            "status": status,
            "one_model": has_one_model(local),
            "verified": verify(plan.out).ok,
            "accepted": [len(each.accepted) for each in ended],
            "seconds": seconds,
            "traffic_per_round": traffic,
            "cpu_seconds": _cpu_seconds() - cpu,
        }


def _phase_seconds(local: LocalRun, rounds: range) -> dict[str, float]:
    """Return the mean duration of each phase over all members."""
    found: dict[str, list[float]] = {}
    for name in local.names:
        for record in read_trace(local.peer_directory(name) / "trace.jsonl"):
            if isinstance(record, PhaseTimed) and record.round in rounds:
                found.setdefault(record.name, []).append(record.seconds)
    return {phase: statistics.mean(seconds) for phase, seconds in found.items()}


def _timed_rounds(local: LocalRun, name: str) -> list[dict[str, float]]:
    file = local.peer_directory(name) / "rounds.json"
    return json.loads(file.read_text()) if file.exists() else []


def _has_timed(local: LocalRun, rounds: int) -> bool:
    has_begun = all(len(_timed_rounds(local, name)) > rounds for name in local.names)
    return has_begun and len(ended_rounds(local, local.names[0])) >= rounds


def wait(supervisor: Supervisor, is_done: Callable[[], bool]) -> None:
    """Wait for a condition, and exit if a member crashes first."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not is_done():
        supervisor.poll()
        is_running = all(peer.running and not peer.restarts for peer in supervisor.peers.values())
        if time.monotonic() > deadline or not is_running:
            raise SystemExit("a member has crashed, or the run has stalled")
        time.sleep(0.5)


def _cpu_seconds() -> float:
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)
