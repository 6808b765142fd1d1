"""Create a run on this machine, start its peers, and wait for them. Used by ``up`` and ``demo``."""

from __future__ import annotations

import secrets
import shutil
import socket
import sys
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import msgspec

from torchbft.net.ports import free_ports
from torchbft.node.telemetry.status import read_status
from torchbft.primitives.console import print_status, report_if_slow
from torchbft.primitives.errors import INPUT_ERRORS, ConfigError, UnfinishedError
from torchbft.primitives.features import check_without
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import Data, Member, RunSpec, dump_run, load_run, new_member
from torchbft.primitives.signals import sigterm_interrupts
from torchbft.primitives.user_code import user_code_errors
from torchbft.runfile.new_run import RunSettings, needs_rl_error
from torchbft.runfile.runnable import check_runnable
from torchbft.signing.task_pin import pin_task
from torchbft.storage.peer_keys import PeerKeys

if TYPE_CHECKING:
    from torchbft.features.gossip.node.host import BuildGossip
    from torchbft.local.supervisor import Supervisor
    from torchbft.node.driver import BuildPeer
    from torchbft.pytorch.data import MapStyle
    from torchbft.pytorch.links.base import TrainerHook
    from torchbft.pytorch.task import Task

GRACE_SECONDS = 15.0
"""Time that slower peers get after the first one finishes. It is shorter than the time for which
a finished node keeps serving them (``node.shutdown.LINGER_SECONDS``)."""
LOCAL_SILENCE_LIMIT = 60.0
"""``stake.silence_limit`` of a run on one machine, whose end should not wait a day for a peer."""
POLL_SECONDS = 0.1


@dataclass(frozen=True)
class SwarmPlan(RunSettings):
    """Settings of a local run.

    Attributes:
        out: The run directory.
        seed: Determines the data order, the initial model and the demo's attackers.
        voters: How many peers, from the first, are validators; 0 means all. All peers contribute.
        alpha: Dirichlet concentration of private shards; 0 means shared data.
        replace: Overwrite an earlier demo in ``out``, once all settings have been validated.
        model: Pretrained model for the task ``lora``; None means its default.
        text: Text file for the task ``lora``; None means its default.
        workers: How many peers, from the last, only generate rollouts. They open no port.
        lone_name: Names the peer of a run that has only one.
    """

    out: Path
    task: str = "digits"
    peers: int = 7
    seed: int = 0
    voters: int = 0
    alpha: float = 0.0
    replace: bool = False
    model: str | None = None
    text: Path | None = None
    workers: int = 0
    lone_name: PeerId | None = None

    @property
    def names(self) -> tuple[PeerId, ...]:
        """The peer names, zero-padded so that they sort in numerical order."""
        if self.lone_name is not None:
            return (self.lone_name,)
        width = len(str(self.peers))
        return tuple(PeerId(f"peer-{number:0{width}d}") for number in range(1, self.peers + 1))


class InstalledAttack(msgspec.Struct, frozen=True):
    """The arguments of ``install_attack``. ``oracle`` is the directory that it created, if any."""

    name: str
    attackers: tuple[PeerId, ...]
    strength: float | None
    oracle: str


class Recipe(msgspec.Struct, frozen=True):
    """What a peer that is not forked needs of a ``LocalRun``, besides the run's directory."""

    out: str
    task: str
    peers: int
    seed: int
    alpha: float
    model: str | None
    text: str | None
    attack: InstalledAttack | None


@dataclass
class LocalRun:
    """A local run that is ready to start.

    Attributes:
        shards: Each peer's private data, or None if the data is shared.
        builds: Replacements for a peer's protocol state machine, such as a protocol attack.
        hooks: Hooks in a peer's trainer, such as a gradient attack.
        evaluation_seconds: Extra grace time for the final evaluation of a large model.
        gossip_builds: Like ``builds``, for a peer's gossip machine.
        attack: What filled ``builds``, ``hooks`` and ``gossip_builds``.
    """

    plan: SwarmPlan
    run: RunSpec
    task: Task
    keys: Mapping[PeerId, PeerKeys]
    shards: Mapping[str, MapStyle] | None = None
    builds: dict[PeerId, BuildPeer] = field(default_factory=dict)
    hooks: dict[PeerId, TrainerHook] = field(default_factory=dict)
    evaluation_seconds: float = 0.0
    gossip_builds: dict[PeerId, BuildGossip] = field(default_factory=dict)
    attack: InstalledAttack | None = None

    @property
    def names(self) -> tuple[PeerId, ...]:
        """The names of all peers."""
        return tuple(PeerId(member.name) for member in self.run.members)

    def without(self, excluded: Collection[PeerId]) -> list[PeerId]:
        """Return the names of all peers except ``excluded``."""
        return [name for name in self.names if name not in excluded]

    def peer_directory(self, name: str) -> Path:
        """Return a peer's directory."""
        return self.plan.out / "peers" / name


def create_local_run(plan: SwarmPlan) -> LocalRun:
    """Create the run directory, with keys and a run file signed by all peers.

    Raises:
        ConfigError: The plan is invalid or the directory already has a run. Nothing was written.
    """
    with report_if_slow("loading PyTorch"):
        import torch

    torch.set_num_threads(1)  # a thread pool started before the fork would hang the peers
    check_directory(plan)
    task = _load_task(plan)
    _check_workers(plan, task)
    keys, members = _new_members(plan)
    shards = _private_shards(plan, task) if plan.alpha else None
    data = Data(mode="private" if plan.alpha else "assigned")
    run = pin_task(_run_spec(plan, members, data), plan.task, task)
    return LocalRun(plan, _sign_and_save(plan, run, keys), task, keys, shards)


def create_script_run(plan: SwarmPlan, data: Data) -> LocalRun:
    """Like ``create_local_run``, for members that bring their own loop. The run has no task."""
    check_directory(plan)
    keys, members = _new_members(plan)
    run = _run_spec(plan, members, data)
    check_without(run, "plain_loop")
    check_runnable(run)
    return LocalRun(plan, _sign_and_save(plan, run, keys), cast("Task", None), keys)


def _is_replacing(plan: SwarmPlan) -> bool:
    return plan.replace and (plan.out / "demo.json").exists()


def check_directory(plan: SwarmPlan) -> None:
    """Raise ConfigError if the plan's directory has a run that must stay."""
    run_file = plan.out / "run.toml"
    if run_file.exists() and not _is_replacing(plan):
        raise ConfigError(
            "the directory already contains a run",
            code="run-exists",
            where=str(plan.out),
            hint="choose another --out or delete it; to resume the run, start each peer with"
            f" torchbft join {run_file} --name NAME",
        )


def _new_members(plan: SwarmPlan) -> tuple[dict[PeerId, PeerKeys], tuple[Member, ...]]:
    keys = {name: PeerKeys.generate() for name in plan.names}
    learners = plan.names[: plan.peers - plan.workers]
    validators = learners[: plan.voters or plan.peers]
    members = tuple(
        new_member(name, own.identity, own.voting, validator=name in validators, **ports)
        if name in learners
        else new_member(name, own.identity, own.voting, host="", validator=False, contributor=False)
        for (name, own), ports in zip(keys.items(), _ports(plan), strict=True)
    )
    return keys, members


def _sign_and_save(plan: SwarmPlan, run: RunSpec, keys: Mapping[PeerId, PeerKeys]) -> RunSpec:
    for name, own in keys.items():
        run = run.signed(name, own.identity)
    run.check()
    if _is_replacing(plan):
        shutil.rmtree(plan.out)
    for name, own in keys.items():
        own.save(plan.out / "peers" / name)
    (plan.out / "run.toml").write_text(dump_run(run))
    return run


def recipe_of(local: LocalRun) -> Recipe:
    """Return what another process needs for ``open_local_run``."""
    plan = local.plan
    assert local.attack or not (local.builds or local.hooks), "a new process lacks other hooks"
    text = None if plan.text is None else str(plan.text)
    return Recipe(
        str(plan.out), plan.task, plan.peers, plan.seed, plan.alpha, plan.model, text, local.attack
    )


def open_local_run(recipe: Recipe, *, with_task: bool) -> LocalRun:
    """Return a run that another process created. A node needs no task."""
    import torch

    torch.set_num_threads(1)
    plan = SwarmPlan(
        Path(recipe.out),
        recipe.task,
        recipe.peers,
        recipe.seed,
        alpha=recipe.alpha,
        model=recipe.model,
        text=None if recipe.text is None else Path(recipe.text),
    )
    run = load_run(plan.out / "run.toml")
    keys = {PeerId(x.name): PeerKeys.load(plan.out / "peers" / x.name) for x in run.members}
    task: Any = _load_task(plan, run.task.digest) if with_task else None
    shards = _private_shards(plan, task) if with_task and plan.alpha else None
    return LocalRun(plan, run, task, keys, shards)


def _load_task(plan: SwarmPlan, digest: str = "") -> Task:
    from torchbft.pytorch.task import load_task

    if plan.task != "lora":
        with user_code_errors(plan.task):
            return load_task(plan.task, digest)
    from torchbft.pytorch.tasks.lora import LoraFineTuning

    options: dict[str, Any] = {"model": plan.model, "text": plan.text}
    with report_if_slow("loading the pretrained model and the text"):
        return LoraFineTuning(**{key: value for key, value in options.items() if value is not None})


def _check_workers(plan: SwarmPlan, task: object) -> None:
    """Raise ConfigError if a local run cannot have its workers."""
    from torchbft.features.rollouts.trainer.task import Task

    if plan.workers and not isinstance(task, Task):
        raise needs_rl_error("--workers")
    if plan.workers >= plan.peers:
        what = f"must be less than --peers ({plan.peers}), got {plan.workers}"
        raise ConfigError(what, code="no-members", where="--workers", hint="one peer must learn")


def _ports(plan: SwarmPlan) -> list[dict[str, int]]:
    """Return free ports for each member's node and, if it has one, its CometBFT process."""
    if plan.kind == "embedded":
        return [{"port": port} for port in free_ports(plan.peers)]
    free = iter(free_ports(2 * plan.peers))
    return [{"port": port, "ledger_port": next(free)} for port in free]


def _run_spec(plan: SwarmPlan, members: tuple[Member, ...], data: Data) -> RunSpec:
    if plan.peers - plan.workers <= 3:  # up to three tolerate no faults
        plan = replace(plan, rule="mean")
    name = f"local-{plan.task.rpartition(':')[2].lower().replace('_', '-')}"
    run = plan.draft(name, plan.seed.to_bytes(32, "big"), members, data)
    if run.stake and run.is_exact:
        stake = msgspec.structs.replace(run.stake, silence_limit=LOCAL_SILENCE_LIMIT)
        run = msgspec.structs.replace(run, stake=stake)
    return run


def _private_shards(plan: SwarmPlan, task: Task) -> Mapping[str, MapStyle]:
    import torch
    from torch.utils.data import Subset

    from torchbft.pytorch.loading.partition import dirichlet_shards

    samples: Any = task.train_set
    try:
        labels = torch.tensor([int(samples[index][1]) for index in range(len(samples))])
    except INPUT_ERRORS:
        raise ConfigError(
            f"needs one class label per sample, which the task {plan.task} does not have",
            code="no-class-labels",
            where="--alpha",
            hint="omit --alpha to train on shared data",
        ) from None
    shards = dirichlet_shards(labels, plan.peers, plan.alpha, seed=plan.seed)
    return {name: Subset(samples, shard) for name, shard in zip(plan.names, shards, strict=True)}


def preload(local: LocalRun) -> None:
    """Import what the peers need before forking, so that it is loaded once and not per process.

    The first step of a torch optimizer imports modules for several seconds, so this takes one.
    """
    import torch

    import torchbft.node.driver
    import torchbft.node.launch
    import torchbft.pytorch.links.ipc
    import torchbft.pytorch.train
    from torchbft.node.consensus.choice import consensus_class
    from torchbft.pytorch.task import build_model

    consensus_class(local.run)  # imports the engine
    if local.run.is_gossip:
        import torchbft.features.gossip.node.host  # noqa: F401
    model = build_model(local.task, local.run)
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.grad = torch.zeros_like(parameter)
    local.task.build_optimizer(model).step()


def build_supervisor(local: LocalRun) -> Supervisor:
    """Return a supervisor that, once started, runs a node and a trainer for each peer."""
    from torchbft.local.supervisor import Supervisor
    from torchbft.pytorch.devices import can_fork

    folders = {name: local.peer_directory(name) for name in local.names}
    if can_fork():
        preload(local)
        return Supervisor(folders, partial(run_node_of, local), partial(run_trainer_of, local))
    python = [sys.executable, "-P", "-m", "torchbft.local.peer_process"]
    recipe = msgspec.json.encode(recipe_of(local)).decode()
    return Supervisor(folders, [*python, "node", recipe], [*python, "trainer", recipe])


def run_node_of(local: LocalRun, name: PeerId, sock: socket.socket) -> int:
    """Run a peer's node, and return its exit code."""
    from torchbft.node.launch import run_node

    return run_node(
        local.run,
        name,
        local.peer_directory(name),
        sock,
        keys=local.keys[name],
        build=local.builds.get(name),
        build_gossip=local.gossip_builds.get(name),
    )


def run_trainer_of(local: LocalRun, name: PeerId, sock: socket.socket) -> int:
    """Run a peer's trainer, and return its exit code."""
    from torchbft.node.ipc import IpcEndpoint
    from torchbft.pytorch.links.ipc import ProcessLink
    from torchbft.pytorch.train import train_with

    try:
        train_with(
            local.task,
            ProcessLink(IpcEndpoint(sock)),
            local.run,
            peer=name,
            adversary=local.hooks.get(name),
            train_set=local.shards[name] if local.shards else None,
            folder=local.peer_directory(name),
        )
    except UnfinishedError:  # the supervisor reads the cause from the node
        return 1
    return 0


@sigterm_interrupts()
def run_swarm(
    local: LocalRun,
    honest: Sequence[PeerId],
    *,
    seconds: float,
    quiet: bool = False,
    tick: Callable[[Supervisor], None] = lambda supervisor: None,
) -> tuple[str, float]:
    """Start all peers, show their progress until the run ends, and stop them.

    Args:
        local: The run.
        honest: The peers whose result decides the status.
        seconds: Time limit.
        quiet: Do not show the live view.
        tick: Called on every poll, for example to inject faults.

    Returns:
        The status from ``wait_for_peers``, or ``stopped`` after Ctrl-C, and the elapsed seconds.
    """
    from torchbft.report.terminal import LiveView

    if not quiet:
        print_status(f"starting {len(local.names)} members in {local.plan.out / 'peers'}…")
    supervisor = build_supervisor(local)
    started, status = time.monotonic(), "stopped"
    supervisor.start()
    with nullcontext() if quiet else LiveView(local.plan.out, local.plan.rounds) as live:

        def on_poll() -> None:
            tick(supervisor)
            if live is not None:
                live.refresh()

        try:
            status = wait_for_peers(supervisor, local, honest, on_poll, seconds=seconds)
        except KeyboardInterrupt:
            print_status("stopping the members…")
        finally:
            supervisor.stop()  # before the view's final refresh, so that it sees every record
    return status, time.monotonic() - started


def wait_for_peers(
    supervisor: Supervisor,
    local: LocalRun,
    honest: Sequence[PeerId],
    on_poll: Callable[[], object],
    *,
    seconds: float,
) -> str:
    """Poll the peers until the run is over, or for at most ``seconds``.

    The run is over when every ``honest`` peer is down, or has finished and evaluated its model.
    It is also over a grace period after the first of them finishes, or after more than f
    validators are down.

    Returns:
        ``finished`` if most of the ``honest`` peers finished, else ``halted`` or ``timed out``.
    """
    deadline = time.monotonic() + seconds
    grace = GRACE_SECONDS + local.evaluation_seconds
    grace_start: float | None = None
    validators = {PeerId(member.name) for member in local.run.validators}
    while time.monotonic() < deadline:
        supervisor.poll()
        on_poll()
        phases = {name: read_peer_phase(local, name) for name in local.names}
        finished = {name for name in honest if phases[name] == "finished"}
        down = {n for n in phases if phases[n] == "halted" or not supervisor.peers[n].running}
        is_evaluating = any(supervisor.peers[name].training for name in finished)
        if finished | down >= set(honest) and not is_evaluating:
            break
        if not finished and len(down & validators) <= local.run.validator_faults.f:
            grace_start = None  # the remaining peers still have a quorum
        elif grace_start is None:
            grace_start = time.monotonic()
        if grace_start is not None and time.monotonic() > grace_start + grace:
            break
        time.sleep(POLL_SECONDS)
    else:
        return "timed out"
    return "finished" if len(finished) > len(honest) // 2 else "halted"


def read_peer_phase(local: LocalRun, name: str) -> str:
    """Return the phase in a peer's ``status.json``, or an empty string if there is none."""
    status = read_status(local.peer_directory(name) / "status.json")
    return status.phase if status else ""


def new_run_directory(prefix: str) -> Path:
    """Return a unique path in ``runs/``."""
    return Path("runs") / f"{prefix}-{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(2)}"
