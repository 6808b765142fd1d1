"""State besides dense float parameters is agreed, rejected with a fitting hint, or reported."""

from __future__ import annotations

import copy
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils import parametrizations
from torch.utils.data import TensorDataset

import torchbft
from checks import raises
from plain_member import train
from torchbft.primitives.errors import ConfigError, MisuseError, TorchbftError
from torchbft.pytorch.joining.inventory import ModelInventory
from torchbft.pytorch.joining.model_checks import check_model
from torchbft.pytorch.round.step_hooks import StepHooks
from torchbft.pytorch.solo import LocalSwarm, local_run


def sgd(model: nn.Module) -> torch.optim.SGD:
    return torch.optim.SGD(model.parameters(), lr=0.1)


def with_buffer(value: Tensor, name: str = "extra", *, persistent: bool = True) -> nn.Module:
    model = nn.Linear(6, 3)
    model.register_buffer(name, value, persistent=persistent)
    return model


def with_parameter(value: Tensor) -> nn.Module:
    model = nn.Linear(6, 3)
    model.extra = nn.Parameter(value)
    return model


def with_aliased_buffer() -> nn.Module:
    model = nn.Linear(6, 3)
    model.register_buffer("extra", model.weight.data)
    return model


REJECTED: dict[str, tuple[Callable[[], nn.Module], type[TorchbftError], str]] = {
    "lazy": (lambda: nn.LazyLinear(3), MisuseError, "one batch"),
    "meta": (lambda: nn.Linear(6, 3, device="meta"), MisuseError, "real device"),
    "complex": (lambda: with_parameter(torch.ones(2) * 1j), MisuseError, "view_as_real"),
    "float8": (lambda: with_buffer(torch.ones(2).to(torch.float8_e5m2)), MisuseError, "convert"),
    "sparse buffer": (lambda: with_buffer(torch.eye(3).to_sparse()), ConfigError, "to_dense"),
    "sparse weight": (lambda: with_parameter(torch.eye(3).to_sparse()), ConfigError, "to_dense"),
    "infinite mask": (lambda: with_buffer(torch.tensor([0, -torch.inf])), ConfigError, "mask"),
    "NaN weight": (lambda: with_parameter(torch.tensor([1, torch.nan])), ConfigError, "checkpoint"),
    "beyond float32": (lambda: with_buffer(torch.tensor(1e300, dtype=float)), ConfigError, "mask"),
    "aliased buffer": (with_aliased_buffer, ConfigError, "clone"),
}


@pytest.mark.parametrize("kind", REJECTED)
def test_state_that_cannot_be_agreed_is_rejected_with_a_fitting_hint(kind: str) -> None:
    build, error, remedy = REJECTED[kind]
    model = build()
    with pytest.raises(error) as caught:
        check_model(ModelInventory.of(model), [sgd(model)], [])
    assert remedy in caught.value.hint


@pytest.mark.parametrize(
    "value", [torch.eye(3).to_sparse(), torch.ones(2) * 1j, torch.tensor([-torch.inf])]
)
def test_constant_non_persistent_buffers_of_any_kind_pass_silently(
    value: Tensor, caplog: pytest.LogCaptureFixture
) -> None:
    model = with_buffer(value, persistent=False)
    optimizer = sgd(model)
    check_model(
        ModelInventory.of(model), [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1)]
    )
    optimizer.step()
    assert not caplog.records


def test_arguments_in_the_wrong_place_are_rejected(model: nn.Module) -> None:
    optimizer = sgd(model)
    with raises(ConfigError, "bad-optimizer") as caught:
        check_model(ModelInventory.of(model), [torch.optim.lr_scheduler.StepLR(optimizer, 1)], [])
    assert "StepLR" in str(caught.value)
    with raises(ConfigError, "bad-optimizer") as caught:
        check_model(ModelInventory.of(model), [optimizer], ["m0"])
    assert "str" in str(caught.value)
    with raises(ConfigError, "foreign-parameters") as caught:
        check_model(ModelInventory.of(model), [optimizer, sgd(nn.Linear(1, 1))], [])
    assert "2 parameters" in str(caught.value)


class WithExtraState(nn.Linear):
    def get_extra_state(self) -> float:
        return 0.0


class WithCustomEntry(nn.Linear):
    def _save_to_state_dict(self, destination: dict, prefix: str, keep_vars: bool) -> None:
        super()._save_to_state_dict(destination, prefix, keep_vars)
        destination[prefix + "scale"] = torch.ones(1)


REPORTED: dict[str, Callable[[], nn.Module]] = {
    "'0._extra_state'": lambda: WithExtraState(6, 3),
    "'0.scale'": lambda: WithCustomEntry(6, 3),
    "float64": lambda: nn.Linear(6, 3).double(),
}


@pytest.mark.parametrize("named", REPORTED)
def test_state_that_stays_local_is_reported_by_name(
    named: str, caplog: pytest.LogCaptureFixture
) -> None:
    model = nn.Sequential(REPORTED[named]())
    check_model(ModelInventory.of(model), [sgd(model)], [], hooks=StepHooks())
    (warning,) = caplog.messages
    assert named in warning


def test_a_later_param_group_is_rejected_only_if_it_is_outside_the_model(
    model: nn.Module, caplog: pytest.LogCaptureFixture
) -> None:
    optimizer = sgd(model[0])
    check_model(ModelInventory.of(model), [optimizer], [], hooks=StepHooks())
    optimizer.add_param_group({"params": model[2].parameters()})
    optimizer.step()
    assert not caplog.records
    optimizer.add_param_group({"params": nn.Linear(1, 1).parameters()})
    with raises(ConfigError, "foreign-parameters"):
        optimizer.step()


def test_a_scheduler_that_was_not_passed_is_reported(
    model: nn.Module, caplog: pytest.LogCaptureFixture
) -> None:
    optimizer = sgd(model)
    torch.optim.lr_scheduler.StepLR(optimizer, 1)
    check_model(ModelInventory.of(model), [optimizer], [], hooks=StepHooks())
    assert "scheduler=" in caplog.text


def test_a_script_that_keeps_its_own_initial_rate_has_no_scheduler(model, caplog):
    optimizer = sgd(model)
    optimizer.param_groups[0]["initial_lr"] = 0.1
    check_model(ModelInventory.of(model), [optimizer], [], hooks=StepHooks())
    assert "scheduler" not in caplog.text


def test_an_optimizer_with_an_unknown_eval_mode_is_rejected(
    model: nn.Module, monkeypatch: pytest.MonkeyPatch
) -> None:
    class ScheduleFree(torch.optim.SGD):
        def train(self) -> None: ...
        def eval(self) -> None: ...

    arguments = ModelInventory.of(model), [ScheduleFree(model.parameters())], []
    with pytest.raises(ConfigError) as raised:
        check_model(*arguments)
    assert raised.value.code == "average-not-agreed"
    monkeypatch.setenv("TORCHBFT_ACCEPT_DIFFERENCES", "ScheduleFree")
    check_model(*arguments)


NORMALISED: dict[str, Callable[[], nn.Module]] = {
    "instance norm": lambda: nn.Sequential(
        nn.Unflatten(1, (2, 4)), nn.InstanceNorm1d(2, track_running_stats=True), nn.Flatten()
    ),
    "cumulative batch norm": lambda: nn.BatchNorm1d(8, momentum=None),
    "spectral norm": lambda: parametrizations.spectral_norm(nn.Linear(8, 8)),
    "spectral norm hook": lambda: nn.utils.spectral_norm(nn.Linear(8, 8)),
    "weight norm": lambda: parametrizations.weight_norm(nn.Linear(8, 8)),
}


@pytest.mark.parametrize("kind", NORMALISED)
def test_normalisation_state_is_agreed(
    kind: str, points: TensorDataset, caplog: pytest.LogCaptureFixture
) -> None:
    training = {"rounds": 3, "inner_steps": 8, "batch_size": 8}
    run = local_run(4, training=training, data={"samples": 96})
    hub = LocalSwarm(run)
    torch.manual_seed(0)
    models = [nn.Sequential(nn.Linear(6, 8), NORMALISED[kind](), nn.Linear(8, 3)) for _ in range(5)]
    fresh = models.pop()
    before = copy.deepcopy(models[0].state_dict())

    def member(peer: str, model: nn.Module) -> torchbft.Swarm:
        optimizer = sgd(model)
        swarm = torchbft.join(run, model, optimizer, link=hub.link(peer), name=peer)
        train(swarm, model, optimizer, points)
        return swarm

    with ThreadPoolExecutor(4) as pool:
        swarms = list(pool.map(member, hub.peers, models))
    swarms[0].state.load_into(fresh)
    x, y = points.tensors
    logits = fresh.eval()(x)
    assert all(torch.equal(model.eval()(x), logits) for model in models)
    assert (logits.argmax(1) == y).float().mean() > 0.8
    for name, buffer in fresh.named_buffers():
        assert not buffer.is_floating_point() or not torch.equal(buffer, before[name])
    assert not caplog.records
