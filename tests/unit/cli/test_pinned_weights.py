"""``init --weights`` pins the root that the members' own model has with those weights."""

import dataclasses
from contextlib import nullcontext
from pathlib import Path

import pytest
import torch
from msgspec.structs import replace
from safetensors.torch import save_file, save_model
from torch import nn

from checks import raises
from torchbft import join, save_weights
from torchbft.net.ports import free_ports
from torchbft.node.model_store import ModelStore
from torchbft.primitives.errors import ConfigError, HaltError, StorageError
from torchbft.primitives.runspec import load_run
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.runfile.runnable import check_runnable
from torchbft.storage.payloads import PayloadStore
from torchbft.tensors.pipeline import UpdatePipeline


def build(seed=0):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4), nn.Linear(4, 1))
    model[2].weight = model[0].weight
    return model


@pytest.fixture
def init(torchbft, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    port = free_ports(1)[0]
    return lambda *more: torchbft("init", "--name", "a", "--port", port, "--private", *more)


def is_pinned(model):
    run = load_run(Path("run.toml"))
    return run.task.start_root == initial_state(model, run).root().hex()


@pytest.mark.parametrize("save", [save_weights, lambda model, path: save_model(model, path)])
@pytest.mark.parametrize(
    ("options", "dtype"),
    [
        ((), torch.float32),
        (("--weights-dtype", "bfloat16"), torch.bfloat16),
        (("--local", "2.weight", "--rule", "centred_clipping"), torch.float32),
    ],
)
def test_the_root_is_that_of_the_model(init, save, options, dtype):
    save(build(), "w.safetensors")
    assert init("--weights", "w.safetensors", *options).code == 0
    assert is_pinned(build().to(dtype))
    assert not is_pinned(build(seed=1).to(dtype))


def test_a_transformers_directory_with_shards_and_ties(init):
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2, "vocab_size": 32}
    model = LlamaForCausalLM(LlamaConfig(**sizes, num_hidden_layers=1, tie_word_embeddings=True))
    model.save_pretrained("llama", max_shard_size=1000)
    assert len([*Path("llama").glob("*.safetensors")]) > 1
    assert init("--weights", "llama").code == 0
    assert is_pinned(model)


def test_bad_weights_are_named_and_nothing_is_written(init):
    Path("text.safetensors").write_text("not weights")
    torch.save(build().state_dict(), "pickled.pt")
    save_file({"weight": torch.tensor([1.0, torch.inf])}, "infinite.safetensors")
    save_file({}, "empty.safetensors")
    Path("directory").mkdir()
    for path in ("absent", "pickled.pt", "directory", *map(str, Path().glob("*.safetensors"))):
        init("--weights", path).assert_error("bad-weights", path)
    init("--weights", "absent", "--weights-dtype", "int4").assert_error("bad-weights", "int4")
    init("--weights-dtype", "float32").assert_error("conflicting-options", "--weights")
    init("--weights", "absent", "--task", "digits").assert_error("conflicting-options")
    assert not Path("run.toml").exists()
    assert not Path("peers").exists()


def test_the_pin_outlasts_a_new_seed_but_not_other_local_tensors(init):
    save_weights(build(), "w.safetensors")
    init("--weights", "w.safetensors")
    run = load_run(Path("run.toml"))
    check_runnable(replace(run, seed="11" * 32))
    with raises(ConfigError, "stale-start-root"):
        check_runnable(replace(run, training=replace(run.training, local=("3",))))


def test_another_model_is_rejected_before_anything_is_fetched(init):
    save_weights(build(), "new/w.safetensors")
    init("--weights", "new/w.safetensors")
    Path("peers/a/weights.safetensors").unlink()
    model = nn.Linear(2, 1)
    with raises(ConfigError, "model-mismatch") as caught:
        join("run.toml", model, torch.optim.SGD(model.parameters()), private=True)
    caught.match("3 float32 values in 2 tensors")
    assert not Path("peers/a/node.log").exists()


@pytest.mark.parametrize("extra", ["outer_momentum_D", "parameters_D", "cursor", ""])
def test_a_fetched_start_state_must_hold_only_its_weights(init, extra, tmp_path):
    save_weights(build(), "w.safetensors")
    init("--weights", "w.safetensors")
    run = load_run(Path("run.toml"))
    state = initial_state(build(), run)
    state = dataclasses.replace(state, **({extra: getattr(state, extra) + 1} if extra else {}))
    run = replace(run, task=replace(run.task, start_root=state.root().hex()))
    store = ModelStore(run, UpdatePipeline.from_run(run), tmp_path, PayloadStore(tmp_path / "p"))
    store.expect(state.layout)
    with raises(HaltError, "initial-weights-mismatch") if extra else nullcontext():
        store.adopt(state)
    assert store.ready == (not extra)


@pytest.mark.integration
@pytest.mark.slow
def test_the_founder_starts_from_the_pinned_weights_whatever_its_model_holds(init):
    save_weights(build(), "w.safetensors")
    init("--weights", "w.safetensors")
    other = build().bfloat16()
    with raises(ConfigError, "model-mismatch") as caught:
        join("run.toml", other, torch.optim.SGD(other.parameters()), private=True)
    caught.match(r"0\.bias is a bfloat16\[4\] parameter here, but a float32")
    model = build(seed=1)
    model[3].bias.detach().fill_(torch.nan)  # as after to_empty
    with join("run.toml", model, torch.optim.SGD(model.parameters()), private=True):
        assert is_pinned(model)


def test_saving_weights_below_a_file_is_a_storage_error(tmp_path):
    (tmp_path / "notes").write_text("kept")
    with raises(StorageError, "disk-error"):
        save_weights(build(), tmp_path / "notes" / "start.safetensors")
    assert (tmp_path / "notes").read_text() == "kept"
