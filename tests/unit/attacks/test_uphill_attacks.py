"""Attacks that aim at the loss, and the gradient that they are given."""

import pytest
import torch

from checks import raises
from torchbft import attacks
from torchbft.attacks.gradient_tap import GradientTap
from torchbft.primitives.errors import PreconditionError
from torchbft.tensors.layout import StateLayout

OWN_D = torch.tensor([2.0, 0.0, 0.0])


def view(*slope):
    """Return a view in which the loss is linear in the update."""
    return attacks.VectorView(OWN_D, n=4, f=1, loss_gradient=lambda _: torch.tensor(slope))


def test_turned_keeps_the_norm_and_turns_45_degrees_uphill():
    seen = view(5.0, 0.0, -1.0)
    assert attacks.get("turned")().forge(seen).tolist() == pytest.approx([2**0.5, 0, -(2**0.5)])
    assert torch.equal(attacks.get("turned")(0.0).forge(seen), OWN_D)


def test_slow_drift_remembers_earlier_directions():
    attack = attacks.get("slow_drift")()
    assert attack.forge(view(0.0, 1.0, 0.0))[2] == 0
    assert attack.forge(view(0.0, 0.0, 1.0))[1] > 0
    assert attacks.get("slow_drift")().forge(view(0.0, 0.0, 1.0))[1] == 0


@pytest.mark.parametrize("name", ["turned", "slow_drift"])
def test_a_view_without_a_loss_is_rejected(name):
    with raises(PreconditionError, "attack-needs-loss"):
        attacks.get(name)().forge(attacks.VectorView(OWN_D))


def test_the_tap_differentiates_at_the_start_weights_minus_the_update():
    model = torch.nn.Linear(3, 1, bias=False)

    def train(batch, **at):
        return model.weight.data.add_(1.0)

    tap = GradientTap(train, model, lambda model, batch: batch * model.weight.square().sum() / 2)
    layout = StateLayout.from_module(model)
    for round in range(2):
        start_D = model.weight.detach().flatten().clone()
        for index in range(4):
            tap(0.25, round=round, index=index, base=0)
        for _ in range(2):
            torch.testing.assert_close(tap.gradient(layout, OWN_D), OWN_D - start_D)
        torch.testing.assert_close(model.weight.detach().flatten(), start_D + 4)
        assert model.weight.grad is None
