"""Kept optimizer state across restarts and void rounds, and copies of the weights in it."""

import errno
import itertools
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn import functional

import torchbft
from audit_tasks import SAMPLES, Plain
from checks import raises
from optimizer_zoo import (
    HALF_PRECISION,
    OPTIMIZERS,
    SCHEDULE_FREE,
    Delegate,
    MasterSGD,
    dtype_for,
    two_optimizers,
)
from paced_link import ScriptedNode
from plain_member import take_step, train
from round_driver import CRASHES, RoundDriver
from small_runs import run_of
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.machine import SAVE_EVERY
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.links.base import RoundStart
from torchbft.pytorch.round import state_files
from torchbft.pytorch.round.gradients import GradientWatch
from torchbft.pytorch.round.local_round import LocalRound
from torchbft.pytorch.round.model_sync import ModelSync
from torchbft.pytorch.round.optimizers.optimizer_state import optimizer_chain
from torchbft.pytorch.round.optimizers.peak_rates import RATES_FILE
from torchbft.pytorch.round.step_hooks import StepHooks
from torchbft.pytorch.session import Swarm
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.pytorch.solo import SoloNode
from torchbft.pytorch.train import train_with
from torchbft.storage import save_pace

STEPS, ROUNDS, BATCH = 4, 4, 4
MASK = "mask:parts=3,keep=0.5,dense=8"
COPYING = ["master", "eager master", "wrapped master", "lookahead", *SCHEDULE_FREE]


def kept_run(codec="float32", version=3, rate=0.7, **settings):
    training = {"inner_steps": STEPS, "rounds": ROUNDS, "batch_size": BATCH, "inner_state": "keep"}
    tables = {"outer": {"learning_rate": rate, "momentum": 0.0}, "aggregation": {"rule": "mean"}}
    return run_of(codec=codec, version=version, **training | tables | settings)


def build(kind="adamw"):
    torch.manual_seed(3)
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3)).to(dtype_for(kind))


def weights(model):
    """In the order of the agreed state."""
    return torch.cat([p.detach().flatten() for _, p in sorted(model.named_parameters())]).double()


def loss(model, batch):
    x, y = batch
    return functional.cross_entropy(model(x.to(model[0].weight.dtype)).float(), y)


def batch(points, index):
    start = index * BATCH % len(points)
    return points[start : start + BATCH]


def driver(points, folder, kind="adamw", run=None):
    parts = partial(build, kind), partial(batch, points), folder, OPTIMIZERS[kind], loss
    return RoundDriver(run or kept_run(), *parts)


@pytest.mark.covering
@pytest.mark.parametrize("crash", CRASHES)
@pytest.mark.parametrize(
    ("kind", "codec"),
    [*((kind, "float32") for kind in OPTIMIZERS), ("master", MASK), ("AdamWScheduleFree", MASK)],
)
def test_a_restarted_member_sends_the_same_bytes(kind, codec, crash, points, tmp_path, caplog):
    run = kept_run(codec, rounds=3)
    expected = driver(points, None, kind, run).payloads()
    assert driver(points, tmp_path, kind, run).payloads(crash) == expected
    assert not caplog.records
    assert driver(points, None, kind, run).payloads("between rounds") != expected


@pytest.mark.covering
@pytest.mark.parametrize("crash", ["", "before the outcome"])
@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_a_void_round_is_repeated_from_the_state_that_it_began_with(kind, crash, points, tmp_path):
    first, second, again = driver(points, None, kind).payloads(void=(1,), rounds=3)
    assert again != second, "without saved state"
    sent = driver(points, tmp_path, kind).payloads(crash, void=(0, 2, 3), rounds=5)
    assert sent == [first] * 2 + [second] * 3


def test_a_member_that_missed_rounds_continues_from_its_last_state(points, tmp_path):
    steady, restarted = driver(points, None), driver(points, tmp_path)
    for member in (steady, restarted):
        member.decide(member.payloads(rounds=1)[0])
    restarted.restart()
    assert restarted.train().payload == steady.train().payload


def test_state_that_the_script_loads_is_used_until_there_is_saved_state(points, tmp_path):
    def pretrained(parameters):
        optimizer = OPTIMIZERS["adamw"](parameters)
        for p in optimizer.param_groups[0]["params"]:
            moments = {"exp_avg": torch.ones_like(p), "exp_avg_sq": torch.ones_like(p)}
            optimizer.state[p] = {"step": torch.tensor(100.0), **moments}
        return optimizer

    member = driver(points, tmp_path)
    member.restart(pretrained)
    member.payloads(void=(0,), rounds=2)
    member.restart(pretrained)
    member.begin()
    assert member.optimizer.state[member.model[0].bias]["step"] == 100 + STEPS


def test_a_restart_keeps_the_options_of_the_new_script(points, tmp_path):
    member = driver(points, tmp_path)
    member.payloads(rounds=1)
    member.restart(lambda p: torch.optim.AdamW(p, lr=0.5, weight_decay=0.25))
    member.begin()
    (group,) = member.optimizer.param_groups
    assert (group["lr"], group["weight_decay"], len(member.optimizer.state)) == (0.5, 0.25, 4)


@pytest.mark.parametrize("damage", ["flipped", "truncated", "empty", "other run", "other class"])
def test_an_unusable_file_gives_a_warning_and_fresh_state(damage, points, tmp_path, caplog):
    member = driver(points, tmp_path)
    member.payloads(rounds=1)
    (path,) = tmp_path.iterdir()
    assert path.stat().st_mode & 0o077 == 0
    data = bytearray(path.read_bytes())
    data[-1] ^= damage == "flipped"
    path.write_bytes(data[: {"truncated": -4, "empty": 0}.get(damage)])
    member.run = kept_run() if damage == "other run" else member.run
    member.restart(torch.optim.RMSprop if damage == "other class" else None)
    member.begin()
    assert not member.optimizer.state
    assert caplog.records


@pytest.mark.parametrize("cause", ["full disk", "object"])
def test_state_that_cannot_be_saved_is_reported_once(cause, points, tmp_path, monkeypatch, caplog):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    member = driver(points, tmp_path)
    sent = member.payloads(rounds=1)
    if cause == "object":
        member.optimizer.state["generator"] = torch.Generator()
    else:
        monkeypatch.setattr(state_files, "replace_file", fail)
    assert sent + member.payloads(rounds=3) == driver(points, None).payloads()
    assert len(caplog.records) == 1
    assert not [*tmp_path.iterdir()]


def test_a_diverged_round_leaves_no_state_behind(points, tmp_path):
    member = driver(points, tmp_path, "wrapped adamw")
    member.payloads(rounds=1)
    assert not member.train(lambda _: member.optimizer.wide[0].data.fill_(torch.inf)).payload
    member.work.settle(member.decide(b"", void=True))
    expected = bytes(member.train().payload)
    member.restart()
    assert member.train().payload == expected != b""


@pytest.mark.parametrize("settings", [{"version": 2}, {"inner_state": "reset"}])
def test_runs_that_keep_nothing_write_nothing(settings, points, tmp_path):
    driver(points, tmp_path, run=kept_run(**settings)).payloads()
    assert not [*tmp_path.iterdir()]


def test_sparse_momentum_survives_a_restart(tmp_path):
    run = kept_run()

    def momentum(restart):
        model = nn.Embedding(5, 2, sparse=True)
        state, optimizer = initial_state(model, run), torch.optim.SGD(model.parameters(), 0.1, 0.9)
        work = LocalRound(model, [optimizer], (), run, start=state, residual_folder=tmp_path)
        work.begin(RoundStart(0, None, replace(state, inner_step=STEPS * restart)))
        if not restart:
            model(torch.tensor([1, 3, 1])).sum().backward()
            optimizer.step()
            work.finish()
        return optimizer.state[model.weight]["momentum_buffer"]

    before, after = momentum(False), momentum(True)
    assert after.is_sparse
    assert torch.equal(after.to_dense(), before.to_dense())


@pytest.mark.covering(pairs=True)
@pytest.mark.parametrize("kind", COPYING)
@pytest.mark.parametrize("inner_state", ["keep", "reset"])
@pytest.mark.parametrize("codec", ["float32", MASK])
def test_a_copy_of_the_weights_does_not_undo_the_agreed_model(kind, inner_state, codec, points):
    def drift(version):
        member = driver(points, None, kind, kept_run(codec, version, inner_state=inner_state))
        member.payloads(rounds=1)
        member.state = replace(member.state, parameters_D=member.state.parameters_D + 4)
        member.train()
        return float((weights(member.model) - member.state.parameters_D).mean().abs())

    assert drift(3) < 0.05
    assert inner_state == "reset" or drift(2) > 0.1


@pytest.mark.parametrize("kind", COPYING)
def test_suspending_a_round_does_not_change_it(kind, points):
    def suspend(work):
        work.weights.suspend()
        torch.testing.assert_close(weights(work.model), agreed, atol=0.01, rtol=0)
        work.weights.unsuspend()

    steady, member = driver(points, None, kind), driver(points, None, kind)
    for each in (steady, member):
        each.payloads(rounds=1)
    agreed = member.state.parameters_D.double()
    steady.train(), member.train(suspend)
    torch.testing.assert_close(weights(member.model), weights(steady.model), atol=1e-5, rtol=0)


def alone(kind, points, indices, make=None):
    """The oracle: plain PyTorch on the batches that a ``ScriptedNode`` assigns."""
    model = build(kind)
    optimizer = (make or OPTIMIZERS[kind])(model.parameters())
    for index in indices:
        take_step(model, optimizer, batch(points, index), loss)
    getattr(optimizer, "eval", lambda: None)()
    return weights(model)


def joined(kind, points, run, folder=None, make=None, **script):
    model = build(kind)
    optimizer = (make or OPTIMIZERS[kind])(model.parameters())
    node = ScriptedNode(run, **script)
    if folder is None:
        swarm = torchbft.join(run, model, optimizer, link=node)
    else:
        swarm = Swarm(run, node, model, [optimizer], residual_folder=folder)

    @swarm.on_round
    def evaluate(_):
        agreed = weights(model)
        getattr(optimizer, "eval", lambda: None)()
        assert torch.equal(weights(model), agreed)
        getattr(optimizer, "train", lambda: None)()

    train(swarm, model, optimizer, points, loss=loss)
    assert swarm.over.status == "finished"
    getattr(optimizer, "eval", lambda: None)()
    return weights(model)


def assert_learns_alike(found, expected, kind):
    tolerance = 0.1 if dtype_for(kind) is torch.bfloat16 else 1e-4
    assert (found - expected).norm() < tolerance * (expected - weights(build(kind))).norm()


@pytest.mark.covering
@pytest.mark.parametrize("kind", OPTIMIZERS)
@pytest.mark.parametrize(
    ("training", "script", "trained"),
    [
        ({}, {}, range(16)),
        ({}, {"void": {1}}, [*range(4), *range(8, 20)]),
        ({"overlap": True}, {"delay": 2}, range(16)),
        ({"overlap": True}, {"delay": 2, "void": {1}}, [*range(4), *range(8, 20)]),
        ({"adaptive_steps": True}, {"steps": {1: 2, 2: 1}}, range(11)),
        ({"adaptive_steps": True}, {"cut": {1: 2}}, [*range(4), *range(8, 20)]),
    ],
    ids=["plain", "void", "overlap", "overlap and void", "unequal steps", "cut short"],
)
def test_one_member_trains_as_plain_pytorch(kind, training, script, trained, points, tmp_path):
    found = joined(kind, points, kept_run(rate=1.0, **training), tmp_path, **script)
    assert_learns_alike(found, alone(kind, points, trained), kind)
    assert {path.name for path in tmp_path.iterdir()} == {RATES_FILE}, "tuning needs only that"


@pytest.mark.parametrize("kind", COPYING)
def test_a_head_start_releases_the_optimizers_copy_of_the_weights(kind, points, tmp_path):
    found = joined(kind, points, kept_run(rate=1.0, overlap=True), tmp_path, delay=2)
    assert_learns_alike(found, alone(kind, points, range(16)), kind)


def test_reset_state_does_not_train_as_plain_pytorch(points):
    found = joined("adamw", points, kept_run(rate=1.0, inner_state="reset"))
    with pytest.raises(AssertionError):
        assert_learns_alike(found, alone("adamw", points, range(16)), "adamw")


@pytest.mark.parametrize("kind", HALF_PRECISION)
def test_progress_below_the_rounding_step_accumulates(kind, points):
    def make(parameters):
        return HALF_PRECISION[kind](parameters, lr=5e-4)

    def error(inner_state):
        run = kept_run(rate=1.0, rounds=40, inner_steps=2, inner_state=inner_state)
        return (joined(kind, points, run, make=make) - expected).norm()

    expected = alone(kind, points, range(80), make)
    assert error("keep") < 0.2 * error("reset")


@pytest.mark.parametrize("version", [2, 3])
def test_schedule_free_weights_need_consent_where_they_stay_local(version, caplog, monkeypatch):
    run, model = kept_run(version=version), build()
    optimizer = OPTIMIZERS["AdamWScheduleFree"](model.parameters())
    if version == 2:
        with raises(ConfigError, "average-not-agreed"):
            torchbft.join(run, model, optimizer, link=SoloNode(run))
        monkeypatch.setenv("TORCHBFT_ACCEPT_DIFFERENCES", "AdamWScheduleFree")
    with torchbft.join(run, model, optimizer, link=SoloNode(run)) as swarm:
        assert not caplog.records
        swarm.begin()
        assert optimizer.param_groups[0]["train_mode"]


def test_load_agreed_shows_the_averaged_weights_and_changes_no_later_step(points):
    def show(work):
        if not work.batches:
            work.weights.unshift()
            assert torch.equal(weights(work.model), member.state.parameters_D.double())
            work.weights.unsuspend()

    member = driver(points, None, "AdamWScheduleFree")
    member.begin = lambda: (RoundDriver.begin(member), show(member.work))
    assert member.payloads() == driver(points, None, "AdamWScheduleFree").payloads()


def test_an_optimizer_of_a_copy_of_the_model_is_still_rejected():
    run = kept_run()
    with raises(ConfigError, "foreign-parameters"):
        torchbft.join(run, build(), MasterSGD(build().parameters()), link=SoloNode(run))


def test_a_task_keeps_its_state_across_a_restart(tmp_path):
    class Steady(Plain):
        def learning_rate(self, step):
            return 0.02 / (1 + step)

    class Crashing(Steady):
        def loss(self, model, batch, rng):
            if next(calls) == 2 * STEPS + 1:
                raise KeyboardInterrupt
            return super().loss(model, batch, rng)

    class Lasting(SoloNode):
        def leave(self):
            pass

    def root(task, node, folder):
        return train_with(task, node, run, peer=node.peer, folder=folder).state.root()

    run, roots = kept_run(samples=SAMPLES), []
    for folder in (tmp_path, None):
        calls, node = itertools.count(), Lasting(run)
        with pytest.raises(KeyboardInterrupt):
            root(Crashing(), node, folder)
        roots.append(root(Steady(), node, folder))
    assert roots[0] == root(Steady(), SoloNode(run), None) != roots[1]


def test_optimizers_are_found_wherever_a_wrapper_holds_them():
    inner = [torch.optim.SGD([p]) for p in build().parameters()]
    middle = Delegate(inner[0], inner[1])
    outer = torch.optim.SGD(build().parameters())
    outer.parts = SimpleNamespace(by_name={"a": [middle]}, again=outer, last=(inner[2], inner[0]))
    outer.trainer = type("Trainer", (), {})()
    outer.trainer.unrelated = inner[3]
    chain = optimizer_chain(outer)
    assert chain[0] is outer
    assert sorted(map(id, chain[1:])) == sorted(map(id, [middle, *inner[:3]]))


def test_gradients_are_read_from_every_wrapped_optimizer(points):
    model = build()
    optimizer = two_optimizers(model.parameters())
    watch = GradientWatch(
        [optimizer], StepHooks(), initial_state(model, kept_run()).layout, ModelSync(model)
    )
    take_step(model, optimizer, batch(points, 0), loss)
    layout = initial_state(model, kept_run()).layout
    taken = watch.take(layout, Ranks())
    assert all(taken(spec.name, slice(None)).all() for spec, _ in layout.group("parameter"))


@pytest.mark.parametrize("void", [(), (2,), (1, 3)])
def test_saving_rarely_changes_no_update_unless_a_void_round_lacks_its_file(
    points, tmp_path_factory, monkeypatch, void
):
    run = kept_run(MASK, rounds=9)
    expected = driver(points, tmp_path_factory.mktemp("a"), run=run).payloads(void=void, rounds=6)
    monkeypatch.setenv(SAVE_EVERY, "2")
    rare = driver(points, folder := tmp_path_factory.mktemp("b"), run=run)
    assert (rare.payloads(void=void, rounds=6) == expected) == (void != (1, 3))
    assert rare.work.kept.files.load(99).header.inner_step == (6 - len(void)) // 2 * 2 * STEPS
    assert not [*folder.glob("residual*")]
    steps = {int(state["step"]) for state in rare.optimizer.state.values()}
    assert min(steps) >= (6 - len(void)) * STEPS, "a void round does not return to an old file"


@pytest.mark.parametrize(("setting", "saved"), [("", 1), ("1", 3)])
def test_slow_saves_are_skipped_unless_an_interval_is_set(
    points, tmp_path, monkeypatch, caplog, setting, saved
):
    monkeypatch.setenv(SAVE_EVERY, setting)
    monkeypatch.setattr(save_pace, "monotonic", iter(range(99)).__next__)
    monkeypatch.setattr(save_pace, "MIN_BYTES", 0)
    member = driver(points, tmp_path, run=kept_run(MASK, rounds=9))
    member.payloads(rounds=3)
    member.restart()
    member.begin()
    assert {int(state["step"]) for state in member.optimizer.state.values()} == {saved * STEPS}
    assert ("steps old" in caplog.text) == (saved < 3)
    assert member.work.feedback.values


def test_a_restart_between_saves_has_older_moments_and_no_outdated_residual(
    points, tmp_path, monkeypatch
):
    member = driver(points, tmp_path, run=kept_run(MASK, rounds=9))
    member.payloads(rounds=1)
    monkeypatch.setenv(SAVE_EVERY, "2")
    member.restart()
    assert member.work.feedback.values, "the residual of the last round is not outdated"
    member.payloads(rounds=2)
    member.restart()
    member.begin()
    assert {int(state["step"]) for state in member.optimizer.state.values()} == {2 * STEPS}
    assert not member.work.feedback.values
