"""The LoRA task, and what ``demo --data lora`` rejects before it creates anything."""

import json
import math
import shutil
import sys

import pytest
import torch
from safetensors.torch import load_file

from torchbft.bench.baselines import simulate
from torchbft.cli import demo
from torchbft.local.outcome import finite_loss
from torchbft.local.presets import (
    LORA_DEFAULTS,
    add_final_evaluation,
    format_loss,
    train_references,
)
from torchbft.local.swarm import SwarmPlan, create_local_run
from torchbft.primitives.telemetry import RoundEnded
from torchbft.pytorch.solo import local_run
from torchbft.pytorch.task import evaluate
from torchbft.pytorch.tasks.lora import CONTEXT, DEFAULT_TEXT, LoraFineTuning
from torchbft.report.peer_view import PeerView
from torchbft.report.run_view import RunView


@pytest.fixture(scope="module")
def task(tiny_gpt2):
    return LoraFineTuning(str(tiny_gpt2))


@pytest.mark.parametrize("kind", ["gpt2", "llama"])
def test_training_lowers_the_held_out_loss_and_moves_only_the_adapter(save_model, kind):
    task = LoraFineTuning(str(save_model(kind)))
    model = task.build_model()
    start = {name: weight.clone() for name, weight in model.state_dict().items()}
    optimizer, before = task.build_optimizer(model), evaluate(task, model)[0]
    for step in range(5):
        optimizer.zero_grad()
        task.loss(model, task.train_set[step::200], torch.Generator()).backward()
        optimizer.step()
    assert evaluate(task, model)[0] < before
    moved = {name for name, weight in model.state_dict().items() if not weight.equal(start[name])}
    assert moved == {name for name in start if "lora_" in name}


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["mask", "sparseloco"])
def test_a_compressed_run_trains_and_stores_only_the_adapter(task, codec):
    training = {"rounds": 8, "inner_steps": 2, "batch_size": 4}
    run = local_run(2, aggregation={"codec": codec}, training=training)
    result = simulate(task, run, evaluate_every=0)
    assert result.losses[-1] < evaluate(task, task.build_model())[0]
    assert all("lora_" in name for name in result.state.layout.slices)


def test_models_share_the_base_weights_but_not_the_adapter(task):
    pairs = zip(task.build_model().parameters(), task.build_model().parameters(), strict=True)
    for first, second in pairs:
        assert (first.data_ptr() == second.data_ptr()) == (not first.requires_grad)


def test_the_held_out_loss_is_the_one_that_transformers_computes(task, tiny_gpt2, transformers):
    inputs, targets = task.held_out.tensors
    windows = torch.cat([inputs, targets[:, -1:]], dim=1)
    base = transformers.AutoModelForCausalLM.from_pretrained(tiny_gpt2)
    expected = base(input_ids=windows, labels=windows).loss.item()
    assert evaluate(task, task.build_model())[0] == pytest.approx(expected, rel=1e-5)


def test_held_out_windows_are_not_trained_on(task):
    trained = {tuple(row) for row in task.train_set.tensors[0].tolist()}
    assert len(task.held_out) > 0
    assert not trained & {tuple(row) for row in task.held_out.tensors[0].tolist()}


@pytest.mark.slow
def test_a_windows_text_file_gives_the_same_samples(task, tiny_gpt2, tmp_path):
    path = tmp_path / "windows.txt"
    path.write_text(DEFAULT_TEXT.read_text(), encoding="utf-16", newline="\r\n")
    other = LoraFineTuning(str(tiny_gpt2), path)
    assert other.train_set.tensors[0].equal(task.train_set.tensors[0])


@pytest.fixture
def rejected(torchbft, tmp_path):
    """Run the demo, check that it ends as a usage error without a trace, and return the error."""

    def run(*options):
        ran = torchbft("demo", "--out", tmp_path / "run", "--data", "lora", *options)
        assert (ran.code, ran.out) == (2, ""), ran.err
        assert "\nhint: " in ran.err
        assert not (tmp_path / "run").exists()
        return ran.err.rpartition("error: ")[2]

    return run


@pytest.mark.slow
@pytest.mark.parametrize("content", [b"", b"Too short to hold anything out.", b"\0\1\2" * 9000])
def test_an_unusable_text_is_rejected(rejected, tiny_gpt2, tmp_path, content):
    (tmp_path / "mine.txt").write_bytes(content)
    assert "mine.txt" in rejected("--model", tiny_gpt2, "--text", tmp_path / "mine.txt")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["./no-such-directory", "not/a/hub name", ""])
def test_an_unknown_model_is_rejected(rejected, peft, name):
    assert repr(name) in rejected("--model", name)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "auto"), [("bert", "AutoModelForMaskedLM"), ("distilbert", "AutoModel")]
)
def test_a_model_that_is_not_causal_is_rejected(rejected, save_model, transformers, kind, auto):
    assert kind in rejected("--model", save_model(kind, getattr(transformers, auto)))


def test_a_model_without_its_output_layer_is_rejected(rejected, save_model, transformers):
    assert "lm_head" in rejected("--model", save_model("llama", transformers.AutoModel))


@pytest.mark.slow
@pytest.mark.parametrize("change", [{"vocab_size": 100}, {"n_positions": CONTEXT // 2}])
def test_a_model_too_small_for_the_tokens_is_rejected(rejected, save_model, change):
    (size,) = change.values()
    assert f" {size} " in rejected("--model", save_model("gpt2", **change))


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["pickled", "truncated", "no tokenizer", "remote code", "config"])
def test_a_damaged_or_unsafe_model_directory_is_rejected(rejected, tiny_gpt2, tmp_path, fault):
    directory = shutil.copytree(tiny_gpt2, tmp_path / "model")
    weights, config = directory / "model.safetensors", directory / "config.json"
    if fault == "pickled":
        torch.save(load_file(weights), directory / "pytorch_model.bin")
        weights.unlink()
    elif fault == "truncated":
        weights.write_bytes(weights.read_bytes()[:1000])
    elif fault == "no tokenizer":
        for path in directory.glob("tokenizer*"):
            path.unlink()
    elif fault == "remote code":
        (directory / "own.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w')")
        config.write_text(json.dumps({"model_type": "own", "auto_map": {"AutoConfig": "own.C"}}))
    else:
        config.write_text(json.dumps({"model_type": "gpt2", "n_embd": "wide"}))
    assert str(directory) in rejected("--model", directory)
    assert not (tmp_path / "ran").exists()


def test_a_missing_extra_is_named(rejected, monkeypatch):
    monkeypatch.setitem(sys.modules, "peft", None)
    assert ".[huggingface]" in rejected()


@pytest.mark.parametrize("option", ["--model", "--text"])
def test_model_and_text_are_rejected_for_other_tasks(rejected, option):
    assert option in rejected("--data", "digits", option, "anything")


def test_shards_by_class_label_are_rejected(rejected, tiny_gpt2):
    assert "--alpha" in rejected("--model", tiny_gpt2, "--alpha", 0.5)


@pytest.mark.parametrize(
    ("options", "sizes"),
    [
        ((), {"rounds": 40, "inner_steps": 20, "batch_size": 32}),
        (("--data", "lora"), LORA_DEFAULTS),
        (("--data", "lora", "--rounds", 40), LORA_DEFAULTS | {"rounds": 40}),
        (("--batch-size", 3), {"rounds": 40, "inner_steps": 20, "batch_size": 3}),
    ],
)
def test_sizes_default_by_task_and_flags_override_them(torchbft, monkeypatch, options, sizes):
    plans = []

    def interrupted(plan, *_, **__):
        plans.append(plan)
        raise KeyboardInterrupt

    monkeypatch.setattr(demo, "run_demo", interrupted)
    torchbft("demo", *options)
    assert {field: getattr(plans[0], field) for field in sizes} == sizes


@pytest.mark.slow
def test_a_diverged_reference_has_a_finite_loss_that_compares_as_worse(tiny_gpt2, tmp_path):
    plan = SwarmPlan(
        tmp_path, "lora", 4, rounds=2, inner_steps=1, batch_size=1, model=str(tiny_gpt2)
    )
    local = create_local_run(plan)
    found = train_references(local, "sign_flip", local.names[:1], 1e38)
    assert found.undefended_loss == finite_loss(math.nan) == finite_loss(math.inf)
    assert found.reference_loss < found.undefended_loss < math.inf
    assert format_loss(found.undefended_loss) == "diverged"


def test_the_final_evaluation_is_added_only_for_members_with_the_final_root(tmp_path):
    view = RunView(tmp_path, {name: PeerView(name) for name in ("final", "other")})
    for name, peer in view.peers.items():
        peer.add(RoundEnded(at=1.0, round=3, void=False, root=name))
    add_final_evaluation(view, {"root": "final", "loss": 2.5, "accuracy": 50.0})
    added = view.peers["final"].evaluations[3]
    assert (added.loss, added.accuracy) == (2.5, 0.5)
    assert not view.peers["other"].evaluations
