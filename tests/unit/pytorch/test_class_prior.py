"""A class prior shifts the logits by a site's own class shares, and stays out of the model."""

import copy
import math
import pickle
from collections import Counter
from contextlib import nullcontext
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

import torchbft
from checks import raises
from plain_member import Member, train
from small_runs import run_of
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
        [[0, -100], [0, 0, 1]],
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


def test_a_table_of_targets_is_read_by_rows():
    rows = [[1, 0], [1, 1], [0, 1], [1, 0]]
    found = ClassPrior(nn.Linear(2, 2), Table(rows)).shift
    assert torch.equal(found, ClassPrior(nn.Linear(2, 2), rows).shift)


def test_one_hot_labels_need_their_activation():
    indices = torch.tensor([0, 0, 0, 2])
    labels = functional.one_hot(indices)
    with raises(MisuseError, "invalid-labels"):
        ClassPrior(nn.Linear(2, 3), labels)
    softmax, sigmoid = (
        ClassPrior(nn.Linear(2, 3), labels, activation=x).shift for x in ("softmax", "sigmoid")
    )
    assert torch.equal(softmax, ClassPrior(nn.Linear(2, 3), indices).shift)
    assert sigmoid.exp().tolist() == pytest.approx([4 / 2, 1 / 5, 2 / 4])


def test_multi_labels_that_add_up_to_one_only_on_average_are_not_ambiguous():
    shift = ClassPrior(nn.Linear(2, 2), [[1, 1], [0, 0], [1, 0]]).shift
    assert shift.exp().tolist() == pytest.approx([3 / 2, 2 / 3])


def test_gaps_are_skipped_in_targets_and_in_sequences_as_long_as_the_classes():
    labels = torch.tensor([[1, -100, 0], [1, 1, -100], [0, 1, 1.0]])
    expected = ClassPrior(nn.Linear(2, 3), labels.masked_fill(labels < 0, NAN)).shift
    assert torch.equal(ClassPrior(nn.Linear(2, 3), labels).shift, expected)
    as_tokens = ClassPrior(nn.Linear(2, 3), labels, activation="softmax").shift
    assert as_tokens.softmax(0).tolist() == pytest.approx([3 / 10, 6 / 10, 1 / 10])


def multi_labels():
    rates = torch.tensor([0.02, 0.1, 0.5, 0.95, 0.99, 0.0])
    return (torch.rand(300, 6, generator=torch.Generator().manual_seed(0)) < rates).float()


def as_scipy(labels):
    from scipy.sparse import csr_matrix

    return csr_matrix(labels.numpy())


@pytest.mark.parametrize(
    "form",
    [
        torch.Tensor.to_sparse,
        torch.Tensor.numpy,
        torch.Tensor.tolist,
        as_scipy,
        iter,
        lambda labels: [row.to_sparse() for row in labels],
    ],
)
def test_every_form_of_multi_labels_is_counted_and_balanced_alike(form, monkeypatch):
    monkeypatch.setattr("torchbft.pytorch.classes.labels.BLOCK_VALUES", 100)
    labels = multi_labels()
    model = nn.Linear(2, 6)
    prior = ClassPrior(model, form(labels))
    torch.testing.assert_close(prior.shift, ((labels.sum(0) + 1) / ((1 - labels).sum(0) + 1)).log())

    classes = torch.cat([labels, 1 - labels], 1).double()
    rarest = torch.where(classes > 0, classes.sum(0), torch.inf).amin(1)
    drawn = torch.tensor(prior.balance(range(300)).indices)
    assert (drawn.bincount() - (rarest.max() / rarest).sqrt()).abs().max() < 1
    seen = labels[drawn]
    expected = ((seen.sum(0) + 1) / ((1 - seen).sum(0) + 1)).log()
    torch.testing.assert_close(shift_of(model, torch.ones(2)), expected)


def test_a_long_tail_does_not_multiply_the_dataset():
    labels = torch.cat([torch.zeros(50_000), torch.arange(1, 50_001)])
    repeats = torch.tensor(ClassPrior(nn.Linear(1, 50_001), labels).balance(labels).indices)
    assert 4 * len(labels) < len(repeats) <= 8 * len(labels)


class After(nn.Module):
    def __init__(self, function, outputs=3):
        super().__init__()
        self.head = nn.Conv1d(2, outputs, 1)
        self.function = function

    def forward(self, inputs):
        return self.function(self.head(inputs))


def first_batch(model, labels, loss):
    torch.manual_seed(0)
    ClassPrior(model, labels)
    loss(model(torch.randn(len(labels), 2, 4)), labels).backward()


INDICES = torch.tensor([0, 0, 0, 0, 0, 1, 1, 0])
BINARY = INDICES[:, None].float()


def pooled(logits):
    return logits.mean(2)


@pytest.mark.parametrize(
    "function", [lambda x: 16 * pooled(x), lambda x: pooled(x) / 2, lambda x: pooled(x.relu())]
)
def test_a_model_that_changes_its_logits_is_an_error(function, monkeypatch):
    with raises(MisuseError, "prior-unfit"):
        first_batch(After(function), INDICES, functional.cross_entropy)
    monkeypatch.setenv("TORCHBFT_ACCEPT_DIFFERENCES", "prior")
    first_batch(After(function), INDICES, functional.cross_entropy)


def focal_loss(logits, labels):
    losses = functional.cross_entropy(logits, labels, reduction="none")
    return ((1 - (-losses).exp()) ** 2 * losses).mean()


@pytest.mark.parametrize(
    ("function", "loss"),
    [
        (pooled, functional.cross_entropy),
        (pooled, focal_loss),
        (pooled, partial(functional.cross_entropy, label_smoothing=0.2)),
        (lambda x: x.amax(2), functional.cross_entropy),
        (lambda x: x[:, :, -1].bfloat16(), functional.cross_entropy),
        (lambda x: pooled(x).log_softmax(1), functional.nll_loss),
        (lambda x: pooled(x).softmax(1), lambda p, y: functional.nll_loss(p.log(), y)),
        (lambda x: pooled(x).masked_fill(torch.arange(3) == 2, -1e9), functional.cross_entropy),
        (
            lambda x: {"logits": functional.interpolate(x, 9, mode="linear").transpose(1, 2)},
            lambda output, y: functional.cross_entropy(output["logits"][:, 4], y),
        ),
    ],
)
def test_usual_heads_and_losses_of_a_softmax_pass(function, loss):
    first_batch(model := After(function), INDICES, loss)
    assert model.head.weight.grad.any()


@pytest.mark.parametrize(
    ("function", "loss", "fits"),
    [
        (pooled, functional.binary_cross_entropy_with_logits, True),
        (lambda x: pooled(x).sigmoid(), functional.binary_cross_entropy, True),
        (lambda x: pooled(x).sigmoid(), functional.mse_loss, True),
        (lambda x: x[:, :, 0], functional.mse_loss, False),
        (lambda x: 4 * pooled(x), functional.binary_cross_entropy_with_logits, False),
    ],
)
def test_one_output_needs_a_loss_on_its_sigmoid(function, loss, fits):
    with nullcontext() if fits else raises(MisuseError, "prior-unfit"):
        first_batch(model := After(function, outputs=1), BINARY, loss)
        assert model.head.weight.grad.any()


@pytest.mark.parametrize("factor", [0.25, 1, 16])
def test_a_factor_in_the_loss_is_found_even_if_the_prior_has_only_the_layer(factor):
    torch.manual_seed(0)
    layer, labels = nn.Linear(4, 5), torch.arange(16) % 4
    ClassPrior(layer, labels)
    with nullcontext() if factor == 1 else raises(MisuseError, "prior-unfit"):
        logits = layer(torch.randn(16, 4)).mul_(factor)
        functional.cross_entropy(logits, labels, label_smoothing=0.1).backward()


@pytest.mark.parametrize(
    ("loss", "fits"),
    [
        (lambda x, y: (x - y).square().sum(), False),
        (lambda x, y: (x - y).abs().sum(), False),
        (lambda x, y: (functional.softplus(x) - x * y).sum(), True),
    ],
)
def test_batches_of_one_sample_together_show_the_kind_of_a_hand_written_loss(loss, fits):
    torch.manual_seed(0)
    layer, labels = nn.Linear(4, 1), torch.arange(12.0)[:, None] % 2
    ClassPrior(layer, labels)
    with nullcontext() if fits else raises(MisuseError, "prior-unfit"):
        for label in labels:
            loss(layer(torch.randn(4)), label).backward()


def ctc_loss(logits, labels):
    frames = logits.log_softmax(1)[:, None]
    return functional.ctc_loss(frames, labels[None, 5:7], [len(frames)], [2])


@pytest.mark.parametrize(
    "loss",
    [
        ctc_loss,
        functional.multi_margin_loss,
        lambda logits, labels: (logits - functional.one_hot(labels, 3)).square().mean(),
    ],
)
def test_a_loss_that_takes_no_log_odds_of_the_labels_is_an_error(loss):
    with raises(MisuseError, "prior-unfit"):
        first_batch(After(pooled), INDICES, loss)


def test_one_term_of_a_loss_that_fits_is_enough_but_a_metric_is_none():
    def distilling(logits, labels):
        return functional.cross_entropy(logits, labels) - (logits / 4).log_softmax(1).mean()

    def scaled(logits, labels):
        logits.softmax(1).max(1)
        return functional.cross_entropy(logits / 4, labels)

    first_batch(After(pooled), INDICES, distilling)
    with raises(MisuseError, "prior-unfit"):
        first_batch(After(pooled), INDICES, scaled)


def test_heads_that_are_added_up_cannot_each_have_a_prior():
    heads = [nn.Linear(2, 3) for _ in range(2)]
    for head in heads:
        ClassPrior(head, INDICES)
    inputs = torch.ones(len(INDICES), 2)
    with raises(MisuseError, "prior-unfit"):
        functional.cross_entropy(heads[0](inputs) + heads[1](inputs), INDICES).backward()


def test_an_identity_after_a_scale_takes_the_prior():
    model = nn.Sequential(After(lambda x: 16 * pooled(x)), final := nn.Identity())
    final.out_features = 3
    prior = ClassPrior(final, INDICES)
    inputs = torch.randn(len(INDICES), 2, 4)
    functional.cross_entropy(model(inputs), INDICES).backward()
    torch.testing.assert_close(model(inputs), model[0](inputs) + prior.shift)


@pytest.mark.parametrize("compiles", [False, True])
def test_the_followed_logits_of_a_first_batch_act_as_ordinary_tensors(compiles):
    layer = nn.Linear(2, 3)
    ClassPrior(layer, INDICES)
    inputs = torch.ones(len(INDICES), 2)

    def loss(logits):
        return functional.cross_entropy(logits.float(), INDICES)

    logits = layer(inputs)
    assert repr(logits).startswith("tensor(")
    assert type(pickle.loads(pickle.dumps(logits))) is type(logits.detach()) is torch.Tensor
    (torch.compile(loss, backend="aot_eager", fullgraph=True) if compiles else loss)(
        logits
    ).backward()
    assert type(layer(inputs)) is torch.Tensor


def test_gradients_for_each_sample_pass_through_a_prior():
    layer, inputs = nn.Linear(2, 3), torch.ones(len(INDICES), 2)
    ClassPrior(layer, INDICES)

    def loss(weights, sample, label):
        return functional.cross_entropy(torch.func.functional_call(layer, weights, sample), label)

    each = torch.func.vmap(torch.func.grad(loss), in_dims=(None, 0, 0))
    found = each(dict(layer.named_parameters()), inputs, INDICES)["bias"].mean(0)
    functional.cross_entropy(layer(inputs), INDICES).backward()
    torch.testing.assert_close(found, layer.bias.grad)


def test_folding_into_a_bias_that_an_adapter_omits_is_an_error():
    model = nn.Sequential(nn.Linear(2, 4), nn.Linear(4, 3).requires_grad_(False))
    with raises(MisuseError, "no-output-bias"), ClassPrior(model, INDICES).folded():
        pass


def test_a_copy_of_a_folded_model_has_the_prior_once():
    model = nn.Linear(2, 3)
    with ClassPrior(model, INDICES).folded():
        copied = copy.deepcopy(model)
    torch.testing.assert_close(copied(torch.ones(2)), model(torch.ones(2)))


def test_a_prior_that_was_replaced_with_its_layer_is_an_error():
    model = nn.Sequential(nn.Linear(2, 2))
    ClassPrior(model, [0, 0, 1])
    model[0] = nn.Linear(2, 2)
    member = Member(run_of(rounds=2, samples=16), model)
    data = TensorDataset(torch.randn(16, 2), torch.arange(16) % 2)
    with raises(MisuseError, "prior-unfit"):
        train(member.swarm, model, member.optimizer, data)


def test_fractional_targets_need_their_activation():
    with raises(MisuseError, "invalid-labels"):
        ClassPrior(nn.Linear(2, 1), [0.2, 0.7])
    shift = ClassPrior(nn.Linear(2, 1), [0.2, 0.7], activation="sigmoid").shift
    assert float(shift.exp()) == pytest.approx(1.9 / 2.1)


def test_a_prior_that_training_goes_around_is_an_error_before_the_update_leaves():
    model = nn.Linear(2, 2)
    ClassPrior(model, [0, 0, 1])
    member = Member(run_of(rounds=2, samples=16), model)

    def fused_loss(model, batch):
        return functional.cross_entropy(functional.linear(batch[0], *model.parameters()), batch[1])

    data = TensorDataset(torch.randn(16, 2), torch.arange(16) % 2)
    with raises(MisuseError, "prior-unfit"):
        train(member.swarm, model, member.optimizer, data, loss=fused_loss)
    assert member.swarm.state.round == 0


def test_class_indices_need_a_loss_with_a_softmax():
    def loss(logits, labels):
        targets = functional.one_hot(labels, 3).float()
        return functional.binary_cross_entropy_with_logits(logits, targets)

    with raises(MisuseError, "prior-unfit"):
        first_batch(After(pooled), INDICES, loss)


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
