"""A class prior shifts the logits by a site's own class shares, and stays out of the model."""

import copy
import math
import pickle
from collections import Counter
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

import torchbft
from torchbft import ClassPrior
from torchbft.primitives.errors import MisuseError
from torchbft.pytorch.judging import judging
from torchbft.pytorch.solo import SoloNode, local_run

NAN = math.nan


class Table:
    """Like a pandas DataFrame, which the default run's tests do not import."""

    columns = (0, 1)

    def __init__(self, rows):
        self.to_numpy = lambda: np.array(rows)

    def __iter__(self):
        return iter(self.columns)


def shift_of(model, inputs):
    """Return what the model's prior adds to its outputs."""
    plain = copy.deepcopy(model)
    for module in plain.modules():
        module._forward_hooks.clear()
    return (model(inputs) - plain(inputs)).detach()


@pytest.mark.parametrize(
    "labels",
    [
        [0, 0, 0, 1],
        np.array([0, 0, 0, 1], np.uint8),
        torch.tensor([0.0, 0.0, NAN, 0.0, 1.0]),
        iter([torch.tensor(0), 0, np.int64(0), True, -100]),
        [[0, -100, 0], [0, 1]],
    ],
    ids=["list", "array", "floats", "mixed", "tokens"],
)
def test_single_labels_give_the_smoothed_shares(labels):
    model = nn.Linear(2, 3).eval()
    ClassPrior(model, labels)
    shares = shift_of(model, torch.ones(1, 2)).softmax(1)
    assert shares.tolist() == [pytest.approx([4 / 7, 2 / 7, 1 / 7])]


@pytest.mark.parametrize("labels", [[0, 0, 0, 1], torch.tensor([[0.0], [0.0], [0.0], [1.0]])])
def test_one_output_gets_the_log_odds(labels):
    assert ClassPrior(nn.Linear(2, 1), labels).shift.exp().tolist() == pytest.approx([2 / 4])


def test_each_of_several_labels_gets_the_odds_among_the_known_targets():
    targets = torch.tensor([[1, 0, NAN], [1, NAN, NAN], [0, 0, NAN]])
    assert ClassPrior(nn.Linear(2, 3), targets).shift.exp().tolist() == pytest.approx(
        [1.5, 1 / 3, 1]
    )


def test_masks_of_any_size_are_counted_by_pixel():
    model = nn.Sequential(nn.Conv2d(1, 4, 1), nn.Conv2d(4, 2, 1)).eval()
    ClassPrior(model, [torch.zeros(3, 3), torch.tensor([[1], [255], [1]])], ignore_index=255)
    shares = shift_of(model, torch.ones(1, 1, 2, 5)).softmax(1)
    torch.testing.assert_close(shares[0, 1], torch.full((2, 5), 3 / 13))


def test_masks_with_a_channel_for_each_output_have_sigmoids():
    masks = torch.zeros(5, 2, 3, 3)
    masks[0, 1] = 1
    shift = ClassPrior(nn.Conv2d(1, 2, 1), masks).shift
    assert shift.exp().tolist() == pytest.approx([1 / 46, 10 / 37])


@pytest.mark.parametrize(
    ("labels", "loss"),
    [
        (torch.tensor([0, 1, 1]), functional.cross_entropy),
        (
            torch.tensor([[0, 1, 0], [1, 0, 0], [1, 1, 0.0]]),
            functional.binary_cross_entropy_with_logits,
        ),
    ],
)
def test_a_site_teaches_nothing_about_a_lacking_class_unless_it_wins(labels, loss):
    def gradient(raised_by, context=nullcontext):
        model = nn.Linear(2, 3)
        model.bias.data = torch.tensor([0.0, 0.0, raised_by])
        ClassPrior(model, labels)
        with context():
            loss(model(torch.zeros(3, 2)), labels).backward()
        return float(model.bias.grad[2])

    assert gradient(0.5) == 0
    assert gradient(0.5, judging) > 0, "a judge sees the class rise"
    assert gradient(3.0) > 0, "once it would be predicted, training lowers it"


def test_balanced_draws_repeat_rare_classes_and_change_only_the_training_prior():
    labels = [0] * 90 + [1] * 10
    model = nn.Linear(2, 2)
    drawn = [*ClassPrior(model, labels).balance(labels)]
    assert (drawn.count(0), drawn.count(1)) == (90, 30)
    in_training = shift_of(model, torch.ones(1, 2)).softmax(1)[0, 1]
    in_evaluation = shift_of(model.eval(), torch.ones(1, 2)).softmax(1)[0, 1]
    assert (in_training, in_evaluation) == pytest.approx((31 / 122, 11 / 102))


def test_a_model_predicts_and_is_saved_with_its_prior_or_without():
    model = nn.Sequential(nn.Linear(2, 3)).eval()
    plain = copy.deepcopy(model)
    inputs = torch.randn(4, 2)
    prior = ClassPrior(model, [0, 0, 0, 1])
    own = model(inputs)
    with prior.folded():
        saved = copy.deepcopy(model.state_dict())
        torch.testing.assert_close(model(inputs), own)
    with prior.disabled():
        assert torch.equal(model(inputs), plain(inputs))
    assert not torch.allclose(own, plain(inputs))
    plain.load_state_dict(saved)
    torch.testing.assert_close(plain(inputs), own)


def test_a_second_prior_replaces_the_first():
    model = nn.Linear(2, 2).eval()
    ClassPrior(model, [0, 0, 0])
    prior = ClassPrior(model, [1])
    torch.testing.assert_close(shift_of(model, torch.ones(2)), prior.shift)
    prior.remove()
    assert not shift_of(model, torch.ones(2)).any()


def test_a_copy_of_the_layer_follows_the_prior():
    model = nn.Sequential(nn.Linear(2, 2))
    prior = ClassPrior(model, [0, 0, 1])
    model[0] = copy.deepcopy(model[0])
    inputs = torch.ones(2)
    own = model(inputs)
    with prior.disabled():
        assert not shift_of(model, inputs).any()
    with prior.folded():
        torch.testing.assert_close(model(inputs), own)


def test_a_pickled_model_does_not_hold_the_labels():
    def pickled(labels):
        model = nn.Sequential(nn.Linear(2, 2))
        ClassPrior(model, labels)
        return pickle.dumps(model)

    assert len(pickled([0, 1] * 1000)) < len(pickled([0, 1])) + 100


def test_a_table_of_targets_is_read_by_rows_and_one_hot_ones_get_a_warning(caplog):
    rows = [[1, 0], [1, 1], [0, 1], [1, 0]]
    found = ClassPrior(nn.Linear(2, 2), Table(rows)).shift
    assert torch.equal(found, ClassPrior(nn.Linear(2, 2), rows).shift)
    assert not caplog.records
    ClassPrior(nn.Linear(2, 2), torch.eye(2))
    assert len(caplog.records) == 1


def test_the_prior_comes_before_a_networks_own_sigmoid():
    model = nn.Sequential(nn.Conv2d(1, 1, 1), nn.Sigmoid())
    model.out_channels = 1
    assert ClassPrior(model, [torch.eye(2)]).layer is model[0]


def test_a_compiled_model_has_the_prior_in_one_graph():
    model = nn.Sequential(nn.Linear(2, 3))
    ClassPrior(model, [0, 0, 1])
    compiled = torch.compile(model, fullgraph=True, backend="eager")
    assert torch.equal(compiled(torch.ones(1, 2)), model(torch.ones(1, 2)))


def test_the_agreed_model_has_no_trace_of_the_counts():
    def root(labels, rate):
        torch.manual_seed(0)
        model = nn.Linear(2, 2)
        optimizer = torch.optim.SGD(model.parameters(), rate)
        run = local_run(training={"rounds": 1, "inner_steps": 2}, data={"mode": "private"})
        ClassPrior(model, labels)
        swarm = torchbft.join(run, model, optimizer, private=True, link=SoloNode(run))
        for inputs, targets in swarm.batches(TensorDataset(torch.eye(2), torch.arange(2))):
            functional.cross_entropy(model(inputs), targets).backward()
            optimizer.step()
        return swarm.state.root()

    assert root([0, 0, 1], 0.0) == root([0, 1, 1], 0.0)
    assert root([0, 0, 1], 0.1) != root([0, 1, 1], 0.1), "training does use them"


@pytest.mark.parametrize(
    "labels",
    [
        [],
        [-1],
        [3],
        [0.5],
        ["1"],
        "012",
        3,
        [None],
        [[0, 7, 0]],
        Counter([0, 1]),
        [[0, 1, 0], [0, 1]],
    ],
    ids=str,
)
def test_invalid_labels_are_rejected(labels):
    model = nn.Linear(2, 3)
    with pytest.raises(MisuseError) as caught:
        ClassPrior(model, labels)
    assert caught.value.code == "invalid-labels"
    assert not model._forward_hooks


class HeadFirst(nn.Module):
    def __init__(self):
        super().__init__()
        self.head = nn.Linear(8, 2)
        self.body = nn.Linear(4, 8)

    def forward(self, inputs):
        return {"logits": self.head(self.body(inputs))}


def test_a_prior_on_a_hidden_layer_is_an_error():
    model = HeadFirst()
    prior = ClassPrior(model, [0, 1])
    with pytest.raises(MisuseError) as caught:
        model(torch.ones(3, 4))
    assert caught.value.code == "no-output-layer"
    prior.remove()
    ClassPrior(model.head, [0, 1])
    assert model(torch.ones(3, 4))["logits"].shape == (3, 2)


@pytest.mark.parametrize(
    ("misuse", "code"),
    [
        (lambda: ClassPrior(nn.ReLU(), [0]), "no-output-layer"),
        (
            lambda: ClassPrior(nn.ModuleList([nn.Linear(4, 2), nn.Linear(8, 2)]), [0]),
            "no-output-layer",
        ),
        (lambda: ClassPrior(nn.Linear(2, 1), [-1, 1, 1]), "invalid-labels"),
        (lambda: ClassPrior(nn.Linear(2, 2), [0, 1]).balance([0]), "invalid-labels"),
        (
            lambda: ClassPrior(nn.Linear(2, 2, bias=False), [0]).folded().__enter__(),
            "no-output-bias",
        ),
    ],
)
def test_other_mistakes_have_their_codes(misuse, code):
    with pytest.raises(MisuseError) as caught:
        misuse()
    assert caught.value.code == code
