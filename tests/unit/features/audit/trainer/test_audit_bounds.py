"""What passes an audit is close to the honest step in every block, whatever the member forges."""

import math

import pytest
import torch
from msgspec.structs import replace
from torch import nn
from torch.utils.data import TensorDataset

from audit_tasks import SAMPLES, Plain, tiny_run
from checks import raises
from torchbft.attacks.cheats import Cheat
from torchbft.features.audit.bench import SoloMember, audit
from torchbft.features.audit.interface import Duty
from torchbft.features.audit.trainer import blocks, reachable, sketches
from torchbft.features.audit.trainer.replica import Replica, run_to_end, with_threads
from torchbft.features.audit.trainer.task_audits import MemberAudits
from torchbft.features.audit.trainer.trial import check_replayable
from torchbft.primitives.errors import ConfigError
from torchbft.signing.task_pin import pin_task

UNUSED = 15


class Tokens(Plain):
    """Has an embedding row that the data never uses."""

    def __init__(self, dtype=torch.float32, rate=1e-3):
        tokens = torch.randint(12, (SAMPLES, 4), generator=torch.Generator().manual_seed(0))
        self.train_set = TensorDataset(tokens, tokens[:, 0] % 3)
        self.dtype, self.rate = dtype, rate

    def build_model(self):
        return nn.Sequential(nn.Embedding(16, 16), nn.Flatten(), nn.Linear(64, 3)).to(self.dtype)

    def build_optimizer(self, model):
        return torch.optim.AdamW(model.parameters(), lr=self.rate, weight_decay=0.0)

    def learning_rate(self, step):
        return None


class After(Cheat):
    """Changes the model or the optimizer after each step, or after one step of round 0."""

    def __init__(self, change, only=None):
        super().__init__()
        self.change, self.only = change, only

    def step(self, train, model, optimizer, batch, **at):
        loss = train(batch, **at)
        if self.only is None or (at["round"], at["index"]) == (0, self.only):
            with torch.no_grad():
                self.change(model[0].weight, optimizer.state[model[0].weight])
        return loss


def wrong_step(task, cheat, folder, codec="float32"):
    """Audit the second round."""
    run = tiny_run(codec, inner_state="keep")
    member = SoloMember(task, run, folder, cheat)
    member.train()
    presented = member.present(member.train())
    auditor = MemberAudits(task, run, "auditor", folder)
    return audit(auditor, folder, presented, open_all=member.open_all).wrong_step


class TinyGradient(Cheat):
    def step(self, train, model, optimizer, batch, **at):
        def plant(gradient):
            return gradient.index_fill(0, torch.tensor([UNUSED]), 1e-7)

        with model[0].weight.register_hook(plant):
            return train(batch, **at)


@pytest.mark.parametrize("codec", ["float32", "mask"])
def test_a_tiny_gradient_in_an_unused_row_fails(codec, tmp_path):
    assert wrong_step(Tokens(), None, tmp_path / "honest", codec) is None
    assert wrong_step(Tokens(), TinyGradient(), tmp_path / "cheater", codec) is not None


FORGERIES = {
    "huge_average": {"exp_avg": 1e33, "exp_avg_sq": 1e-2},
    "huge_squares": {"exp_avg_sq": 1e30},
    "average_without_squares": {"exp_avg": 1e-3},
}


@pytest.mark.parametrize("name", FORGERIES)
def test_state_that_no_training_reaches_fails_the_next_audit(name, tmp_path):
    def forge(weight, state):
        for key, value in FORGERIES[name].items():
            state[key][UNUSED] = value

    member = SoloMember(Tokens(), run := tiny_run(inner_state="keep"), tmp_path, After(forge, 2))
    member.train()
    auditor = MemberAudits(Tokens(), run, "auditor", tmp_path)
    assert audit(auditor, tmp_path, member.present(member.train())).wrong_step == 0


def test_large_state_in_one_row_does_not_hide_a_cheat_in_another(tmp_path):
    def forge(weight, state):
        state["exp_avg"][UNUSED], state["exp_avg_sq"][UNUSED] = 1e3, 1e6

    class ThenBends(After):
        def step(self, train, model, optimizer, batch, **at):
            loss = super().step(train, model, optimizer, batch, **at)
            model[0].weight.data[0] += 3e-4 * at["round"]
            return loss

    assert wrong_step(Tokens(), After(forge, 2), tmp_path / "forged") is None
    assert wrong_step(Tokens(), ThenBends(forge, 2), tmp_path / "bent") is not None


def test_adams_limit_holds_for_the_gradients_that_come_closest():
    weight = torch.zeros(1, dtype=torch.float64)
    optimizer = torch.optim.Adam([weight])
    for step in range(300):
        weight.grad = torch.full_like(weight, (0.999 / 0.9) ** step)
        optimizer.step()
    state = optimizer.state[weight]
    ratio = float(state["exp_avg"] / state["exp_avg_sq"].sqrt())
    assert ratio == pytest.approx(reachable.max_adam_ratio(0.9, 0.999))


def test_moving_every_16_bit_weight_by_its_last_bit_fails(tmp_path):
    def move(weight, state):
        weight.copy_(torch.nextafter(weight, torch.full_like(weight, math.inf)))

    task = Tokens(torch.bfloat16, rate=1e-2)
    assert wrong_step(task, None, tmp_path / "honest") is None
    assert wrong_step(task, After(move), tmp_path / "cheater") is not None


def test_rounding_is_not_forgiven_in_a_16_bit_row_that_the_step_leaves_alone(tmp_path):
    def move(weight, state):
        weight[UNUSED, :2] = torch.nextafter(weight[UNUSED, :2], weight.new_zeros(2))

    assert wrong_step(Tokens(torch.bfloat16, rate=1e-2), After(move), tmp_path) is not None


class BiasBeforeNorm(Tokens):
    """The gradient of that bias is nothing but rounding errors, which depend on the threads."""

    def __init__(self):
        images = torch.randn(SAMPLES, 3, 16, 16, generator=torch.Generator().manual_seed(0))
        self.train_set, self.rate = TensorDataset(images, torch.arange(SAMPLES) % 3), 1e-2

    def build_model(self):
        layers = [(nn.Conv2d(width, 8, 3), nn.BatchNorm2d(8), nn.ReLU()) for width in (3, 8)]
        return nn.Sequential(*layers[0], *layers[1], nn.Flatten(), nn.Linear(8 * 12 * 12, 3))


@pytest.mark.slow
def test_an_honest_gradient_of_pure_noise_passes_with_other_threads(tmp_path):
    run = tiny_run(inner_state="keep")
    member = SoloMember(BiasBeforeNorm(), run, tmp_path)
    auditor = MemberAudits(BiasBeforeNorm(), run, "auditor", tmp_path)

    def audited(presented):
        yield
        return audit(auditor, tmp_path, presented, open_all=member.open_all)

    for _ in range(3):
        presented = member.present(member.train())
        assert run_to_end(with_threads(2, audited(presented))).wrong_step is None


def test_large_averages_are_judged_by_the_gradient_at_the_first_weights(tmp_path):
    class Converges(Tokens):
        def loss(self, model, batch, rng):
            is_first = bool(model[2].bias.eq(first_bias).all())
            return super().loss(model, batch, rng) * (1.0 if is_first else 1e-9)

    run = tiny_run(inner_state="keep")
    member = SoloMember(Converges(), run, tmp_path)
    first_bias = member.work.model[2].bias.detach().clone()
    member.train()
    auditor = MemberAudits(Converges(), run, "auditor", tmp_path)
    assert not audit(auditor, tmp_path, member.present(member.train())).is_disputed


def test_a_16_bit_step_that_another_kernel_rounds_twice_is_forgiven():
    random = torch.Generator().manual_seed(0)
    before, change = (torch.randn(4096, generator=random) * size for size in (0.02, 0.002))
    before = before.bfloat16()
    once = {"weight/w": (before + change).bfloat16()}

    def forgiven(values):
        start = {"weight/w": before}
        found = blocks.without_rounding({"weight/w": values}, once, start, is_rare=True)
        return torch.equal(found["weight/w"], once["weight/w"])

    twice = before + change.bfloat16()
    assert not torch.equal(twice, once["weight/w"])
    assert forgiven(twice)
    assert not forgiven((before + 1.1 * change).bfloat16())


class LostInRounding(Tokens):
    """Its gradient is the difference of two nearly equal weights."""

    def build_model(self):
        model = nn.Linear(256, 2, bias=False).bfloat16()
        model.weight.data[1] = model.weight.data[0] * (1 + 2**-7)
        return model

    def build_optimizer(self, model):
        return torch.optim.AdamW(model.parameters(), lr=1e-4)

    def learning_rate(self, step):
        return 1e-4 * min(step / 50, 1) ** 4

    def loss(self, model, batch, rng):
        return (model.weight[0] - model.weight[1]).float().square().sum()


def test_audits_that_would_bound_nothing_are_rejected_by_init_and_join(caplog):
    run = tiny_run()
    with raises(ConfigError, "audit-unbounded"):
        check_replayable(Replica(LostInRounding(), run), run)
    with raises(ConfigError, "audit-unbounded"):
        pin_task(run, "digits", LostInRounding(), is_draft=True)
    pin_task(run, "digits", Tokens(torch.bfloat16, rate=1e-2), is_draft=True)

    stored = replace(run, version=3)
    check_replayable(Replica(LostInRounding(), stored), stored)
    assert "cannot tell a cheat from rounding" in caplog.text


@pytest.mark.parametrize("version", [3, 4])
def test_from_version_4_a_sketch_shows_a_change_in_one_block_of_a_large_carry(version):
    flags = replace(tiny_run(), version=version).format
    honest = torch.randn(1 << 20, generator=torch.Generator().manual_seed(0))
    forged = honest.clone()
    forged[:64] += 4
    claimed = sketches.sketch({"residual/w": forged}, bytes(32), flags)
    errors = sketches.sketch_errors(claimed, {"residual/w": honest}, bytes(32), flags)
    assert (errors["residual"].block > 0.2) == (version == 4)


@pytest.mark.parametrize("is_exact", [False, True])
def test_opened_optimizer_state_does_not_reach_the_next_audit(is_exact, tmp_path):
    def plant(weight, state):
        state["max_exp_avg_sq"] = torch.zeros_like(weight)

    run = tiny_run(audit={"exact": is_exact}, inner_state="keep")
    cheater = SoloMember(Plain(), run, tmp_path, After(plant))
    cheater.train()
    planted = cheater.present(cheater.train())
    honest = SoloMember(Plain(), run, tmp_path)
    presented = honest.present(honest.train())
    auditor = MemberAudits(Plain(), run, "auditor", tmp_path)
    audit(auditor, tmp_path, planted)
    assert not run_to_end(auditor.run_task(presented.task(Duty.JUDGE, 1), tmp_path)).is_failure
    assert not audit(auditor, tmp_path, presented).is_disputed


class WithOptimizer(Tokens):
    """Most rows of its table are unused."""

    def __init__(self, kind):
        super().__init__()
        self.kind = kind

    def build_model(self):
        return nn.Sequential(nn.Embedding(2000, 16), nn.Flatten(), nn.Linear(64, 3))

    def build_optimizer(self, model):
        return getattr(torch.optim, self.kind)(model.parameters(), lr=self.rate)


class PadsThenForges(Cheat):
    """Leaves huge values in round 0, and in round 1 multiplies some state that is in use."""

    def __init__(self, key, layer, padded):
        super().__init__()
        self.key, self.layer, self.padded = key, layer, padded

    def step(self, train, model, optimizer, batch, **at):
        loss = train(batch, **at)
        if (at["round"], at["index"]) == (0, 2):
            optimizer.state[model[self.layer].weight][self.key][self.padded] = 1e20
        if (at["round"], at["index"]) == (1, 2):
            optimizer.state[model[2].weight][self.key][:, 1:] *= 30
        return loss


PADDINGS = {"unused_rows": (0, slice(200, None)), "one_value_per_row": (2, (slice(None), 0))}


@pytest.mark.parametrize("padding", PADDINGS)
@pytest.mark.parametrize(("kind", "key"), [("RMSprop", "square_avg"), ("Adamax", "exp_inf")])
@pytest.mark.parametrize("is_capped", [True, False])
def test_a_forged_carry_does_not_widen_later_audits(
    padding, kind, key, is_capped, tmp_path, monkeypatch
):
    if not is_capped:
        monkeypatch.setattr(blocks, "capped", lambda scales, fresh: scales)
    task, run = WithOptimizer(kind), tiny_run(inner_state="keep")
    member = SoloMember(task, run, tmp_path, PadsThenForges(key, *PADDINGS[padding]))
    member.train()
    presented = member.present(member.train())
    auditor = MemberAudits(task, run, "auditor", tmp_path)
    found = audit(auditor, tmp_path, presented, open_all=member.open_all)
    assert found.wrong_step == (3 if is_capped else None)


def test_huge_blocks_do_not_let_a_false_sketch_pass():
    flags = tiny_run().format
    honest = torch.cat([torch.full((3 * sketches.BLOCK_VALUES,), 1e20), torch.ones(64)])
    claimed = sketches.sketch({"residual/w": honest}, bytes(32), flags)
    assert sketches.is_sketch_of(claimed, {"residual/w": honest}, bytes(32), flags)
    forged = honest.clamp(min=30)
    assert not sketches.is_sketch_of(claimed, {"residual/w": forged}, bytes(32), flags)
