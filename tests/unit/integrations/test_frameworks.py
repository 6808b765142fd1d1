"""The Trainer, Lightning and Accelerate train exactly as the plain loop does."""

from __future__ import annotations

import dataclasses
import functools
import importlib
import sys
from collections.abc import Callable
from typing import Any

import lightning
import pytest
import torch
import transformers
from msgspec import structs
from msgspec.structs import replace

from checks import raises
from framework_members import (
    BATCH,
    RATE,
    ROUNDS,
    SAMPLES,
    STEPS,
    FrameworkMember,
    Module,
    Stream,
    hf_trainer,
    lightning_trainer,
    make_run,
    plain,
    tiny_gpt2,
    with_accelerate,
    with_lightning,
    with_trainer,
)
from thinning import further
from torchbft.errors import UnfinishedError
from torchbft.integrations.huggingface import SwarmCallback
from torchbft.primitives.errors import ConfigError, MisuseError
from torchbft.primitives.runspec import Aggregation, Metrics
from torchbft.pytorch import session
from torchbft.pytorch.links.base import RunOver
from torchbft.pytorch.solo import SoloNode
from torchbft.tensors.compression.presets import with_codec_preset

Train = Callable[[FrameworkMember], FrameworkMember]
callbacks = pytest.mark.parametrize("train", [with_trainer, with_lightning])
frameworks = pytest.mark.parametrize("train", [with_trainer, with_lightning, with_accelerate])


def assert_same_training(member: FrameworkMember, reference: FrameworkMember) -> None:
    assert member.exchanges == reference.exchanges
    assert member.rates == pytest.approx(reference.rates)
    assert member.holds_agreed_model()
    torch.testing.assert_close(member.weights(), reference.weights())


@pytest.mark.covering(pairs=True)
@frameworks
@pytest.mark.parametrize("private", [False, True], ids=["assigned", "private"])
@pytest.mark.parametrize(
    ("accumulate", "workers"), [(1, 0), pytest.param(2, 1, marks=pytest.mark.slow)]
)
def test_a_framework_reaches_the_plain_loops_model(
    train: Train, private: bool, accumulate: int, workers: int, caplog: pytest.LogCaptureFixture
) -> None:
    # The Trainer loads an accumulation window ahead. A private loader that starts a pass inside
    # one draws its seed at another point, which shifts the dropout masks.
    dropout = 0.0 if private and accumulate > 1 and train is with_trainer else 0.1
    run = make_run(private=private, accumulate=accumulate)
    metrics: list[list[dict[str, float]]] = [[], []]
    options = [{"link": SoloNode(run), "metrics": each.append} for each in metrics]
    reference = plain(FrameworkMember(run, tiny_gpt2(dropout), options=options[0]))
    settings = {"accumulate": accumulate, "workers": workers, "options": options[1]}
    member = train(FrameworkMember(run, tiny_gpt2(dropout), **settings))
    assert member.exchanges == [2, 4, 6]
    assert_same_training(member, reference)
    expected, losses = ([row["train_loss"] for row in each] for each in metrics)
    assert losses == pytest.approx(expected)
    assert not [record for record in caplog.records if record.name.startswith("torchbft")]


@pytest.mark.slow
@pytest.mark.parametrize("framework", ["trainer", "lightning"])
def test_with_a_mask_an_epoch_ends_with_the_agreed_model(framework: str) -> None:
    run = with_codec_preset(replace(make_run(), aggregation=Aggregation(codec="mask")))
    member, ends = FrameworkMember(run), []

    def record(*_: Any, **__: Any) -> None:
        ends.append(member.holds_agreed_model())

    if framework == "trainer":
        watch = type("Watch", (transformers.TrainerCallback,), {"on_epoch_end": record})
        hf_trainer(member, others=[watch()]).train()
    else:
        watch = type("Watch", (lightning.Callback,), {"on_train_epoch_end": record})
        lightning_trainer(member, others=[watch()]).fit(Module(member))
    assert ends == [True] * ROUNDS
    # A framework rounds differently, which can flip the sign that is sent for a value near zero.
    is_same = member.weights().isclose(plain(FrameworkMember(run)).weights(), atol=1e-5)
    assert is_same.float().mean() > 0.99


def test_the_comparison_notices_other_samples() -> None:
    with pytest.raises(AssertionError, match="not close"):
        assert_same_training(
            plain(FrameworkMember(make_run(private=True))), plain(FrameworkMember())
        )


@pytest.mark.slow
@callbacks
def test_a_stream_is_repeated_with_private_data(train: Train) -> None:
    run = make_run(private=True)
    assert_same_training(
        train(FrameworkMember(run, data=Stream())), plain(FrameworkMember(run, data=Stream()))
    )


@callbacks
def test_a_stream_is_rejected_with_assigned_data(train: Train) -> None:
    with raises(ConfigError, "loader-not-assignable") as caught:
        train(FrameworkMember(data=Stream()))
    assert "--private" in caught.value.hint


@pytest.mark.slow
def test_data_that_can_be_read_only_once_is_an_error() -> None:
    class Once(Stream):
        def __init__(self) -> None:
            self.samples = super().__iter__()

        def __iter__(self) -> Any:
            return self.samples

    with raises(ConfigError, "empty-dataset"):
        with_lightning(FrameworkMember(make_run(private=True), data=Once()))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("void", "train"),
    [
        (0, with_trainer),
        further(0, with_lightning),
        (0, with_accelerate),
        (ROUNDS - 1, with_trainer),
        (ROUNDS - 1, with_lightning),
        further(ROUNDS - 1, with_accelerate),
    ],
)
def test_training_lasts_longer_by_a_void_round(train: Train, void: int) -> None:
    run = make_run()
    member, reference = (
        FrameworkMember(run, options={"link": SoloNode(run, void={void})}) for _ in "ab"
    )
    assert_same_training(train(member), plain(reference))
    assert len(member.rates) == (ROUNDS + 1) * STEPS


@pytest.mark.slow
@frameworks
@pytest.mark.parametrize("done", [1, ROUNDS])
def test_a_restart_trains_the_remaining_rounds(train: Train, done: int) -> None:
    first = train(FrameworkMember())
    state = (first.swarm or first.callback.swarm).state
    state = dataclasses.replace(state, round=done, inner_step=done * STEPS)
    member = train(FrameworkMember(first.run, options={"link": SoloNode(first.run, resume=state)}))
    total = ROUNDS * STEPS
    assert member.rates == pytest.approx(
        [RATE * (1 - n / total) for n in range(done * STEPS, total)]
    )
    assert member.holds_agreed_model()


@pytest.mark.slow
@frameworks
def test_an_exception_leaves_the_run_with_the_agreed_model(train: Train) -> None:
    def fail(member: FrameworkMember) -> None:
        if len(member.rates) == STEPS + 1:
            raise ZeroDivisionError

    member = FrameworkMember(after_step=fail)
    with pytest.raises(ZeroDivisionError):
        train(member)
    assert not member.options["link"].swarm.active
    assert member.exchanges == [STEPS]
    assert member.holds_agreed_model()


@pytest.mark.slow
@callbacks
def test_a_vote_to_stop_ends_training_inside_a_round(train: Train) -> None:
    def vote(member: FrameworkMember) -> None:
        if len(member.rates) == STEPS + 1:
            member.callback.stop()

    member = train(FrameworkMember(after_step=vote))
    assert len(member.rates) == STEPS + 1
    assert member.callback.swarm.over.status == "finished"
    assert member.holds_agreed_model()


@pytest.mark.slow
@callbacks
def test_another_batch_size_is_replaced_by_the_runs(
    train: Train, caplog: pytest.LogCaptureFixture
) -> None:
    run = make_run(accumulate=2)
    assert_same_training(train(FrameworkMember(run, batch_size=3)), plain(FrameworkMember(run)))
    assert "Using the run's settings" in caplog.text


@pytest.mark.slow
@callbacks
def test_smaller_batches_with_more_accumulation_are_kept(train: Train) -> None:
    member = FrameworkMember(model=tiny_gpt2(dropout=0.0), batch_size=BATCH // 2, accumulate=2)
    sizes: list[int] = []
    member.model.lm_head.register_forward_hook(lambda _, __, out: sizes.append(len(out)))
    assert_same_training(train(member), plain(FrameworkMember(model=tiny_gpt2(dropout=0.0))))
    assert sizes == [BATCH // 2] * 2 * STEPS * ROUNDS


@pytest.mark.slow
@callbacks
def test_private_data_keeps_its_own_batch_size(
    train: Train, caplog: pytest.LogCaptureFixture
) -> None:
    run = make_run(private=True)
    assert_same_training(
        train(FrameworkMember(run, batch_size=3)), plain(FrameworkMember(run, batch_size=3))
    )
    assert "keeps its own settings" in caplog.text


def test_a_wrong_option_or_an_early_vote_fails_at_once() -> None:
    with pytest.raises(TypeError, match="nmae"):
        SwarmCallback(make_run(), nmae="m0")
    with pytest.raises(ConfigError):
        SwarmCallback("missing.toml")
    with raises(MisuseError, "not-started"):
        SwarmCallback(make_run()).stop()


@pytest.mark.parametrize(
    ("extra", "library"), [("huggingface", "transformers"), ("lightning", "lightning.pytorch")]
)
def test_a_missing_framework_names_the_extra_to_install(
    extra: str, library: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delitem(sys.modules, f"torchbft.integrations.{extra}")
    monkeypatch.setitem(sys.modules, library, None)
    with pytest.raises(ImportError, match=rf"pip install '\.\[{extra}\]'"):
        importlib.import_module(f"torchbft.integrations.{extra}")


def test_a_callback_passes_its_loss_function_to_the_session_once_training_starts() -> None:
    run = make_run()
    trainer = hf_trainer(FrameworkMember(run, tiny_gpt2(), options={"link": SoloNode(run)}))
    (callback,) = (x for x in trainer.callback_handler.callbacks if isinstance(x, SwarmCallback))
    callback.score_with(torch.nn.MSELoss(), [])
    with raises(MisuseError, "bad-loss-function"):
        trainer.train()


@frameworks
def test_kept_optimizer_state_survives_a_restart(
    train: Train, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Lasting(SoloNode):
        def leave(self) -> None:
            pass

    def crash(member: FrameworkMember) -> None:
        if len(member.rates) == STEPS + 1:
            raise InterruptedError

    def restarted(folder: object) -> torch.Tensor:
        monkeypatch.setattr(session, "Swarm", functools.partial(swarm, residual_folder=folder))
        options = {"link": Lasting(run)}
        crashing = FrameworkMember(run, options=options, after_step=crash)
        with pytest.raises(InterruptedError):
            train(crashing)
        (crashing.swarm or crashing.callback.swarm).leave()
        return train(FrameworkMember(run, options=options)).weights()

    run, swarm = make_run(), session.Swarm
    run = replace(run, training=replace(run.training, inner_state="keep"))
    expected = plain(FrameworkMember(run)).weights()
    torch.testing.assert_close(restarted(tmp_path_factory.mktemp("member")), expected)
    assert not torch.allclose(restarted(None), expected)


class Validated(Module):
    def val_dataloader(self):
        return self.member.loader()

    def validation_step(self, batch):
        self.log_dict({"val_loss": self.model(**batch).loss, "val/dice": 0.5}, batch_size=1)


@pytest.mark.parametrize(
    ("train", "names"),
    [
        (lambda x: hf_trainer(x, eval_strategy="epoch").train(), {"eval_loss"}),
        (lambda x: lightning_trainer(x).fit(Validated(x)), {"val_loss", "val/dice"}),
    ],
    ids=["trainer", "lightning"],
)
def test_every_evaluation_is_shared_before_the_link_closes(train, names):
    run = structs.replace(make_run(), metrics=Metrics())
    member = FrameworkMember(run)
    link, calls = member.options["link"], []
    report, leave = link.report_metrics, link.leave
    link.report_metrics = lambda *args, **how: (calls.append(args[0]), report(*args, **how))
    link.leave = lambda: (calls.append("leave"), leave())
    train(member)
    assert calls == [*range(run.training.rounds), "leave"]
    last = member.callback.swarm.site_metrics()
    assert (last.summary.keys(), last.samples) == (names, {"peer-00": len(SAMPLES)})


@frameworks
def test_a_run_that_halts_raises_with_the_agreed_model_loaded(train: Train) -> None:
    member = FrameworkMember()
    link = member.options["link"]
    outcome = link.outcome
    link.outcome = lambda n: (
        RunOver("halted", "no quorum", link.swarm._rounds.state) if n else outcome(n)
    )
    with raises(UnfinishedError, "halted") as caught:
        train(member)
    assert caught.value.over.state.inner_step == STEPS
    assert member.holds_agreed_model()
