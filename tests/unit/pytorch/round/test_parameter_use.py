"""Rarely used parameters learn, and state that follows the weights ends as in plain PyTorch."""

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils import parametrizations
from torch.utils.data import TensorDataset

from thread_swarm import train_members
from torchbft.pytorch.reporting.discarded import _has_moved

CODECS = ("float32", "int8", "compact", "mask", "sparseloco")


def copies(model):
    return [copy.deepcopy(model) for _ in range(4)]


def step(optimizer, loss):
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def accuracy(logits, points):
    return (logits.argmax(1) == points.tensors[1]).float().mean()


def test_one_member_with_the_default_settings_trains_as_plain_pytorch_does(points, model):
    plain = copy.deepcopy(model)

    def member(_, model, join):
        optimizers = [torch.optim.AdamW(each.parameters(), 0.01) for each in (model, plain)]
        for x, y in join(model, optimizers[0]).batches(points):
            for each, optimizer in zip((model, plain), optimizers, strict=True):
                step(optimizer, functional.cross_entropy(each(x), y))

    train_members(member, [model])
    torch.testing.assert_close(model.state_dict(), plain.state_dict())


def train_own_heads(points, prepare=lambda index, heads: heads, **tables):
    """Each member uses one head of five. ``prepare`` returns what its optimizer gets."""
    torch.manual_seed(0)
    start = nn.ModuleList(nn.Linear(6, 3) for _ in range(5))

    def member(index, heads, join):
        optimizer = torch.optim.AdamW(prepare(index, heads).parameters(), 0.1)
        for x, y in join(heads, optimizer).batches(points):
            step(optimizer, functional.cross_entropy(heads[index](x), y))

    train_members(member, models := copies(start), **tables)
    pairs = zip(start, models[0], strict=True)
    return models[0], [not torch.equal(old.weight, new.weight) for old, new in pairs]


@pytest.mark.parametrize("codec", CODECS)
def test_a_head_that_one_member_uses_learns_and_an_unused_one_stays(points, codec, caplog):
    heads, moved = train_own_heads(points, aggregation={"codec": codec})
    assert moved == [True] * 4 + [False]
    assert all(accuracy(head(points.tensors[0]), points) > 0.85 for head in heads[:4])
    assert [m.startswith("another member moved") for m in caplog.messages] == [True] * 4


def test_a_change_in_the_last_bit_is_not_reported_as_another_members_training():
    bias = torch.tensor([0.4, -0.01])
    assert not _has_moved(bias, bias.nextafter(torch.ones(2)))
    assert _has_moved(bias, bias + 1e-6)
    assert _has_moved(torch.zeros(2), torch.tensor([0, 1e-12]))


def freeze_others(index, heads):
    heads.requires_grad_(False)[index].requires_grad_(True)
    return heads


@pytest.mark.parametrize("prepare", [freeze_others, lambda index, heads: heads[index]])
def test_a_head_that_the_others_do_not_train_stays_and_its_member_is_told(points, prepare, caplog):
    assert not any(train_own_heads(points, prepare)[1])
    assert sum("local under [training]" in message for message in caplog.messages) == 4


@pytest.mark.covering
@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("kind", ["sparse", "decayed"])
def test_embedding_rows_that_one_member_uses_learn_with_a_median(codec, kind):
    table = nn.Embedding.from_pretrained(torch.full((400, 4), 0.01), False, sparse=kind == "sparse")

    def member(index, table, join):
        rows = torch.tensor([0, 100 + index]).repeat(8)
        if kind == "sparse":
            optimizer = torch.optim.SGD(table.parameters(), 1.0)
        else:
            optimizer = torch.optim.AdamW(table.parameters(), 0.1)
        for x, y in join(table, optimizer).batches(TensorDataset(rows, rows % 4)):
            step(optimizer, functional.cross_entropy(table(x), y))

    rule = {} if codec == "sparseloco" else {"rule": "median"}
    train_members(member, models := copies(table), rounds=12, aggregation={"codec": codec, **rule})
    weight = models[0].weight.detach()
    assert functional.cross_entropy(weight[100:104], torch.arange(4)) < 0.5, "it starts at 1.39"
    assert ((weight[200:] > 0.008) & (weight[200:] <= table.weight[200:])).all()


def test_a_rare_reward_moves_the_model_by_its_share_despite_optimizer_momentum(points, caplog):
    """In each round one member has a gradient. The others' Adam still moves their weights."""
    moves = []

    def member(index, model, join):
        optimizer = torch.optim.Adam(model.parameters(), 0.01, betas=(0.5, 0.999))
        swarm = join(model, optimizer)
        if not index:
            swarm.on_round(lambda _: moves.append(model.bias[0].item()))
        for _ in swarm.batches(points):
            step(optimizer, -model.bias.sum() * (swarm.round % 4 == index))

    model = nn.Linear(1, 2)
    nn.init.zeros_(model.bias)
    train_members(member, copies(model), rounds=8, outer={"learning_rate": 1.0, "momentum": 0.0})
    steps = torch.tensor(moves).diff()
    assert moves[0] == 0, "nothing bounds the first signal"
    assert sum("fewer than 2 members have had a gradient" in m for m in caplog.messages) == 1
    assert (steps > 0.8 * 5 * 0.01 / 4).all()


class Averaged(nn.Module):
    """A model with a moving average of its weights and a step counter, both as parameters."""

    def __init__(self, requires_grad):
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(6, 64), nn.ReLU(), nn.Linear(64, 3))
        self.average = copy.deepcopy(self.net).requires_grad_(requires_grad)
        self.count = nn.Parameter(torch.zeros(()), requires_grad)

    def train_step(self, optimizer, x, y):
        step(optimizer, functional.cross_entropy(self.net(x), y))
        with torch.no_grad():
            self.count += 1
            for mean, weight in zip(self.average.parameters(), self.net.parameters(), strict=True):
                mean.lerp_(weight, 0.2)


def train_averaged(points, requires_grad=False, **tables):
    def member(_, model, join):
        optimizer = torch.optim.SGD(model.parameters(), 0.05)
        for x, y in join(model, optimizer).batches(points):
            model.train_step(optimizer, x, y)

    train_members(member, models := copies(Averaged(requires_grad)), rounds=6, **tables)
    return models[0]


@pytest.mark.covering
@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("requires_grad", [False, True])
def test_a_moving_average_and_a_counter_take_no_outer_step(points, codec, requires_grad):
    model = train_averaged(points, requires_grad, aggregation={"codec": codec})
    assert model.count.item() == pytest.approx(30, abs=0.01 if codec == "sparseloco" else 0)
    travelled = (model.net[0].weight - Averaged(False).net[0].weight).norm()
    assert (model.net[0].weight - model.average[0].weight).norm() < 0.5 * travelled


def test_in_a_version_2_run_a_counter_still_overshoots(points):
    assert train_averaged(points, version=2).count > 35


@pytest.mark.covering
@pytest.mark.parametrize("normalize", [parametrizations.spectral_norm, nn.utils.spectral_norm])
@pytest.mark.parametrize("kind", [nn.Conv1d, nn.ConvTranspose1d])
def test_spectral_norm_normalizes_the_agreed_weights(points, normalize, kind):
    def build():
        torch.manual_seed(0)
        layer = normalize(kind(6, 6, 3, padding=1))
        return nn.Sequential(nn.Unflatten(1, (6, 1)), layer, nn.Flatten())

    def member(_, model, join):
        optimizer = torch.optim.Adam(model.parameters(), 0.05)
        for x, y in join(model, optimizer).batches(points):
            step(optimizer, functional.cross_entropy(model(x), y))

    train_members(member, models := [build() for _ in range(4)])
    models[0].eval()(points.tensors[0])
    matrix = models[0][1].weight.movedim(int(kind is nn.ConvTranspose1d), 0).flatten(1)
    assert torch.linalg.matrix_norm(matrix, 2).item() == pytest.approx(1, abs=0.01)


@pytest.mark.parametrize(("codec", "is_trained"), [("mask", True), ("mask:parts=6", False)])
def test_a_short_run_trains_every_weight_or_warns(points, codec, is_trained, caplog):
    def member(_, model, join):
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        for x, y in join(model, optimizer).batches(points):
            step(optimizer, functional.cross_entropy(model(x), y))

    start = nn.Linear(6, 100)
    train_members(member, models := copies(start), rounds=3, aggregation={"codec": codec})
    assert ((models[0].weight != start.weight).float().mean() > 0.8) == is_trained
    assert any("never trained" in message for message in caplog.messages) != is_trained
