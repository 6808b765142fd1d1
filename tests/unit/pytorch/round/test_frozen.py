"""Frozen tensors are not sent or checkpointed, and do not move."""

import copy
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn

import torchbft
from checks import raises
from plain_member import take_step
from torchbft.primitives.errors import DecodeError, MisuseError
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.round.model_sync import ModelSync, Origin
from torchbft.pytorch.solo import LocalSwarm, local_run
from torchbft.tensors.state import AgreedState

TRAINING = {"rounds": 4, "inner_steps": 3, "batch_size": 8}


def build(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(6, 200), nn.BatchNorm1d(200), nn.ReLU(), nn.Linear(200, 3))


def freeze(model, frozen=True):
    model[:2].requires_grad_(not frozen).train(not frozen)
    return model


def train_together(
    points, models, before_step=lambda index, round, model, optimizer: None, **tables
):
    """Train one member per model. Returns the hub, and member 0's state after each round."""
    run = local_run(len(models), **{"training": TRAINING, **tables})
    hub, states = LocalSwarm(run, samples=len(points)), []

    def member(index):
        model = models[index]
        groups = [{"params": model[:2].parameters()}, {"params": model[3].parameters()}]
        optimizer = torch.optim.SGD(groups, lr=0.1)
        swarm = torchbft.join(run, model, optimizer, link=hub.link(hub.peers[index]))
        swarm.on_round(lambda _: states.append(swarm.state) if index == 0 else None)
        for batch in swarm.batches(points):
            before_step(index, swarm.round, model, optimizer)
            take_step(model, optimizer, batch)

    with ThreadPoolExecutor(len(models)) as pool:
        list(pool.map(member, range(len(models))))
    return hub, states


def same(one, other):
    return all(
        torch.equal(a, b)
        for a, b in zip(one.state_dict().values(), other.state_dict().values(), strict=True)
    )


@pytest.mark.parametrize("contribution", ["pseudo_gradient", "gradient", "momentum"])
def test_only_trainable_tensors_are_sent_and_checkpointed(points, contribution):
    training = {**TRAINING, "inner_steps": 1, "contribution": contribution}
    models = [freeze(build()) for _ in range(4)]
    hub, states = train_together(points, models, training=training)
    trainable = 4 * 603
    assert all(trainable < len(payload) < 1.05 * trainable for payload in hub.payloads.values())
    assert list(states[-1].state_dict(frozen=False)) == ["3.bias", "3.weight"]
    assert len(states[-1].encode()) < 2 * trainable + 2000
    assert same(models[0][:2], build()[:2])
    assert not same(models[0][3], build()[3])


def test_a_version_1_run_sends_every_tensor(points):
    hub, _ = train_together(points, [freeze(build())], version=1)
    assert min(map(len, hub.payloads.values())) > 4 * sum(p.numel() for p in build().parameters())


@pytest.mark.parametrize(("forgetful", "moves"), [(1, False), (2, True)])
@pytest.mark.parametrize("rule", ["norm_scaling+min_covariance", "centred_clipping"])
def test_a_frozen_tensor_moves_only_if_more_than_f_members_train_it(
    points, caplog, rule, forgetful, moves
):
    models = [freeze(build(), index >= forgetful) for index in range(4)]
    train_together(points, models, aggregation={"rule": rule})
    assert all(same(model, models[0]) for model in models)
    assert same(models[0][:2], build()[:2]) != moves
    assert ("too few others" in caplog.text) != moves


def test_members_that_froze_different_tensors_start_from_one_root():
    run = local_run()
    roots = {initial_state(freeze(build(), frozen), run).root() for frozen in (True, False)}
    assert len(roots) == 1
    other = freeze(build())
    other[0].weight[0, 0] += 1e-6
    assert initial_state(other, run).root() not in roots


@pytest.mark.covering
@pytest.mark.parametrize("codec", ["float32", "int8", "compact"])
@pytest.mark.parametrize("how", ["requires_grad", "learning rate"])
def test_a_tensor_frozen_midway_stays_until_it_is_unfrozen(points, codec, how):
    def schedule(index, round, model, optimizer):
        frozen = round in (1, 2) and index != 3  # the last member forgets
        if how == "requires_grad":
            freeze(model, frozen)
        else:
            optimizer.param_groups[0]["lr"] = 0.0 if frozen else 0.1

    hub, states = train_together(
        points, [build() for _ in range(4)], schedule, aggregation={"codec": codec}
    )
    weights = [state.value("0.weight") for state in states]
    assert [torch.equal(weight, weights[0]) for weight in weights] == [True, True, True, False]
    assert len(hub.payloads[1, "peer-00"]) < len(hub.payloads[0, "peer-00"])


def test_unfreezing_gives_the_model_of_a_version_1_run(points):
    def schedule(index, round, model, optimizer):
        model[0].requires_grad_(round >= 2)

    models = {version: [build().requires_grad_(False) for _ in range(4)] for version in (1, 2)}
    for version, members in models.items():
        for model in members:
            model[3].requires_grad_()
        train_together(
            points, members, schedule, version=version, aggregation={"rule": "trimmed_mean"}
        )
    assert same(models[2][0], models[1][0])
    assert not same(models[2][0][0], build()[0])


def test_a_tensor_changed_without_gradients_is_agreed(points):
    def decay(index, round, model, optimizer):
        model[0].weight.data.mul_(0.9 + index / 100)

    models = [freeze(build()) for _ in range(4)]
    train_together(points, models, decay)
    assert all(same(model, models[0]) for model in models)
    assert models[0][0].weight.norm() < 0.9 * build()[0].weight.norm()


def test_frozen_integer_and_half_precision_tensors_are_stored_once_in_their_own_dtype():
    model = nn.Linear(2, 2)
    model.codes = nn.Parameter(torch.arange(9999).to(torch.uint8), requires_grad=False)
    model.scales = nn.Parameter(torch.randn(9999).bfloat16(), requires_grad=False)
    data = initial_state(model, local_run()).encode()
    assert len(data) < 3 * 9999 + 2000
    loaded = AgreedState.decode(data).state_dict()
    assert all(torch.equal(loaded[name], tensor) for name, tensor in model.state_dict().items())


@pytest.fixture
def checkpoint(points, tmp_path):
    """A trained model, saved as a member's directory has it."""
    model = freeze(build())
    initial_state(model, local_run()).save(tmp_path / "start.safetensors")
    (tmp_path / "checkpoints").mkdir()
    _, states = train_together(points, [model])
    states[-1].save(tmp_path / "checkpoints/round-4.safetensors")
    return model, tmp_path / "checkpoints/round-4.safetensors"


def test_a_checkpoint_restores_frozen_tensors_from_the_start_file(checkpoint):
    trained, path = checkpoint
    model = build(seed=1)
    copy.deepcopy(AgreedState.load(path)).load_into(model)
    assert same(model, trained)


def test_without_the_start_file_a_checkpoint_loads_only_onto_the_right_base(checkpoint, tmp_path):
    trained, path = checkpoint
    (tmp_path / "start.safetensors").unlink()
    right, wrong = build(), build(seed=1)
    AgreedState.load(path).load_into(right)
    assert same(right, trained)
    with raises(MisuseError, "frozen-tensor-mismatch") as caught:
        AgreedState.load(path).load_into(wrong)
    assert "0.bias" in str(caught.value)
    assert same(wrong, build(seed=1))


def test_a_start_state_with_altered_or_missing_frozen_tensors_is_rejected():
    state = initial_state(freeze(build()), local_run())
    data = state.encode()
    weight = state.value("0.weight").numpy().tobytes()
    for forged in (data.replace(weight, weight[::-1]), b"".join(state.encode_chunks(frozen=False))):
        with pytest.raises(DecodeError):
            AgreedState.decode(forged)


@pytest.mark.parametrize("write", ["one value", "all of .data", "in a round", "in a callback"])
def test_a_large_frozen_tensor_that_was_written_is_loaded_again(write):
    model = nn.Linear(300, 300)
    before = model.weight.requires_grad_(False).clone()
    origin = Origin(initial_state(copy.deepcopy(model), local_run()))
    sync = ModelSync(model)
    sync.load(origin)
    assert not sync.changed(origin)
    if write == "one value":
        model.weight[0, 1] = 5
    elif write == "all of .data":
        model.weight.data += 1
    elif write == "in a callback":
        sync.load(origin)
        model.weight.data[0, 1] = 5
    else:
        model.weight.data[0, 1] = 5
        assert sync.changed(origin) == {"weight"}
    sync.load(origin)
    assert torch.equal(model.weight, before)
