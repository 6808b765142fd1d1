"""Four real members, each with its trainer and its node, on emulated links."""

from __future__ import annotations

import json
import socket
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec
import torch
from support.measuring import read_status, scratch_directory
from support.results import Results
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from parts.learning.models import load_workload, text_loss
from parts.learning.runs import BATCH_SIZE, Trial
from parts.pretraining import own_work, scale
from parts.pretraining.scale import MEMBERS, STEP_SECONDS, PaddedLearner, padded
from parts.wan.network import WideAreaNetwork
from parts.wan.swarms import ended_rounds, place_members
from torchbft.local.attackers import install_attack
from torchbft.local.supervisor import Supervisor
from torchbft.local.swarm import LocalRun, SwarmPlan, create_script_run, run_node_of
from torchbft.node.ipc import IpcEndpoint
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import Data
from torchbft.primitives.telemetry import PhaseTimed, read_trace
from torchbft.pytorch.links.ipc import ProcessLink
from torchbft.pytorch.round.attacker import watched_step
from torchbft.pytorch.session import Swarm
from torchbft.runfile.planner.timing import FORWARD_PASS
from torchbft.tensors.state import AgreedState
from torchbft.verify.run import verify

ATTACKS = {"attacker": "turned", "staller": "staller"}
"""By event. The rule alone gives ``turned`` full weight. It also sends false scores."""
KILLED_AT = 1 / 3
ABSENCE = 0.1
"""The killed member returns after this share of the run's training time."""
PATIENCE = 5
"""A run that takes so many times its training time, and a minute, has stalled."""
REPORT_SECONDS = 60.0
CURVE_POINTS = 25


@dataclass(frozen=True)
class Scenario:
    """One run.

    Attributes:
        trial: The model, the rate, the steps and the seed.
        settings: The arguments of ``RunSettings``.
        work: The result of ``own_work.measure`` for their codec.
        event: What happens to the last member: one of ``ATTACKS``, ``killed``, or nothing.
    """

    trial: Trial
    link: str
    settings: Mapping[str, Any]
    work: Mapping[str, float]
    event: str = ""


def train_all(results: Results, scenarios: Sequence[Scenario]) -> list[dict[str, Any]]:
    """Run ``--jobs`` swarms at a time.

    Members mostly sleep. What they lose to each other's CPU time counts against them.
    """
    return results.map(train, [(each,) for each in scenarios], at_once=results.jobs or 1)


def train(scenario: Scenario) -> dict[str, Any]:
    """Return the final model's loss, and the seconds from the first step until it was signed."""
    torch.set_num_threads(1)
    trial = scenario.trial
    PaddedLearner(trial, 0).step()  # the forked members then share its imports and its data
    link = scale.emulated_link(scenario.link)
    with scratch_directory() as directory, WideAreaNetwork(MEMBERS, link) as net:
        sizes = {"peers": MEMBERS, "seed": trial.seed, "batch_size": BATCH_SIZE}
        plan = SwarmPlan(directory / "run", "script", **sizes, **scenario.settings)
        local = create_script_run(plan, Data(samples=len(load_workload(trial.model).training_WT)))
        place_members(local, behind_nat=())
        if scenario.event in ATTACKS:
            install_attack(local, ATTACKS[scenario.event], local.names[-1:], None)
        folders = {name: local.peer_directory(name) for name in local.names}
        node = partial(_node, local, scenario, net)
        supervisor = Supervisor(folders, node, partial(_trainer, local, scenario))
        supervisor.start()
        try:
            _supervise(supervisor, local, scenario)
        finally:
            supervisor.stop()
        return _result(local, scenario)


def _node(
    local: LocalRun, scenario: Scenario, net: WideAreaNetwork, name: PeerId, sock: socket.socket
) -> int:
    net.enter(local.names.index(name))
    own_work.charge(scenario.work)
    return run_node_of(local, name, sock)


def _trainer(local: LocalRun, scenario: Scenario, name: PeerId, sock: socket.socket) -> int:
    """An ordinary training script, apart from the padding and the attacker's hook."""
    own_work.charge(scenario.work)
    learner = PaddedLearner(scenario.trial, local.names.index(name), scenario.link)
    workload = load_workload(scenario.trial.model)
    folder = local.peer_directory(name)
    hook = local.hooks.get(name)
    step = watched_step(
        lambda batch, **_: learner.step_on(*batch),
        hook,
        learner.model,
        lambda model, batch: text_loss(model, *batch),
    )
    optimizers = [*learner.optimizers, learner.ballast_optimizer]
    link = ProcessLink(IpcEndpoint(sock))
    data = TensorDataset(workload.training_WT)
    with Swarm(
        local.run, link, learner.model, optimizers, peer=name, hook=hook, folder=folder
    ) as swarm:
        swarm.score_with(_padded_loss, data)
        began = None
        history = _History(learner.model)
        head_starts = []
        # A model that is late for a whole round is first seen at the start of the next.
        whole_head_start = local.run.training.inner_steps * local.run.training.is_overlapped
        for batch in swarm.batches(data):
            began = began or time.time()
            if history.note(swarm.state):
                head_starts.append(swarm.batch_index or whole_head_start)
            learner.steps = swarm.inner_step + swarm.batch_index
            step(batch, round=swarm.round, index=swarm.batch_index, base=swarm.inner_step)
        ended = time.time()
    result = {"began": began, "ended": ended, "status": swarm.over.status}
    result |= {"root": swarm.state.root().hex(), "loss": workload.validation_loss(learner.model)}
    result["head_start"] = statistics.median(head_starts or [0])
    if name == local.names[0]:
        curve = [*history.losses(workload.validation_loss), (ended, result["loss"])]
        result["curve"] = [(at - began, loss) for at, loss in curve]
    (folder / "result.json").write_text(json.dumps(result))
    return 0


class _History:
    """The agreed weights and when they arrived. They are evaluated after the timed run."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._names = [name for name, _ in model.named_parameters() if name != "ballast"]
        self._step = 0
        self._weights: list[tuple[float, dict[str, Tensor]]] = []

    def note(self, state: AgreedState) -> bool:
        """Copy a state's weights if it is new, and return whether it is."""
        if is_new := state.inner_step > self._step:
            self._step = state.inner_step
            weights = {name: state.value(name).clone() for name in self._names}
            self._weights.append((time.time(), weights))
        return is_new

    def losses(self, evaluate: Callable[[nn.Module], float]) -> Iterator[tuple[float, float]]:
        """Yield some of the times, each with its loss. This overwrites the model."""
        for at, weights in self._weights[:: max(len(self._weights) // CURVE_POINTS, 1)]:
            for name, values in weights.items():
                parameter = self._model.get_parameter(name)
                parameter.data.copy_(values.view_as(parameter))
            yield at, evaluate(self._model)


def _padded_loss(model: nn.Module, batch: tuple[Tensor]) -> Tensor:
    """The judge's forward pass takes a third of a step, and its backward pass the rest."""
    with padded(FORWARD_PASS * STEP_SECONDS):
        loss = text_loss(model, *batch)
    if loss.requires_grad:
        loss.register_hook(lambda _: time.sleep((1 - FORWARD_PASS) * STEP_SECONDS))
    return loss


def _supervise(supervisor: Supervisor, local: LocalRun, scenario: Scenario) -> None:
    """Wait until every trainer has its result. Kill the last member if the scenario says so."""
    rounds = local.run.training.rounds
    training_seconds = scenario.trial.steps * STEP_SECONDS
    deadline = time.monotonic() + PATIENCE * training_seconds + 60
    must_kill = scenario.event == "killed"
    reported = time.monotonic()
    while not all((local.peer_directory(name) / "result.json").exists() for name in local.names):
        supervisor.poll()
        number = read_status(local.peer_directory(local.names[0])).get("round", 0)
        if must_kill and number >= KILLED_AT * rounds:
            must_kill = False
            _kill(supervisor, local.names[-1], ABSENCE * training_seconds)
        if time.monotonic() > deadline or not supervisor.running:
            raise SystemExit(f"the run on the {scenario.link} link has stalled in round {number}")
        if time.monotonic() > reported + REPORT_SECONDS:
            reported = time.monotonic()
            print(
                f"  {scenario.link} {scenario.event}: round {number} of {rounds}", file=sys.stderr
            )
        time.sleep(0.5)


def _kill(supervisor: Supervisor, name: PeerId, seconds: float) -> None:
    peer = supervisor.peers[name]
    peer.backoff = 0.5  # so that the poll which schedules its restart does not also begin it
    supervisor.kill(name)
    while peer.restart_at is None:
        supervisor.poll()
        time.sleep(0.05)
    peer.restart_at = time.monotonic() + seconds


def _median_phases(local: LocalRun) -> dict[str, float]:
    seconds = defaultdict(list)
    for record in read_trace(local.peer_directory(local.names[0]) / "trace.jsonl"):
        if isinstance(record, PhaseTimed):
            seconds[record.name].append(record.seconds)
    return {name: statistics.median(values) for name, values in seconds.items()}


def _result(local: LocalRun, scenario: Scenario) -> dict[str, Any]:
    honest = local.names[: -1 if scenario.event in ATTACKS else None]
    results = [json.loads((local.peer_directory(x) / "result.json").read_text()) for x in honest]
    if {(each["status"], each["root"]) for each in results} != {("finished", results[0]["root"])}:
        raise SystemExit(f"the members have not finished with one model: {results}")
    verdict = verify(local.plan.out)
    if not verdict.ok:
        raise SystemExit("the run does not verify")
    rounds = ended_rounds(local, local.names[0])
    last = local.names[-1]
    began = min(each["began"] for each in results if each["began"])
    dense_bytes = 4 * scale.SENT_PARAMETERS[scenario.link] * (MEMBERS - 1)
    return {
        "head_start": statistics.fmean(each["head_start"] for each in results),
        "phases": _median_phases(local),
        "compression": dense_bytes / statistics.median(x.received_payload for x in rounds),
        "compression_sent": dense_bytes / statistics.median(x.sent_payload for x in rounds),
        "loss": results[0]["loss"],
        "curve": results[0]["curve"],
        "seconds": max(each["ended"] for each in results) - began,
        "void_rounds": sum(each.void for each in rounds),
        "screening": msgspec.to_builtins(verdict.summaries["screening"]),
        "last_member_accepted": sum(last in each.accepted for each in rounds),
        "last_member_counted": sum(each.weights.get(last, 0) > 0 for each in rounds),
    }
