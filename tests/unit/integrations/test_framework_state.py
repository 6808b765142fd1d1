"""A member that restarts or skips steps logs, evaluates, saves and stops as its framework does."""

import dataclasses
import functools
import os
from pathlib import Path

import pytest
import torch
import transformers
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from msgspec.structs import replace
from torch.utils.data import DataLoader

import framework_members as members
from framework_members import BATCH, SAMPLES, STEPS, FrameworkMember
from paced_link import ScriptedNode
from torchbft.integrations.state_file import FrameworkStateFile, decode_state, is_storable
from torchbft.primitives.runspec import Audit, Outer
from torchbft.pytorch import session

pytestmark = pytest.mark.slow

ROUNDS = 6
SCORES = [0.0, 0.5, 0.25, 0.75, 0.5, 1.0, 1.0]
"""By completed rounds. With a patience of 3, training stops after the fifth."""
SWARM = session.Swarm


class Node(ScriptedNode):
    """Outlives its trainer. After the round ``jump``, the run is two more rounds ahead."""

    jump = -1

    def leave(self):
        pass

    def outcome(self, round):
        outcome = super().outcome(round)
        if round == self.jump:
            step = outcome.state.inner_step + 2 * STEPS
            self.swarm._rounds.state = dataclasses.replace(outcome.state, inner_step=step)
        return outcome


def node_of(*, audit=False, **script):
    """One member whose outer step changes nothing, so it trains as the plain library does."""
    run = members.make_run(rounds=ROUNDS)
    training = replace(run.training, adaptive_steps="steps" in script)
    run = replace(run, training=training, outer=Outer(learning_rate=1.0, momentum=0.0))
    return Node(replace(run, audit=Audit(rate=1.0)) if audit else run, **script)


def member_of(node, crash=0):
    def step(member):
        if len(member.rates) == crash:
            raise InterruptedError

    data = SAMPLES[:1] * (len(SAMPLES) if node else BATCH * STEPS)
    node, model = node or node_of(), members.tiny_gpt2(dropout=0.0)
    return FrameworkMember(node.swarm.run, model, data, options={"link": node}, after_step=step)


@pytest.fixture
def directory(tmp_path, monkeypatch):
    monkeypatch.setattr(session, "Swarm", functools.partial(SWARM, residual_folder=tmp_path))


def with_trainer(node, crash=0, resume=None, every=0):
    """Return what a script observes. Without a node, it uses the plain library."""
    member, out = member_of(node, crash), "member" if node else "plain"
    settings = {"max_steps": ROUNDS * STEPS, "metric_for_best_model": "score"}
    for kind in ("logging", "eval", "save"):
        settings |= {f"{kind}_strategy": "steps" if every else "epoch", f"{kind}_steps": every}
    settings |= {"greater_is_better": False, "save_total_limit": None if every else 1}
    others = [transformers.EarlyStoppingCallback(3)]
    trainer = members.hf_trainer(member, others=others, load_best_model_at_end=True, **settings)
    trainer.args.output_dir, trainer.eval_dataset = out, SAMPLES[:1]
    trainer.compute_metrics = lambda _: {"score": SCORES[trainer.state.global_step // STEPS]}
    if not node:
        trainer.remove_callback(member.callback)
    trainer.train(resume_from_checkpoint=resume)
    best = trainer.state.best_model_checkpoint
    return observed(member, trainer.state.log_history, "eval_loss", best)


class Validating(members.Module):
    def training_step(self, batch):
        self.log("loss", loss := super().training_step(batch))
        return loss

    def val_dataloader(self):
        return DataLoader(SAMPLES[:1])

    def validation_step(self, batch):
        found = {"val/loss": self.model(**batch).loss, "score": SCORES[self.global_step // STEPS]}
        self.log_dict({"val/aux_loss": 0.0, **found}, batch_size=1)


def with_lightning(node, crash=0, resume=None, every=0, **settings):
    member, out = member_of(node, crash), "member" if node else "plain"
    rows, logger = vars(node).setdefault("rows", []) if node else [], CSVLogger(out)
    logger.log_metrics = lambda metrics, step: rows.append({**metrics, "step": step + 1})
    saving = {"every_n_train_steps": every, "save_top_k": -1} if every else {"monitor": "score"}
    others = [saver := ModelCheckpoint(**saving), EarlyStopping("score", patience=3)]
    settings = {"check_val_every_n_epoch": every // STEPS or 1, "max_epochs": ROUNDS} | settings
    settings |= {"log_every_n_steps": every or STEPS, "enable_checkpointing": True}
    trainer = members.lightning_trainer(member, others=others, logger=logger, **settings)
    if not node:
        trainer.callbacks.remove(member.callback)
    trainer.fit(Validating(member), ckpt_path=resume and next(Path(out).rglob("*.ckpt")))
    return observed(member, rows, "val/loss", saver.best_model_path)


def observed(member, rows, key, best):
    logged, evaluated = ({x["step"]: x[name] for x in rows if name in x} for name in ("loss", key))
    events = {"logged": [*logged], "evaluated": [x["step"] for x in rows if key in x]}
    events |= {"best": Path(best).name, "saved": sorted(os.listdir(Path(best).parent))}
    return events, {"train": logged, "eval": evaluated, "weights": member.weights()}


@functools.cache
def plain(script, **settings):
    return script(None, **settings)


def assert_same(found, expected):
    assert found[0] == expected[0]
    torch.testing.assert_close(found[1], expected[1], atol=1e-3, rtol=0)


def crashed(script):
    with pytest.raises(InterruptedError):
        script(node := node_of(), crash=3 * STEPS + 1)
    return node


scripts = pytest.mark.parametrize("script", [with_trainer, with_lightning])


@scripts
@pytest.mark.parametrize("resume", [None, True])
def test_a_restart_changes_nothing(script, resume, directory):
    node = crashed(script)
    assert_same(script(node, resume=resume), plain(script))
    assert node.swarm.stop_votes
    assert_same(script(node, resume=resume), plain(script))  # in the finished run


def test_a_damaged_state_file_loses_only_the_bookkeeping(directory):
    node = crashed(with_lightning)
    Path("lightning.state").write_text("damaged")
    assert with_lightning(node)[0]["best"] != plain(with_lightning)[0]["best"]


def test_a_crash_just_after_a_new_best_checkpoint_keeps_it(directory, monkeypatch):
    def crash(self, args, state, *_, **__):
        if state.global_step == 2 * STEPS:
            raise InterruptedError

    with monkeypatch.context() as patch, pytest.raises(InterruptedError):  # noqa: PT012
        patch.setattr(transformers.EarlyStoppingCallback, "on_save", crash)
        with_trainer(node := node_of())
    assert_same(with_trainer(node, resume="member/checkpoint-4"), plain(with_trainer))


def test_a_void_round_costs_the_trainer_no_patience(directory):
    assert with_trainer(node_of(void={2}))[0] == plain(with_trainer)[0]


@pytest.mark.parametrize(
    ("script", "audit"), [(with_trainer, True), (with_lightning, False), (with_lightning, True)]
)
def test_a_member_with_fewer_steps_logs_evaluates_and_saves(script, audit):
    node = node_of(audit=audit, steps=dict.fromkeys(range(ROUNDS), 1))
    events, values = script(node, every=2 * STEPS)
    assert events == plain(script, every=2 * STEPS)[0]
    reported = {(round + 1) * STEPS: loss for round, _, loss, _, _ in node.swarm.reports}
    assert reported == pytest.approx(values["eval"])


@scripts
def test_what_was_due_in_missed_rounds_happens_at_once(script):
    node = node_of()
    node.jump = 0
    events, _ = script(node, every=2 * STEPS)
    assert events["logged"] == events["evaluated"] == [6, 8, 12]
    assert len(events["saved"]) == 3


def test_validation_and_checkpoints_move_to_the_ends_of_rounds():
    settings = {"every": 3, "val_check_interval": 3, "check_val_every_n_epoch": None}
    events, values = with_lightning(node := node_of(), **settings)
    assert [*values["eval"]] == [4, 8, 12]
    assert sorted(int(name.split("=")[-1].split(".")[0]) for name in events["saved"]) == [4, 8, 12]
    assert [x[2] for x in node.swarm.reports] == [*values["eval"].values()]


def test_the_state_file_holds_scalars_and_survives_a_failed_write(tmp_path):
    file = FrameworkStateFile(tmp_path / "state")
    file.save(state := {"best": [torch.tensor(torch.inf, dtype=torch.float64), None]})
    file.save({"best": object()})
    assert repr(decode_state(file.read())) == repr(state)
    assert [*map(is_storable, (state, {1: 2}, [torch.ones(2)]))] == [True, False, False]
