"""Tensors that a run declares as local are never sent, and survive a restart."""

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional

from checks import raises
from plain_member import take_step
from thread_swarm import train_members
from torchbft.features.credit.trainer.scorer import UpdateScorer
from torchbft.primitives.errors import ConfigError
from torchbft.pytorch.data import Feed
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.links.base import RoundOutcome, RoundStart
from torchbft.pytorch.round.local_round import LocalRound
from torchbft.pytorch.round.local_tensors import local_tensors_of, saved_local_tensors
from torchbft.pytorch.solo import local_run
from torchbft.storage.checkpoints import checkpoint_name
from torchbft.tensors.advance import LedgerFields, advance
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState

LOCAL = ["head", "*.running_*"]
RUN = local_run(training={"inner_steps": 1, "local": LOCAL}, data={"samples": 96})


class Net(nn.Module):
    def __init__(self, classes=3):
        super().__init__()
        torch.manual_seed(0)
        self.body = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU())
        self.head = nn.Linear(8, classes)

    def forward(self, x):
        return self.head(self.body(x))


@pytest.mark.parametrize("codec", ["float32", "mask"])
def test_each_member_keeps_its_own_head_and_statistics(points, codec):
    def member(index, model, join):
        optimizer = torch.optim.AdamW(model.parameters(), 0.05)
        for x, y in join(model, optimizer).batches(points):
            take_step(model, optimizer, (x + index, y + index))

    models = [Net(classes=3 + index) for index in range(4)]
    hub = train_members(member, models, training={"local": LOCAL}, aggregation={"codec": codec})
    x, y = points.tensors
    for index, model in enumerate(models):
        assert (model.eval()(x + index).argmax(1) == y + index).float().mean() > 0.85
        assert torch.equal(model.body[0].weight, models[0].body[0].weight)
    state = AgreedState.decode(hub.over(hub.peers[0]).state.encode())
    assert not [name for name in state.layout.specs if "head" in name or "running" in name]
    state.load_into(Net(classes=9))


class Trainer:
    """One process of the only member of a run."""

    def __init__(self, folder, state=None, classes=3):
        self.model = Net(classes)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 0.05)
        start = initial_state(self.model, RUN)
        self.work = LocalRound(
            self.model, [self.optimizer], (), RUN, start=start, residual_folder=folder
        )
        self.state = state or start
        self.work.feedback.restore()
        self.work.resume(self.state)

    def train(self, points):
        self.work.begin(RoundStart(self.state.round, None, self.state))
        self.optimizer.zero_grad()
        functional.cross_entropy(self.model(points.tensors[0]), points.tensors[1]).backward()
        self.optimizer.step()
        self.work.batch_done()
        return self.work.finish().payload

    def decide(self, payload):
        pipeline, number = UpdatePipeline.from_run(RUN), self.state.round + 1
        updates = [("a", pipeline.codec.read(payload, self.state.layout))]
        ledger = LedgerFields(number, number, 0, 0, bytes(32), bytes(32))
        options = {"rule": pipeline.rule, "f": 0, "outer": pipeline.outer, "ledger": ledger}
        self.state, _ = advance(self.state, updates, **options)

    def round(self, points, *, void=False):
        payload, number = self.train(points), self.state.round
        if not void:
            self.decide(payload)
        self.work.settle(RoundOutcome(number, not void, void, "", self.state))


@pytest.mark.parametrize("event", ["restart", "before decision", "after decision", "void"])
def test_an_interrupted_member_ends_as_an_uninterrupted_one(points, tmp_path, event):
    reference, trainer = Trainer(None), Trainer(tmp_path)
    for _ in range(3):
        reference.round(points)
    trainer.round(points)
    if event == "void":
        trainer.round(points, void=True)
    else:
        payload = trainer.train(points) if event != "restart" else None
        if event == "after decision":
            trainer.decide(payload)
        trainer = Trainer(tmp_path, trainer.state)
    while trainer.state.round < 3:
        trainer.round(points)
    torch.testing.assert_close(trainer.model.state_dict(), reference.model.state_dict())
    assert torch.equal(saved_local_tensors(tmp_path, RUN, 3)["head.bias"], trainer.model.head.bias)
    assert not torch.equal(Trainer(None, trainer.state).model.head.bias, trainer.model.head.bias)


def test_a_round_that_diverges_leaves_no_nan_in_the_local_tensors(points, tmp_path):
    trainer = Trainer(tmp_path)
    trainer.round(points)
    before = trainer.model.head.weight.clone()
    poisoned = torch.utils.data.TensorDataset(points.tensors[0] * torch.nan, points.tensors[1])
    trainer.round(poisoned, void=True)
    assert torch.equal(trainer.model.head.weight, before)


def test_saved_tensors_of_another_shape_are_an_error_and_are_kept(points, tmp_path):
    trainer = Trainer(tmp_path)
    trainer.round(points)
    with raises(ConfigError, "local-mismatch"):
        Trainer(tmp_path, trainer.state, classes=4)
    assert torch.equal(Trainer(tmp_path, trainer.state).model.head.bias, trainer.model.head.bias)


@pytest.mark.parametrize(("pattern", "code"), [("haed", "unmatched"), ("*", "everything")])
def test_a_pattern_that_matches_nothing_or_everything_is_an_error(pattern, code):
    with raises(ConfigError, f"local-{code}"):
        initial_state(Net(), local_run(training={"local": [pattern]}))


def test_scoring_other_members_leaves_the_local_statistics_alone(points):
    trainer, run = Trainer(None), local_run(training={"local": LOCAL}, credit={})
    update = trainer.work.codec.read(trainer.train(points), trainer.state.layout)
    before = copy.deepcopy(trainer.model.state_dict())

    def loss(model, batch):
        return functional.cross_entropy(model(batch[0]), batch[1])

    scorer = UpdateScorer(run, trainer.model, loss, Feed(points, 8), trainer.state.initial_values)
    assert scorer.score(trainer.state, {"a": update}, {}, bytes(32))
    torch.testing.assert_close(trainer.model.state_dict(), before, rtol=0, atol=0)


def test_a_tensor_that_is_tied_to_a_local_one_is_local_too():
    model = Net()
    model.tied = model.head
    assert not [name for name in initial_state(model, RUN).layout.specs if "tied" in name]


def test_the_local_tensors_of_a_kept_checkpoint_stay(points, tmp_path):
    (tmp_path / "checkpoints").mkdir()
    (tmp_path / "checkpoints" / checkpoint_name(2)).touch()
    trainer = Trainer(tmp_path)
    heads = []
    for _ in range(8):
        trainer.round(points)
        heads.append(trainer.model.head.bias.clone())
    found = [local_tensors_of(tmp_path, RUN, number, number + 1) for number in range(8)]
    assert [number for number, tensors in enumerate(found) if tensors] == [1, 4, 5, 6, 7]
    for head, tensors in zip(heads, found, strict=True):
        assert not tensors or torch.equal(tensors["head.bias"], head)
