"""A job of several ranks, on the CPU with gloo, is the same member as one process."""

import copy
import dataclasses
import os
import sys
import tempfile
import time
from datetime import timedelta
from functools import partial

import pytest
import torch
import torch.distributed as dist
from msgspec.structs import replace
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor, Shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset

import small_runs
import torchbft
from checks import raises
from paced_link import ScriptedNode
from rank_processes import run_ranks
from thinning import further
from torchbft.primitives import filemap
from torchbft.primitives.errors import ConfigError, HaltError, MisuseError
from torchbft.primitives.runspec import Task
from torchbft.pytorch.joining.start_state import describe_architecture, initial_state
from torchbft.pytorch.round import saved_state
from torchbft.pytorch.session import Swarm
from torchbft.pytorch.sharding import box, ranks, whole
from torchbft.pytorch.sharding.job_checks import data_share
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.tensors import state as state_module
from torchbft.tensors.layout import named_tensors
from torchbft.tensors.state import AgreedState

RANKS = {"plain": 1, "ddp": 2, "fsdp": 2, "fsdp3": 3, "columns": 2, "tp": 2, "hsdp": 4, "2d": 4}
WORDS, ROUNDS, STEPS = 41, 4, 2
TOKENS = torch.randint(WORDS, (96, 5), generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(TOKENS, TOKENS.roll(1, 1))


class Net(nn.Module):
    """Has uneven and empty shards, a tie, buffers and a frozen tensor."""

    def __init__(self, norm=nn.BatchNorm1d):
        super().__init__()
        self.embedding = nn.Embedding(WORDS, 38)
        self.block = nn.Sequential(nn.Linear(38, 134), nn.Tanh(), nn.Linear(134, 38))
        self.norm, self.gate = norm(38), nn.Linear(38, 1)
        self.head = nn.Linear(38, WORDS, bias=False)
        self.head.weight = self.embedding.weight
        self.block[2].bias.requires_grad_(False)

    def forward(self, tokens):
        hidden = self.norm(self.block(self.embedding(tokens)).flatten(0, 1))
        return self.head(hidden * self.gate(hidden).sigmoid())


def build(seed=0, **options):
    torch.manual_seed(seed)
    return Net(**options)


def distribute(model, kind, **options):
    if kind in ("plain", "ddp"):
        return model if kind == "plain" else DistributedDataParallel(model)
    shape, names = ((2, 2), ("dp", "tp")) if RANKS[kind] == 4 else ((RANKS[kind],), ("tp",))
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=names)
    if kind in ("tp", "2d"):
        parallelize_module(
            model.block, mesh["tp"], {"0": ColwiseParallel(), "2": RowwiseParallel()}
        )
        if kind == "tp":
            return model
        mesh = mesh["dp"]
    if kind == "columns":
        options["shard_placement_fn"] = lambda parameter: (
            Shard(parameter.ndim - 1) if (parameter.ndim > 1) else None
        )
    fully_shard(model.block, mesh=mesh, **options)
    return fully_shard(model, mesh=mesh, **options)


def like(tensor, values):
    if isinstance(tensor, DTensor):
        start = box.Box.of(tensor)
        local = values[start.index].clone().view(tensor.to_local().shape)
        layout = tensor.device_mesh, tensor.placements
        return DTensor.from_local(local, *layout, shape=tensor.shape, stride=tensor.stride())
    return values


def scripted_step(model, optimizer, number):
    """Take a step whose arithmetic is exact, and so does not depend on the sharding."""
    rng = torch.Generator().manual_seed(number)
    for name, tensor in sorted(named_tensors(model).items()):
        values = torch.randn(tensor.shape, generator=rng).to(tensor.dtype)
        if name == "embedding.weight":
            values[number % 3 : 30] = 0  # idle rows, in more than one shard
        if not isinstance(tensor, nn.Parameter):
            tensor.copy_(values.abs() if tensor.is_floating_point() else number)
        elif name == "gate.bias":  # a follower, which only rank 0 holds
            tensor.detach().add_(like(tensor, values))
        elif tensor.requires_grad and name != "head.weight":
            tensor.grad = like(tensor, values)
    optimizer.step()


def weights(model):
    tensors = named_tensors(model).items()
    return {n: (x.full_tensor() if isinstance(x, DTensor) else x).detach() for n, x in tensors}


run_of = partial(small_runs.run_of, codec="mask", rounds=ROUNDS, inner_steps=STEPS, batch_size=12)


def join(run, model, optimizer, node, **options):
    group = dist.group.WORLD if dist.is_initialized() else None
    link = node if group is None or not group.rank() else None
    private = run.data.mode == "private"
    return torchbft.join(
        run, model, optimizer, process_group=group, link=link, private=private, **options
    )


def scripted(run, kind, node, *, folder=None, until=ROUNDS, dtype=torch.float32):
    """Return the payloads of a member, and check that it ends with the agreed weights."""
    wrapped = distribute(build().to(dtype), kind)
    model = getattr(wrapped, "module", wrapped)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.125, momentum=0.5, weight_decay=0.25)
    job = ranks.Ranks(dist.group.WORLD if kind != "plain" else None)
    options = {"ranks": job, "share": data_share(wrapped, job)}
    options |= {"residual_folder": folder if job.is_first else None}
    private = run.data.mode == "private"
    with Swarm(run, lambda _: node, wrapped, [optimizer], private=private, **options) as swarm:
        while swarm.begin() and swarm.round < until:
            scripted_step(model, optimizer, 10 * swarm.ledger_round + swarm.batch_index)
            swarm.step()
    found = weights(model)
    if job.is_first:
        for name, values in swarm.state.state_dict().items():
            assert torch.equal(found[name], values), name
    return dict(node.swarm.payloads), swarm.state.root(), job.is_first and swarm.state.encode()


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(box, "CPU_BLOCK_VALUES", 1024)
    monkeypatch.setattr(whole, "MESSAGE_VALUES", 3000)


CASES = {
    "mask": (run_of(), {}),
    "two bits, void round": (run_of(codec="mask:bits=2,dense=0"), {"void": {1}}),
    "float32": (run_of(codec="float32"), {}),
    "int8": (run_of(codec="int8"), {}),
    "compact": (run_of(codec="compact"), {}),
    "sparseloco, private": (run_of(codec="sparseloco:chunk=64,k=4", private=True), {"void": {1}}),
    "float32, private": (run_of(codec="float32", private=True), {"void": {1, 2}}),
    "momentum": (run_of(contribution="momentum", inner_steps=1), {}),
}
KINDS = {
    **{"fsdp": slice(None), "ddp": slice(4, 6), "columns": slice(3, 5), "tp": slice(1, 3)},
    **{"fsdp3": slice(1, 2), "hsdp": slice(1, 2), "2d": slice(1, 3)},
}
"""The cases of each kind of job. Many ranks are slow on few cores."""
MARKS = {"fsdp": [pytest.mark.slow], "hsdp": [pytest.mark.release], "2d": [pytest.mark.slow]}


@pytest.mark.parametrize("kind", [pytest.param(kind, marks=MARKS.get(kind, [])) for kind in KINDS])
def test_a_job_sends_the_bytes_of_one_process(kind, tmp_path):
    cases = dict([*CASES.items()][KINDS[kind]])

    def results(kind):
        found = {}
        for name, (run, options) in cases.items():
            (folder := tmp_path / kind / name).mkdir(parents=True, exist_ok=True)
            found[name] = scripted(run, kind, SoloNode(run, **options), folder=folder)[:2]
        half = scripted(run_of(), kind, SoloNode(CASES["mask"][0]), dtype=torch.bfloat16)
        return found | {"bfloat16": half[:2]}

    expected, (first, *others) = results("plain"), run_ranks(RANKS[kind], lambda _: results(kind))
    assert len({root for _, root in expected.values()}) == len(expected)
    for name, (payloads, root) in expected.items():
        assert len(payloads) >= ROUNDS
        assert first[name] == (payloads, root), name
        assert {each[name][1] for each in others} == {root}


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["mask", "compact", "mask:parts=1,bits=2,keep=0,decay=0"])
def test_a_job_overlaps_as_one_process_does(codec):
    """With the last two codecs, the member keeps a share of what rounding has changed."""
    run = run_of(codec=codec, overlap=True)

    def root(kind):
        return scripted(run, kind, ScriptedNode(run))[1]

    assert run_ranks(2, lambda _: root("fsdp")) == [root("plain")] * 2
    assert root("plain") != scripted(run_of(codec=codec), "plain", SoloNode(run_of(codec=codec)))[1]


class ShardedAverage:
    """Like diffusers' ``EMAModel``, it clones the parameters, and so their sharding."""

    def __init__(self, model):
        self.shadows = [parameter.detach().clone() for parameter in model.parameters()]

    def step(self, parameters):
        for shadow, parameter in zip(self.shadows, parameters, strict=True):
            shadow.lerp_(parameter.detach(), 0.25)


@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
def test_every_rank_holds_the_agreed_average(kind):
    def averaged(kind):
        model, run = distribute(build(), kind), run_of()
        optimizer, average = torch.optim.SGD(model.parameters(), lr=0.125), ShardedAverage(model)
        with join(run, model, optimizer, SoloNode(run), keep={"average": average}) as swarm:
            while swarm.begin():
                number = 10 * swarm.ledger_round + swarm.batch_index
                scripted_step(getattr(model, "module", model), optimizer, number)
                average.step(model.parameters())
                swarm.step()
        whole = (x.full_tensor() if isinstance(x, DTensor) else x for x in average.shadows)
        return swarm.state.root(), swarm.state.average_updates, [x.tolist() for x in whole]

    expected = averaged("plain")
    assert expected[1] == {"average": ROUNDS * STEPS}
    assert run_ranks(2, lambda _: averaged(kind)) == [expected] * 2


def on_another_host(monkeypatch, rank):
    """Make a forked rank unable to reach the files of rank 0."""
    if dist.get_rank() == rank:
        monkeypatch.setattr(saved_state, "is_reachable", lambda _: False)
        monkeypatch.setattr(filemap.MappedFile, "map", lambda _: None)


class MappingNode(SoloNode):
    """Passes each state as a mapped file, as a node in another process does."""

    def start(self, initial):
        self._latest = None, None
        return self._mapped(super().start(initial))

    def next_round(self):
        return dataclasses.replace(reply := super().next_round(), state=self._mapped(reply.state))

    def outcome(self, round):
        return dataclasses.replace(reply := super().outcome(round), state=self._mapped(reply.state))

    def _mapped(self, state):
        if self._latest[0] is not state:
            with tempfile.TemporaryFile(buffering=0) as file:
                file.write(state.encode())
                data, values = filemap.map_file(file.fileno()), state.initial_values
            self._latest = state, AgreedState.decode(data, initial_values=values, trusted=True)
        return self._latest[1]


class OverlappingNode(MappingNode, ScriptedNode):
    pass


@pytest.mark.skipif(sys.platform != "linux", reason="ranks find each other's files in /proc")
@pytest.mark.parametrize("remote", [None, 1])
def test_only_payload_bytes_reach_rank_0_with_compact_and_overlap(remote, monkeypatch):
    monkeypatch.setattr(state_module, "MIN_MAPPED_BYTES", 0)
    run, send, sizes = run_of(codec="compact", overlap=True), ranks.Ranks.send, []

    def session(_):
        on_another_host(monkeypatch, remote)
        begin = Swarm.begin

        def watched_begin(swarm):  # joining compares and sends the initial weights
            ranks.Ranks.send = lambda *x: (sizes.append(x[1].nbytes), send(*x))[1]
            return begin(swarm)

        Swarm.begin = watched_begin
        root = scripted(run, "fsdp", OverlappingNode(run, delay=STEPS))[1]
        return root, sum(sizes)

    roots, sent = zip(*run_ranks(2, session), strict=True)
    assert set(roots) == {scripted(run, "plain", ScriptedNode(run, delay=STEPS))[1]}
    shard_bytes = sum(each.nbytes for each in build().parameters()) / 2
    assert (sum(sent) / ROUNDS < 0.75 * shard_bytes) == (remote is None)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="ranks find each other's files in /proc")
@pytest.mark.parametrize("remote", [None, 1])
@pytest.mark.parametrize("kind", ["columns", "ddp"])
def test_only_a_rank_on_another_host_moves_tensors_through_rank_0(
    kind, remote, tmp_path, monkeypatch
):
    monkeypatch.setattr(state_module, "MIN_MAPPED_BYTES", 0)
    run, send, broadcast = run_of(private=True), ranks.Ranks.send, ranks.Ranks.broadcast_bytes
    sizes = []

    def session(_):
        on_another_host(monkeypatch, remote)
        begin = Swarm.begin

        def watched_begin(swarm):  # joining compares and sends the initial weights
            ranks.Ranks.send = lambda *x: (sizes.append(x[1].nbytes), send(*x))[1]
            ranks.Ranks.broadcast_bytes = lambda *x: (sizes.append(len(x[1])), broadcast(*x))[1]
            return begin(swarm)

        Swarm.begin = watched_begin
        found = scripted(run, kind, MappingNode(run, void={1}), folder=tmp_path, until=3)
        return found[1], max(sizes)

    roots, largest = zip(*run_ranks(2, session), strict=True)
    (folder := tmp_path / "plain").mkdir()
    expected = scripted(run, "plain", SoloNode(run, void={1}), folder=folder, until=3)[1]
    assert {*roots} == {expected}
    assert (max(largest) > 4000) == (remote is not None)
    by_rank = [path.parent.name for path in tmp_path.glob("*.safetensors/rank-1.safetensors")]
    assert len(by_rank) == 3 * (kind == "columns" and remote is None)


def test_one_process_saves_after_a_job_was_killed_while_saving(tmp_path):
    for name in ("optimizer-0", "optimizer-1"):
        (tmp_path / f"{name}.safetensors.tmp").mkdir()
    run = run_of()
    scripted(run, "plain", SoloNode(run), folder=tmp_path, until=2)
    assert [path.is_file() for path in tmp_path.glob("optimizer-*")] == [True, True]


@pytest.mark.slow
def test_a_damaged_file_of_one_rank_is_dropped_by_all(tmp_path):
    run = run_of()

    def session(until, state):
        return lambda _: scripted(
            run, "fsdp", SoloNode(run, resume=state), folder=tmp_path, until=until
        )

    data = run_ranks(2, session(2, None))[0][2]
    state = AgreedState.decode(data, initial_values=initial_state(build(), run).initial_values)
    for path in tmp_path.glob("*.safetensors/rank-1.safetensors"):
        path.write_bytes(path.read_bytes()[:-3] + b"bad")
    without_files = scripted(run, "plain", SoloNode(run, resume=state), until=3)[1]
    assert [root for _, root, _ in run_ranks(2, session(3, state))] == [without_files] * 2


@pytest.mark.slow
@pytest.mark.parametrize("remote", [None, further(1)])
def test_a_member_restarts_with_other_world_sizes(tmp_path, monkeypatch, remote):
    """With ``remote``, the second job cannot read the files that the first one's ranks wrote."""
    run = run_of(private=True, local=["block.0.bias"])
    expected, state = scripted(run, "plain", SoloNode(run))[1], None
    for until, kind in enumerate(("fsdp3", "2d", "plain", "ddp"), 1):

        def session(_, until=until, kind=kind, state=state):
            if until == 2:
                on_another_host(monkeypatch, remote)
            return scripted(run, kind, SoloNode(run, resume=state), folder=tmp_path, until=until)

        _, root, data = session(0) if kind == "plain" else run_ranks(RANKS[kind], session)[0]
        start = initial_state(build(), run).initial_values
        state, before = AgreedState.decode(data, initial_values=start), state
    assert root == expected
    assert scripted(run, "plain", SoloNode(run, resume=before))[1] != expected


def trained(kind, *, make=torch.optim.AdamW, prepare=lambda model: None, folder=None, **options):
    """Train with real forward and backward passes, and evaluate between rounds."""
    run, model = run_of(codec="float32", rounds=3), build(norm=nn.LayerNorm)
    prepare(model)
    wrapped = distribute(model, kind, **options)
    optimizer = make([p for p in model.parameters() if p.requires_grad], lr=0.01)
    swarm = join(run, wrapped, optimizer, SoloNode(run, void={1}))

    def loss_of(x, y):
        return nn.functional.cross_entropy(wrapped(x).float(), y.flatten())

    losses, samples = [], []
    swarm.on_round(torch.no_grad()(lambda _: losses.append(float(loss_of(*DATA.tensors)))))
    for x, y in swarm.batches(DATA):
        optimizer.zero_grad()
        loss_of(x, y).backward()
        optimizer.step()
        samples.append(x.tolist())
    return losses, samples[0], [*swarm.state.layout.specs]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "shares"),
    [
        pytest.param("hsdp", 4, marks=pytest.mark.slow),
        further("2d", 2),
        ("tp", 1),
    ],
)
def test_ranks_divide_batches_and_train_as_one_process(kind, shares):
    losses, batch, _ = trained("plain")
    results = run_ranks(RANKS[kind], lambda _: trained(kind))
    assert losses[-1] < losses[0]
    for rank, (found, samples, _) in enumerate(results):
        assert found == pytest.approx(losses, rel=2e-3)
        assert samples == batch[rank // (RANKS[kind] // shares) :: shares]


@pytest.mark.slow
def test_wrappers_and_mixed_precision_keep_the_layout():
    def wrap(model):
        model.block = checkpoint_wrapper(model.block)
        model.norm = torch.compile(model.norm, backend="eager")

    policy = MixedPrecisionPolicy(torch.bfloat16, torch.float32)
    losses, _, names = trained("plain")
    for found, _, own in run_ranks(2, lambda _: trained("fsdp", prepare=wrap, mp_policy=policy)):
        assert own == names
        assert found == pytest.approx(losses, rel=0.05)


def test_a_stored_run_of_version_2_keeps_the_names_of_checkpointed_modules():
    model = nn.Sequential(checkpoint_wrapper(nn.Linear(2, 2, bias=False)))
    old, new = (AgreedState.initial(model, version=version) for version in (2, 3))
    assert [*old.layout.specs] == ["0._checkpoint_wrapped_module.weight"]
    assert [*new.layout.specs] == ["0.weight"]
    for state in (old, new):
        state.load_into(model)


class Lookahead(torch.optim.SGD):
    """Keeps its own copy of the weights, which would undo the loading of an agreed model."""

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            slow = self.state[parameter].setdefault("slow", parameter.detach().clone())
            parameter.copy_(slow.sub_(parameter.grad, alpha=10 * self.defaults["lr"]))


@pytest.mark.slow
@pytest.mark.parametrize("make", [Lookahead, torch.optim.Adagrad])
def test_other_optimizers_work_on_shards(make):
    for found, _, _ in run_ranks(2, lambda _: trained("fsdp", make=make)):
        assert found == pytest.approx(trained("plain", make=make)[0], rel=2e-3)


def test_the_first_forward_pass_of_a_step_loop_sees_the_agreed_weights():
    run, start = run_of(), initial_state(build(seed=7), run_of())

    def output(_):
        model = distribute(build(), "fsdp")
        with join(run, model, torch.optim.SGD(model.parameters()), SoloNode(run, resume=start)):
            with torch.no_grad():
                model(TOKENS)  # leaves the root's parameters gathered
            return model(TOKENS).detach()

    for found in run_ranks(2, output):
        torch.testing.assert_close(found, build(seed=7)(TOKENS).detach())


@pytest.mark.parametrize("kind", ["plain", "fsdp3", pytest.param("2d", marks=pytest.mark.slow)])
def test_a_model_on_the_meta_device_receives_the_pinned_weights(kind):
    start = initial_state(build(), run_of())
    pin = {"weights": "net", "architecture": describe_architecture(start.layout)}
    run = replace(run_of(), task=Task(start_root=start.root().hex(), **pin))

    def received(_):
        with torch.device("meta"):
            model = build()
        model = distribute(model, kind)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with raises(MisuseError, "uninitialized-tensor"):
            join(run_of(), model, optimizer, SoloNode(run))
        swarm = join(run, model, optimizer, SoloNode(run, resume=start))
        first = copy.deepcopy(weights(model))
        for x, y in swarm.batches(DATA):
            nn.functional.cross_entropy(model(x), y.flatten()).backward()
            optimizer.step()
        assert not torch.equal(weights(model)["head.weight"], first["head.weight"])
        return first

    for found in [received(0)] if kind == "plain" else run_ranks(RANKS[kind], received):
        torch.testing.assert_close(found, dict(build().state_dict()), atol=0, rtol=0)


@pytest.mark.slow
def test_saved_weights_do_not_depend_on_the_sharding(tmp_path):
    torchbft.save_weights(build(), tmp_path / "plain")
    run_ranks(
        4,
        lambda _: torchbft.save_weights(
            distribute(build(), "2d"), tmp_path / "2d", dist.group.WORLD
        ),
    )
    assert (tmp_path / "2d").read_bytes() == (tmp_path / "plain").read_bytes()


def test_only_rank_0_holds_the_whole_state():
    def read(rank):
        model, run = distribute(build(), "fsdp"), run_of()
        with join(run, model, torch.optim.SGD(model.parameters()), SoloNode(run)) as swarm:
            if not rank:
                return len(swarm.state.parameters_D)
            with raises(MisuseError, "state-on-rank-0"):
                swarm.state.state_dict()
            return sum(values.numel() for values in swarm.state.boxes.values())

    whole_count, share = run_ranks(2, read)
    assert 0.45 * whole_count < share < 0.55 * whole_count


class SlowNode(SoloNode):
    def __init__(self, run, seconds):
        super().__init__(run)
        self.seconds, self.has_left = seconds, False

    def outcome(self, round):
        deadline = time.monotonic() + self.seconds
        while time.monotonic() < deadline and not self.has_left:
            time.sleep(0.01)
        return super().outcome(round)

    def leave(self):
        self.has_left = True
        super().leave()


def test_a_wait_outlasts_every_timeout(monkeypatch):
    monkeypatch.setattr(ranks, "HEARTBEAT_SECONDS", 0.05)
    monkeypatch.setattr(ranks, "SILENCE_SECONDS", 3)
    run = run_of(rounds=1)
    roots = run_ranks(2, lambda _: scripted(run, "fsdp", SlowNode(run, 4))[1], timeout=3)
    assert roots == [scripted(run, "plain", SoloNode(run))[1]] * 2


@pytest.mark.slow
@pytest.mark.parametrize("victim", [0, 2])
def test_the_others_exit_if_a_rank_dies_while_they_wait(victim, monkeypatch):
    monkeypatch.setattr(ranks, "HEARTBEAT_SECONDS", 0.05)
    run = run_of()

    def survive(rank):
        node = SlowNode(run, 1e6)
        if rank == victim:
            heard = ranks.Ranks.receive

            def die_on_heartbeat(self, count, *rest):
                values = heard(self, count, *rest)
                return os._exit(1) if values.tolist() == [-1, 0, 0, 0] and waiting else values

            waiting = []
            node.outcome = lambda _: os._exit(1)
            monkeypatch.setattr(ranks.Ranks, "receive", die_on_heartbeat)
            monkeypatch.setattr(
                "torchbft.pytorch.links.base.NodeLink.submit", lambda *_: waiting.append(1)
            )
        with raises(HaltError, "rank-lost"):
            scripted(run, "fsdp3", node)
        return "exited"

    assert run_ranks(3, survive) == [None if rank == victim else "exited" for rank in range(3)]


def test_a_member_of_some_ranks_leaves_nothing_behind():
    def use(rank):
        group, run, threads = dist.new_group([1, 2]), run_of(rounds=1), []
        for _ in range(3 if rank else 0):
            model = build()
            link = SoloNode(run) if rank == 1 else None
            optimizer = torch.optim.SGD(model.parameters())
            torchbft.join(run, model, optimizer, process_group=group, link=link).leave()
            threads.append(len(os.listdir("/proc/self/task")) if sys.platform == "linux" else 0)
        dist.barrier(dist.new_group([0, 1, 2]))
        return len(set(threads))

    assert run_ranks(3, use) == [0, 1, 1]


def test_a_call_on_one_rank_alone_ends_with_a_hint_and_can_be_repeated(tmp_path):
    def save(rank):
        store = dist.distributed_c10d._get_process_group_store(dist.group.WORLD)
        if rank == 0:
            patience = store.timeout
            store.set_timeout(timedelta(seconds=0.2))
            with raises(HaltError, "rank-lost") as caught:
                torchbft.save_weights(build(), tmp_path / "weights", dist.group.WORLD)
            assert "every rank" in caught.value.hint
            store.set_timeout(patience)
        dist.barrier()
        torchbft.save_weights(build(), tmp_path / "weights", dist.group.WORLD)

    run_ranks(2, save)
    assert (tmp_path / "weights").exists()


def test_a_rank_may_be_late_for_longer_than_the_store_waits():
    def meet(rank):
        store = dist.distributed_c10d._get_process_group_store(dist.group.WORLD)
        dist.barrier()
        store.set_timeout(timedelta(seconds=2))
        job = ranks.Ranks(dist.group.WORLD)
        time.sleep(2.5 * rank)
        found = job.any([rank == 1])
        job.close()
        with raises(HaltError, "rank-lost"):
            job.any([True])
        return found

    assert run_ranks(2, meet) == [[True], [True]]


def stages_with_other_names(rank):
    return nn.ModuleDict({f"layer{rank}": nn.Linear(4, 4)})


def stages_of_one_shape(rank):
    torch.manual_seed(rank)
    model = nn.Linear(4, 4)
    model.bias.requires_grad_(False)
    return model


def test_ranks_without_ddp_join_if_they_have_the_same_values():
    def joined(rank):
        model, run = stages_of_one_shape(0), run_of()
        with join(run, model, torch.optim.SGD([model.weight]), SoloNode(run)):
            torch.testing.assert_close(weights(model), weights(stages_of_one_shape(0)))

    run_ranks(2, joined)


def sharded_stages(rank):
    mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("pp", "dp"))
    return fully_shard(nn.Linear(4, 4), mesh=mesh["dp"])


def nan_on_one_rank(rank):
    model = fully_shard(nn.Linear(4, 4), mesh=init_device_mesh("cpu", (2,)))
    model.weight.detach().to_local().mul_(torch.nan if rank else 1)
    return model


def test_what_cannot_work_is_rejected_on_every_rank():
    codes = {
        stages_with_other_names: "ranks-differ",
        stages_of_one_shape: "ranks-differ",
        sharded_stages: "ranks-differ",
        nan_on_one_rank: "non-finite-tensor",
    }

    def attempts(rank):
        run = run_of()
        for make, code in codes.items():
            model = make(rank)
            with raises(ConfigError, code) as caught:
                join(run, model, torch.optim.SGD(model.parameters()), SoloNode(run))
            assert caught.value.hint
        model = distribute(build(), "fsdp")
        optimizer = torch.optim.SGD(model.parameters())
        with raises(ConfigError, "sharded-tensor"):
            torchbft.join(run, model, optimizer, link=SoloNode(run))
        with raises(ConfigError, "run-file-required"):  # which only rank 0 finds out
            join(run, model, optimizer, None)
        with raises(ConfigError, "needs-version-2"):
            join(
                replace(local_run(data={"samples": 96}), version=1), model, optimizer, SoloNode(run)
            )
        return True

    assert run_ranks(2, attempts) == [True, True]
