"""The framework callbacks with overlap and with unequal steps."""

from __future__ import annotations

from collections.abc import Callable

import lightning
import pytest
import torch
import transformers
from msgspec.structs import replace

from framework_members import (
    FrameworkMember,
    Module,
    hf_trainer,
    lightning_trainer,
    make_run,
    plain,
    tiny_gpt2,
    with_lightning,
    with_trainer,
)
from paced_link import ScriptedNode
from torchbft.integrations import huggingface
from torchbft.integrations import lightning as lightning_integration
from torchbft.integrations.callback import has_foreign_hook
from torchbft.pytorch.session import Swarm

pytestmark = pytest.mark.slow


@pytest.mark.covering
@pytest.mark.parametrize("script", [with_trainer, with_lightning])
@pytest.mark.parametrize("private", [False, True])
def test_a_framework_takes_the_steps_of_a_plain_loop(
    script: Callable[[FrameworkMember], FrameworkMember], private: bool
) -> None:
    run = make_run(private=private, rounds=4)
    run = replace(run, training=replace(run.training, overlap=True, adaptive_steps=True))

    def member() -> FrameworkMember:
        link = ScriptedNode(run, steps={1: 1, 3: 1}, cut={0: 1})
        return FrameworkMember(run, tiny_gpt2(dropout=0.0), options={"link": link})

    reference, other = plain(member()), script(member())
    assert (len(other.rates), other.exchanges) == (7, reference.exchanges)
    assert other.rates == pytest.approx(reference.rates)
    assert torch.allclose(other.weights(), reference.weights(), atol=1e-5)


@pytest.mark.parametrize("script", [with_trainer, with_lightning])
@pytest.mark.parametrize("private", [False, True])
def test_a_framework_ends_a_short_round_like_a_plain_loop(script, private) -> None:
    run = make_run(private=private, rounds=4)
    run = replace(run, training=replace(run.training, short_rounds=True))

    def member() -> FrameworkMember:
        link = ScriptedNode(run, cut={0: 1, 2: 1})
        return FrameworkMember(run, tiny_gpt2(dropout=0.0), options={"link": link})

    reference, other = plain(member()), script(member())
    assert other.options["link"].stopped_short == [(0, 1), (2, 1)]
    assert other.rates == pytest.approx(reference.rates)
    assert torch.allclose(other.weights(), reference.weights(), atol=1e-5)


def test_a_per_epoch_scheduler_steps_once_in_a_short_round() -> None:
    run = make_run(rounds=4)
    run = replace(run, training=replace(run.training, short_rounds=True, inner_steps=4))
    rates = {}

    class PerEpoch(Module):
        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), lr=1.0)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]

        def on_train_batch_start(self, *_):
            rates[self.current_epoch] = self.trainer.optimizers[0].param_groups[0]["lr"]

    link = ScriptedNode(run, cut={0: 3, 2: 1})
    member = FrameworkMember(run, tiny_gpt2(dropout=0.0), options={"link": link})
    lightning_trainer(member).fit(PerEpoch(member))
    assert len(link.stopped_short) == 2
    assert rates == {0: 1.0, 1: 0.5, 2: 0.25, 3: 0.125}


@pytest.mark.parametrize("framework", ["transformers", "lightning"])
def test_with_overlap_the_agreed_model_is_loaded_only_for_a_reader(framework, monkeypatch):
    run = make_run(rounds=4)
    run = replace(run, training=replace(run.training, overlap=True))
    load, loads, seen = Swarm.load_agreed, [], []
    monkeypatch.setattr(
        Swarm, "load_agreed", lambda swarm: (loads.append(swarm.round), load(swarm))
    )

    class Reader(transformers.TrainerCallback):
        def on_epoch_end(self, *_, **__):
            seen.append(member.holds_agreed_model())

    class LightningReader(lightning.Callback):
        on_train_epoch_end = Reader.on_epoch_end

    counts, weights = [], []
    for is_read in (False, True):
        member = FrameworkMember(run, tiny_gpt2(dropout=0.0), options={"link": ScriptedNode(run)})
        if framework == "transformers":
            hf_trainer(member, others=[Reader()] * is_read).train()
        else:
            lightning_trainer(member, others=[LightningReader()] * is_read).fit(Module(member))
        counts.append(len(loads))
        weights.append(member.weights())
        loads.clear()
    assert counts[0] <= 1 < 4 <= counts[1]
    assert seen == [True] * 4
    assert torch.equal(*weights)


def test_a_librarys_callback_is_a_reader_unless_it_is_known_not_to_be():
    from trl import BEMACallback

    hooks, blind = huggingface._BETWEEN_EPOCHS, huggingface._BLIND
    assert has_foreign_hook([BEMACallback()], hooks, *blind)
    assert not has_foreign_hook([transformers.ProgressCallback()], hooks, *blind)
    member = FrameworkMember()
    for others in ([], [lightning.pytorch.callbacks.EarlyStopping("loss")]):
        trainer = lightning_trainer(member, others=others, limit_val_batches=0)
        trainer.strategy.connect(Module(member))
        assert lightning_integration._is_model_read(trainer) == bool(others)
