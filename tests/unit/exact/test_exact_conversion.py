"""Converted models and optimizers: what stays the same, and what is rejected."""

import copy
import re
from functools import partial
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.optim import SGD, Adam, AdamW
from torch.utils.checkpoint import checkpoint

from checks import raises
from exact_cases import LABELS, Transformer, values
from torchbft import exact
from torchbft.primitives.errors import ConfigError, MisuseError
from torchbft.pytorch.tasks.digits import Digits
from torchbft.pytorch.tasks.fashion_mnist import FashionMNIST
from torchbft.pytorch.tasks.kjv import KingJamesBible


class Calls(nn.Linear):
    def __init__(self, function):
        super().__init__(4, 4)
        self.function = function

    def forward(self, x):
        return self.function(super().forward(x))


def converted(model=None, make_optimizer=AdamW):
    model = model or nn.Linear(4, 4)
    optimizer = make_optimizer(model.parameters())
    exact.convert(model, optimizer)
    return model, optimizer


def step(model, optimizer):
    optimizer.zero_grad()
    model(values((8, 4), 0)).square().mean().backward()
    optimizer.step()


@pytest.mark.parametrize(
    ("task_class", "batch"),
    [
        (Digits, [values((37, 64), 0), LABELS % 10]),
        (FashionMNIST, [(values((4, 1, 28, 28), 0).abs() * 127).byte(), LABELS[:4] % 10]),
        (KingJamesBible, [(values((2, 65), 0).abs() * 5).byte()]),
    ],
)
def test_shipped_tasks_convert_unchanged(task_class, batch):
    task = object.__new__(task_class)  # without loading its dataset
    task.alphabet = "abcdefghijk"
    torch.manual_seed(0)
    with exact.arithmetic():
        model = task.build_model()
    reference = copy.deepcopy(model)
    converted(model, lambda _: task.build_optimizer(model))
    with exact.arithmetic():
        task.loss(model, batch, None).backward()
    task.loss(reference, batch, None).backward()
    torch.testing.assert_close(model.state_dict(), reference.state_dict(), rtol=0, atol=0)
    for found, expected in zip(model.parameters(), reference.parameters(), strict=True):
        assert (found.grad - expected.grad).norm() < 1e-4 * expected.grad.norm()


@pytest.mark.parametrize(
    "make",
    [
        partial(SGD, lr=0.1),
        partial(SGD, lr=0.1, momentum=0.9, dampening=0.2, weight_decay=0.1),
        partial(SGD, lr=0.1, momentum=0.9, nesterov=True, maximize=True),
        partial(Adam, lr=0.1, weight_decay=0.1),
        partial(Adam, lr=0.1, betas=(0.5, 0.6), amsgrad=True, maximize=True),
        partial(AdamW, lr=0.1, weight_decay=0.3, eps=0.1),
    ],
)
def test_optimizers_match_torch_in_float64(make):
    model = nn.ParameterList([values((5, 7), 0), torch.tensor(0.5), values((3,), 1)])
    reference = copy.deepcopy(model).double()
    optimizer, oracle = converted(model, make)[1], make(reference.parameters())
    for seed in range(20):
        for found, expected in zip(model[:2], reference[:2], strict=True):
            found.grad = values((found.numel(),), seed).view(found.shape)
            expected.grad = found.grad.double()
        with exact.arithmetic():
            optimizer.step()
        oracle.step()
    close = partial(torch.testing.assert_close, check_dtype=False, rtol=1e-4, atol=1e-5)
    close(list(model), list(reference))
    close(optimizer.state_dict()["state"], oracle.state_dict()["state"])


@pytest.mark.parametrize("foreach", [False, True])
@pytest.mark.parametrize(
    "clip",
    [
        partial(nn.utils.clip_grad_norm_, max_norm=0.5),
        partial(nn.utils.clip_grad_norm_, max_norm=0.5, norm_type="inf"),
        partial(nn.utils.clip_grad_value_, clip_value=0.5),
    ],
)
def test_gradient_clipping_matches_float64(clip, foreach):
    found, expected = (
        list(nn.Linear(9, 5).parameters()),
        list(nn.Linear(9, 5).double().parameters()),
    )
    for a, b in zip(found, expected, strict=True):
        a.grad, b.grad = values(a.shape, 0), values(a.shape, 0).double()
    with exact.arithmetic():
        clip(found, foreach=foreach)
    clip(expected)
    torch.testing.assert_close([a.grad for a in found], [b.grad.float() for b in expected])


def test_the_loop_in_the_reference_page_learns():
    page = (Path(__file__).parents[3] / "docs/reference/exact.md").read_text()
    names = {}
    exec(re.search(r"```python\n(.*?)```", page, re.DOTALL)[1], names)
    assert names["loss"] < 0.2  # guessing gives 0.69


def test_a_step_replays_from_the_state_dicts():
    (model, optimizer), (replica, replayer) = converted(), converted()
    with exact.arithmetic():
        step(model, optimizer)
        replica.load_state_dict(model.state_dict())
        replayer.load_state_dict(copy.deepcopy(optimizer.state_dict()))
        step(model, optimizer)
        step(replica, replayer)
    torch.testing.assert_close(replica.state_dict(), model.state_dict(), rtol=0, atol=0)


@pytest.mark.filterwarnings("error")
def test_hooks_closures_and_an_earlier_scheduler_keep_working():
    model, calls = nn.Linear(4, 4), []
    optimizer = AdamW(model.parameters(), lr=1.0)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    optimizer.register_step_pre_hook(lambda *_: calls.append("hook"))
    exact.convert(model, optimizer)
    exact.convert(model, optimizer)
    with exact.arithmetic():
        assert optimizer.step(lambda: 7) == 7
    scheduler.step()
    assert (calls, scheduler.get_last_lr()) == (["hook"], [0.5])


def test_a_diverged_state_holds_one_kind_of_nan():
    model, optimizer = converted()
    model.bias.grad = torch.tensor([-1, 0x7FC00001, 0x7F800000, -4194304]).int().view(torch.float32)
    with exact.arithmetic():
        optimizer.step()
    assert model.bias.detach().view(torch.int32).tolist() == [0x7FC00000] * 4


def test_a_copy_is_converted_and_uses_its_own_weights():
    model, _ = converted()
    twin = copy.deepcopy(model).requires_grad_(False)
    twin.bias.fill_(3)
    assert exact.is_converted(twin)
    assert not exact.is_converted(nn.Linear(1, 1))
    with torch.no_grad():
        assert twin(torch.zeros(4)).tolist() == [3] * 4


@pytest.mark.parametrize("without_gradients", [torch.no_grad, torch.inference_mode])
def test_evaluation_enters_exact_arithmetic_by_itself(without_gradients):
    model, tokens = Transformer().eval(), torch.arange(48).view(2, 24) % 11
    with torch.no_grad():
        native = model(tokens)
        with exact.arithmetic():
            expected = model(tokens)
    exact.convert(model)
    with without_gradients():
        assert torch.equal(model(tokens), expected)
    assert not torch.equal(native, expected)
    torch.testing.assert_close(native, expected, rtol=1e-4, atol=1e-4)


def test_activation_checkpointing_gives_the_same_bits():
    model, _ = converted(Calls(nn.Sequential(nn.GELU(), nn.Dropout())))
    gradients = []
    for run in (model, partial(checkpoint, model, use_reentrant=False)):
        torch.manual_seed(0)
        with exact.arithmetic():
            gradients += torch.autograd.grad(run(values((8, 4), 0)).sum(), model.weight)
    assert torch.equal(*gradients)


class OwnNorm(nn.BatchNorm1d):
    pass


@pytest.mark.parametrize(
    ("layer", "name"),
    [(nn.BatchNorm2d(4), "BatchNorm2d"), (nn.LSTM(4, 4), "LSTM"), (OwnNorm(4), "BatchNorm1d")],
)
def test_other_layers_are_rejected_by_name(layer, name):
    model = nn.Sequential(nn.Linear(4, 4), nn.Sequential(layer))
    with raises(ConfigError, "inexact-layer") as caught:
        exact.convert(model)
    assert (caught.value.where, name in caught.value.what) == ("model.1.0", True)


@pytest.mark.parametrize(
    ("function", "name"),
    [
        (lambda x: x.cumsum(0), "cumsum"),
        (lambda x: x.atan_(), "atan"),
        (lambda x: x.logsumexp(0), "logsumexp"),
        (lambda x: functional.batch_norm(x, None, None, training=True), "batch_norm"),
        (lambda x: torch.addcmul(x, x, x), "addcmul"),
        (lambda x: x.round(decimals=2), "round"),
        (lambda x: x.div(0.3, rounding_mode="floor"), "div"),
        (lambda x: torch.exp(x.detach(), out=torch.empty(8, 4)), "exp.out"),
        (lambda x: x.norm(3), "order 3"),
        (lambda x: x.sum(dtype=torch.float64), "float64"),
        (lambda x: x.unfold(0, 3, 1), "unfold_backward"),
    ],
)
def test_other_operations_are_rejected_by_name_and_line(function, name):
    with raises(ConfigError, "inexact-operation") as caught, exact.arithmetic():
        step(*converted(Calls(function)))
    assert name in caught.value.what
    assert caught.value.where.startswith(f"{__file__}:")


@pytest.mark.parametrize(
    "function",
    [
        lambda x: x.bfloat16(),
        lambda x: x.double().exp(),
        lambda x: x.double() @ x.double().T,
        lambda x: x.to("meta"),
        torch.autocast("cpu")(lambda x: x @ x.T),
    ],
)
def test_other_types_and_devices_are_rejected(function):
    with raises(ConfigError, "inexact-tensor"), exact.arithmetic():
        step(*converted(Calls(function)))


def test_a_rejected_conversion_changes_nothing():
    model = nn.Linear(4, 4)
    with raises(ConfigError, "inexact-optimizer"):
        converted(model, torch.optim.RMSprop)
    step(model, SGD(model.parameters()))
    with raises(ConfigError, "inexact-tensor"):
        converted(model.half())
    assert not exact.is_converted(model)


def test_an_optimizer_that_was_not_converted_is_rejected():
    model = nn.Linear(4, 4)
    with raises(ConfigError, "inexact-operation"), exact.arithmetic():
        step(model, AdamW(model.parameters()))


def test_no_part_of_a_step_runs_outside_exact_arithmetic():
    model, optimizer = converted()
    with exact.arithmetic():
        loss = model(torch.ones(4)).sum()
    for part in (partial(model, torch.ones(4)), loss.backward, optimizer.step):
        with raises(MisuseError, "outside-exact-arithmetic"):
            part()
    assert model.weight.grad is None


def test_native_arithmetic_returns_after_an_error():
    with raises(ConfigError, "inexact-operation"), exact.arithmetic(), exact.arithmetic():
        torch.ones(2).cumsum(0)
    assert torch.ones(2).cumsum(0).tolist() == [1, 2]
    assert torch.backends.mha.get_fastpath_enabled()


def test_a_thread_that_flushes_subnormals_is_rejected():
    if not torch.set_flush_denormal(True):
        pytest.skip("this CPU cannot flush subnormals")
    try:
        with raises(MisuseError, "flushed-subnormals"), exact.arithmetic():
            pass
    finally:
        torch.set_flush_denormal(False)
