"""Creating a local run, and waiting for its peers in virtual time."""

from __future__ import annotations

import hashlib
import os
import socket
import stat
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from checks import raises
from torchbft.errors import UnfinishedError
from torchbft.local import swarm as module
from torchbft.local.swarm import (
    GRACE_SECONDS,
    POLL_SECONDS,
    LocalRun,
    SwarmPlan,
    build_supervisor,
    create_local_run,
    new_run_directory,
    preload,
    read_peer_phase,
    wait_for_peers,
)
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import load_key
from torchbft.primitives.runspec import load_run
from torchbft.pytorch.task import start_state
from torchbft.storage.peer_keys import PeerKeys

TASK = """
import torch
from torch import nn
from torch.utils.data import TensorDataset
from torchbft import Task

class Tiny(Task):
    classes = 2
    train_set = TensorDataset(torch.arange(48.0).reshape(24, 2), torch.arange(24) % 2)
    def build_model(self): return nn.Linear(2, 2)
    def build_optimizer(self, model): return torch.optim.AdamW(model.parameters(), lr=0.1)
    def loss(self, model, batch, rng): return nn.functional.cross_entropy(model(batch[0]), batch[1])
    def evaluate(self, model): return 0.5, 0.75
"""
SAMPLES = 24


@pytest.fixture
def plan(tmp_path: Path) -> SwarmPlan:
    """A plan for four peers and a tiny task."""
    file = tmp_path / "task.py"
    file.write_text(TASK)
    return SwarmPlan(out=tmp_path / "run", task=f"{file}:Tiny", peers=4, rounds=3, inner_steps=2)


# The run directory


def test_the_run_file_is_the_plan_signed_by_all(plan: SwarmPlan) -> None:
    plan = replace(plan, batch_size=5, contribution="gradient", codec="int8", encrypt=False)
    plan = replace(plan, inner_steps=1)
    local = create_local_run(plan)
    run = load_run(plan.out / "run.toml")
    run.check_signed()
    assert run == local.run
    assert run.countersigned_by() == local.names == ("peer-1", "peer-2", "peer-3", "peer-4")
    assert (run.training.rounds, run.training.inner_steps, run.training.batch_size) == (3, 1, 5)
    assert (run.training.contribution, run.aggregation.codec) == ("gradient", "int8")
    assert run.aggregation.rule == "norm_scaling+min_covariance"
    assert not run.transport.encrypt_payloads
    assert (run.name, run.task.name, run.ledger.kind) == ("local-tiny", "Tiny", "embedded")
    assert (run.data.mode, run.data.samples) == ("assigned", SAMPLES)
    source = Path(plan.task.rpartition(":")[0]).read_bytes()
    assert run.task.digest == hashlib.sha256(source).hexdigest()
    assert run.task.start_root == start_state(local.task, run).root().hex()


def test_each_peer_has_its_own_private_keys(
    plan: SwarmPlan,
) -> None:
    local = create_local_run(plan)
    for name in local.names:
        assert local.peer_directory(name) == plan.out / "peers" / name
        keys = PeerKeys.load(local.peer_directory(name))
        keys.check(local.run, name)
        assert keys.secret.seed() == local.keys[name].secret.seed()
        files = sorted(local.peer_directory(name).iterdir())
        assert [file.name for file in files] == ["identity.key", "secret.key", "voting.key"]
        assert {stat.S_IMODE(file.stat().st_mode) for file in files} == {0o600}
    seeds = [load_key(path).seed() for path in plan.out.glob("peers/*/*.key")]
    assert len(set(seeds)) == 3 * len(local.names)
    text = (plan.out / "run.toml").read_text() + repr(local)
    assert not any(seed.hex() in text for seed in seeds)


def test_an_existing_run_is_rejected_and_not_modified(plan: SwarmPlan) -> None:
    create_local_run(plan)
    before = {path: path.read_bytes() for path in plan.out.rglob("*") if path.is_file()}
    with raises(ConfigError, "run-exists") as caught:
        create_local_run(plan)
    assert "--out" in caught.value.hint
    assert {path: path.read_bytes() for path in plan.out.rglob("*") if path.is_file()} == before


@pytest.mark.parametrize(
    "wrong",
    [
        {"rule": "mean"},
        {"rule": "average"},
        {"codec": "float8"},
        {"task": "no-such-task"},
        {"task": "no-such-file.py:Tiny"},
    ],
)
def test_an_invalid_plan_writes_nothing(plan: SwarmPlan, wrong: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        create_local_run(replace(plan, **wrong))
    assert not plan.out.exists()
    create_local_run(plan)


@pytest.mark.parametrize(
    ("peers", "rule"), [(1, "mean"), (3, "mean"), (4, "norm_scaling+min_covariance")]
)
def test_up_to_three_peers_use_the_mean(plan: SwarmPlan, peers: int, rule: str) -> None:
    run = create_local_run(replace(plan, peers=peers)).run
    assert run.aggregation.rule == rule
    assert (run.contributor_faults.f == 0) == (rule == "mean")


def test_peer_names_sort_in_numerical_order(plan: SwarmPlan) -> None:
    names = replace(plan, peers=12).names
    assert list(names) == sorted(names)
    assert (names[0], names[-1]) == ("peer-01", "peer-12")


def test_the_seed_determines_the_initial_model_but_not_the_keys(plan: SwarmPlan) -> None:
    first, again, other = (
        create_local_run(replace(plan, out=plan.out / str(index), seed=seed))
        for index, seed in enumerate((5, 5, 6))
    )
    assert first.run.seed == again.run.seed != other.run.seed
    assert first.run.task.start_root == again.run.task.start_root != other.run.task.start_root
    assert first.run.members[0].identity != again.run.members[0].identity


def test_private_shards_hold_every_sample_once(plan: SwarmPlan) -> None:
    def indices(local: LocalRun) -> list[list[int]]:
        shards: Any = local.shards
        assert tuple(shards) == local.names
        return [shard.indices for shard in shards.values()]

    local = create_local_run(replace(plan, alpha=0.5))
    assert sorted(index for shard in indices(local) for index in shard) == list(range(SAMPLES))
    assert all(indices(local))
    assert (local.run.data.mode, local.run.data.samples, local.run.data.digest) == (
        "private",
        0,
        "",
    )
    assert indices(create_local_run(replace(plan, alpha=0.5, out=plan.out / "again"))) == indices(
        local
    )


def test_public_data_has_no_shards(plan: SwarmPlan) -> None:
    assert create_local_run(plan).shards is None


def test_each_member_has_its_own_port(plan: SwarmPlan) -> None:
    members = create_local_run(plan).run.members
    assert len({member.port for member in members}) == 4
    assert {member.host for member in members} == {"127.0.0.1"}


def test_each_cometbft_process_has_its_own_port(plan: SwarmPlan) -> None:
    local = create_local_run(replace(plan, kind="cometbft"))
    assert local.run.ledger.kind == "cometbft"
    ports = {member.port for member in local.run.members}
    ports |= {member.ledger_address[1] for member in local.run.members}
    assert len(ports) == 8


def test_each_new_run_directory_is_unique() -> None:
    first, second = new_run_directory("demo"), new_run_directory("demo")
    assert first != second
    assert first.parent == Path("runs")
    assert first.name.startswith("demo-")


# Before the peers are forked


def test_preloading_starts_no_threads(plan: SwarmPlan) -> None:
    local = create_local_run(plan)
    assert torch.get_num_threads() == 1
    threads = len(os.listdir("/proc/self/task"))
    preload(local)
    assert torch.get_num_threads() == 1
    assert len(os.listdir("/proc/self/task")) <= threads


def test_preloading_changes_neither_the_start_model_nor_torchs_randomness(plan: SwarmPlan) -> None:
    local = create_local_run(plan)
    torch.manual_seed(1)
    preload(local)
    after = torch.rand(3)
    torch.manual_seed(1)
    assert torch.equal(torch.rand(3), after)
    assert start_state(local.task, local.run).root().hex() == local.run.task.start_root


@pytest.mark.parametrize(("status", "code"), [("finished", 0), ("halted", 1), ("stopped", 1)])
def test_the_supervisor_starts_each_peer_with_its_keys_hooks_and_shard(
    plan: SwarmPlan, monkeypatch: pytest.MonkeyPatch, status: Any, code: int
) -> None:
    local = create_local_run(replace(plan, alpha=0.5))
    attacker, honest = local.names[:2]
    local.builds[attacker], local.hooks[attacker] = build, hook = object(), object()  # type: ignore[assignment]
    nodes: list[Any] = []
    trainers: list[Any] = []

    def run_node(*given: object, **options: object) -> int:
        nodes.append((given, options))
        return 3

    def train_with(*given: object, **options: object) -> Any:
        trainers.append((given, options))
        if status != "finished":
            raise UnfinishedError(status)

    monkeypatch.setattr("torchbft.node.launch.run_node", run_node)
    monkeypatch.setattr("torchbft.pytorch.train.train_with", train_with)
    running = build_supervisor(local)
    assert set(running.peers) == set(local.names)
    assert running.running == [], "nothing is forked before start()"
    left, right = socket.socketpair()
    with left, right:
        for name in (attacker, honest):
            assert running._node(name, left) == 3
            assert running._trainer(name, right) == code
    (bad, bad_options), (good, good_options) = nodes
    assert bad == (local.run, attacker, local.peer_directory(attacker), left)
    assert good == (local.run, honest, local.peer_directory(honest), left)
    assert bad_options == {"keys": local.keys[attacker], "build": build, "build_gossip": None}
    assert good_options == {"keys": local.keys[honest], "build": None, "build_gossip": None}
    assert [options["adversary"] for _, options in trainers] == [hook, None]
    assert local.shards is not None
    assert [options["train_set"] for _, options in trainers] == [
        local.shards[attacker],
        local.shards[honest],
    ]


# The status file


@pytest.mark.parametrize(
    ("status", "phase"),
    [
        (None, ""),
        (b"", ""),
        (b"\x00\xff", ""),
        (b'"\xff\xfe"', ""),
        (b"{", ""),
        (b"[1]", ""),
        (b'"finished"', ""),
        (b"null", ""),
        (b"{}", ""),
        (b'{"phase": "train"}', "train"),
        (b'{"phase": "finished", "new": [1]}', "finished"),
    ],
)
def test_the_phase_is_empty_unless_the_status_file_is_valid(
    tmp_path: Path, status: bytes | None, phase: str
) -> None:
    swarm = stub_run(tmp_path, 1)
    if status is not None:
        (swarm.peer_directory("peer-1") / "status.json").write_bytes(status)
    assert read_peer_phase(swarm, "peer-1") == phase


def test_a_peer_without_a_directory_has_no_phase(tmp_path: Path) -> None:
    assert read_peer_phase(stub_run(tmp_path, 1), "peer-9") == ""


# Waiting for the peers


def stub_run(run_dir: Path, peers: int) -> LocalRun:
    """Return a local run that has only names, directories and a fault model."""
    plan = SwarmPlan(out=run_dir, peers=peers)
    members = tuple(SimpleNamespace(name=name) for name in plan.names)
    for name in plan.names:
        (run_dir / "peers" / name).mkdir(parents=True)
    run: Any = SimpleNamespace(
        members=members, validators=members, validator_faults=FaultModel(peers)
    )
    return LocalRun(plan, run, task=None, keys={})  # type: ignore[arg-type]


@dataclass
class FakeSupervisor:
    """A supervisor and a virtual clock. ``events`` maps elapsed seconds to what happens then."""

    local: LocalRun
    events: dict[float, Callable[[], None]] = field(default_factory=dict)
    now: float = 1000.0
    polls: int = 0

    def __post_init__(self) -> None:
        self.began = self.now
        self.peers = {
            name: SimpleNamespace(running=True, training=False) for name in self.local.names
        }

    @property
    def elapsed(self) -> float:
        return self.now - self.began

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        assert seconds == POLL_SECONDS
        self.now += seconds

    def poll(self) -> None:
        self.polls += 1
        for at in [at for at in self.events if at <= self.elapsed]:
            self.events.pop(at)()

    def finish(self, *numbers: int, phase: str = "finished") -> Callable[[], None]:
        """Return an event in which these peers report a final phase but keep running."""

        def happen() -> None:
            for number in numbers:
                path = self.local.peer_directory(f"peer-{number}") / "status.json"
                path.write_text(f'{{"phase": "{phase}"}}')

        return happen

    def set_running(self, running: bool, *numbers: int) -> Callable[[], None]:
        def happen() -> None:
            for number in numbers:
                self.peers[PeerId(f"peer-{number}")].running = running

        return happen


@pytest.fixture
def fake(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeSupervisor:
    """Four peers, so f = 1."""
    fake = FakeSupervisor(stub_run(tmp_path, 4))
    assert fake.local.run.validator_faults.f == 1
    monkeypatch.setattr(module, "time", fake)
    return fake


def follow(
    fake: FakeSupervisor, seconds: float = 100.0, honest: Sequence[PeerId] | None = None
) -> str:
    names = fake.local.names if honest is None else honest
    return wait_for_peers(fake, fake.local, names, lambda: None, seconds=seconds)  # type: ignore[arg-type]


def near(seconds: float) -> Any:
    return pytest.approx(seconds, abs=2.5 * POLL_SECONDS)


def test_the_wait_ends_as_soon_as_all_peers_finish(fake: FakeSupervisor) -> None:
    fake.events = {3.0: fake.finish(1, 2, 3, 4)}
    assert follow(fake) == "finished"
    assert fake.elapsed == near(3.0)


def test_the_callback_runs_on_every_poll(fake: FakeSupervisor) -> None:
    fake.events = {1.0: fake.finish(1, 2, 3, 4)}
    calls: list[float] = []
    wait_for_peers(fake, fake.local, fake.local.names, lambda: calls.append(fake.now), seconds=5.0)
    assert fake.polls == len(calls) > 5


def test_the_final_evaluation_is_awaited_within_the_grace_period(fake: FakeSupervisor) -> None:
    peer = fake.peers[PeerId("peer-2")]
    peer.training = True
    fake.events = {1.0: fake.finish(1, 2, 3, 4), 3.0: lambda: setattr(peer, "training", False)}
    assert follow(fake) == "finished"
    assert fake.elapsed == near(3.0)
    peer.training = True
    fake.began = fake.now
    assert follow(fake) == "finished", "but only for the grace period"
    assert fake.elapsed == near(GRACE_SECONDS)


def test_the_evaluation_of_a_large_model_extends_the_grace(fake: FakeSupervisor) -> None:
    fake.local.evaluation_seconds = 40.0
    fake.peers[PeerId("peer-2")].training = True
    fake.events = {1.0: fake.finish(1, 2, 3, 4)}
    assert follow(fake) == "finished"
    assert fake.elapsed == near(1.0 + GRACE_SECONDS + 40.0)


def test_a_run_that_never_ends_times_out(fake: FakeSupervisor) -> None:
    assert follow(fake, seconds=7.0) == "timed out"
    assert fake.elapsed == near(7.0)


def test_slow_peers_get_a_grace_period(fake: FakeSupervisor) -> None:
    fake.events = {2.0: fake.finish(1, 2, 3), 2.0 + GRACE_SECONDS / 2: fake.finish(4)}
    assert follow(fake) == "finished"
    assert fake.elapsed == near(2.0 + GRACE_SECONDS / 2)


def test_a_straggler_is_not_awaited_beyond_the_grace_period(fake: FakeSupervisor) -> None:
    fake.events = {2.0: fake.finish(1, 2, 3)}
    assert follow(fake) == "finished"
    assert fake.elapsed == near(2.0 + GRACE_SECONDS)


def test_one_finished_peer_is_not_a_finished_run(fake: FakeSupervisor) -> None:
    fake.events = {2.0: fake.finish(1)}
    assert follow(fake) == "halted"
    assert fake.elapsed == near(2.0 + GRACE_SECONDS)


def test_half_of_the_peers_is_not_a_majority(fake: FakeSupervisor) -> None:
    fake.events = {2.0: fake.finish(1, 2), 3.0: fake.set_running(False, 3, 4)}
    assert follow(fake) == "halted"
    assert fake.elapsed == near(3.0)


def test_one_peer_down_does_not_stop_the_others(fake: FakeSupervisor) -> None:
    fake.events = {1.0: fake.set_running(False, 4), 60.0: fake.finish(1, 2, 3)}
    assert follow(fake) == "finished"
    assert fake.elapsed == near(60.0)


def test_more_than_f_down_halt_the_swarm_after_the_grace(fake: FakeSupervisor) -> None:
    fake.events = {1.0: fake.set_running(False, 3, 4)}
    assert follow(fake) == "halted"
    assert fake.elapsed == near(1.0 + GRACE_SECONDS)


def test_a_recovered_peer_resets_the_grace_period(fake: FakeSupervisor) -> None:
    fake.events = {
        1.0: fake.set_running(False, 3, 4),
        1.0 + GRACE_SECONDS / 2: fake.set_running(True, 4),
        50.0: fake.set_running(False, 4),
    }
    assert follow(fake) == "halted"
    assert fake.elapsed == near(50.0 + GRACE_SECONDS)


def test_all_down_without_a_finish_is_halted_at_once(fake: FakeSupervisor) -> None:
    fake.events = {1.0: fake.set_running(False, 1, 2, 3, 4)}
    assert follow(fake) == "halted"
    assert fake.elapsed == near(1.0)


def test_a_halted_peer_that_is_still_running_counts_as_down(fake: FakeSupervisor) -> None:
    fake.events = {1.0: fake.finish(3, phase="halted"), 60.0: fake.finish(1, 2, 4)}
    assert follow(fake) == "finished", "one halted peer does not stop the others"
    assert fake.elapsed == near(60.0)


def test_a_swarm_that_halts_is_halted_at_once(fake: FakeSupervisor) -> None:
    fake.events = {1.0: fake.finish(1, 2, 3, 4, phase="halted")}
    assert follow(fake) == "halted"
    assert fake.elapsed == near(1.0)


def test_a_peer_that_misses_the_halt_is_not_awaited(fake: FakeSupervisor) -> None:
    """Two attackers and one honest peer are down, so the last peer cannot finish."""
    fake.events = {1.0: fake.set_running(False, 1, 2, 3)}
    assert follow(fake, honest=fake.local.names[2:]) == "halted"
    assert fake.elapsed == near(1.0 + GRACE_SECONDS)


def test_only_honest_peers_are_awaited(fake: FakeSupervisor) -> None:
    fake.events = {2.0: fake.finish(1, 2, 3)}
    assert follow(fake, honest=fake.local.names[:3]) == "finished"
    assert fake.elapsed == near(2.0)


def test_an_attacker_that_finishes_does_not_end_the_wait(fake: FakeSupervisor) -> None:
    fake.events = {2.0: fake.finish(4)}
    assert follow(fake, seconds=30.0, honest=fake.local.names[:3]) == "timed out"
