"""Exported files load in the real libraries and reproduce the agreed model's outputs.

The models train in this process. Choosing the checkpoint from a ledger is tested separately.
"""

import copy
import logging
from dataclasses import replace

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import TensorDataset

from torchbft import join
from torchbft.pytorch.model_config import MODEL_CONFIG, load_model_config, save_model_config
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.verify import signed_checkpoint as signed

TOKENS = torch.randint(1, 300, (8, 12), generator=torch.Generator().manual_seed(0))

pytestmark = pytest.mark.filterwarnings("ignore:fan_in_fan_out")


def outputs(model):
    result = model.eval()(TOKENS)
    return getattr(result, "logits", result)


@pytest.fixture
def trained(tmp_path, monkeypatch):
    """Train a model for two rounds, and make its agreed state the one that ``export`` finds."""

    def train(model):
        before = outputs(model)
        folder = tmp_path / "peers" / "a"
        folder.mkdir(parents=True)
        save_model_config(model, folder)
        run = local_run(training={"rounds": 2, "inner_steps": 2, "batch_size": 4})
        optimizer = torch.optim.Adam([p for p in model.parameters() if p.requires_grad], lr=0.01)
        swarm = join(run, model.train(), optimizer, link=SoloNode(run, samples=len(TOKENS)))
        for (batch,) in swarm.batches(TensorDataset(TOKENS)):
            optimizer.zero_grad()
            result = model(batch)
            (getattr(result, "logits", result) - 1).square().mean().backward()
            optimizer.step()
        found = signed.SignedCheckpoint(run, swarm.state, folder, True, ())
        monkeypatch.setattr(signed, "signed_checkpoint", lambda *_: found)
        assert not outputs(model).equal(before)
        return outputs(model)

    return train


def tied_model():
    model = nn.Sequential(nn.Embedding(300, 6), nn.BatchNorm1d(12), nn.Linear(6, 300))
    model[2].weight = model[0].weight
    model[2].bias.requires_grad_(False)
    return model


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_plain_model_loads_strictly_with_tied_and_frozen_weights(
    trained, torchbft, tmp_path, dtype
):
    expected = trained(tied_model().to(dtype))
    ran = torchbft("export", tmp_path, "--json")
    assert ran.data["format"] == "state_dict"
    tensors, fresh = load_file(ran.data["weights"]), tied_model().to(dtype)
    assert {k: v.dtype for k, v in tensors.items()} == {
        k: v.dtype for k, v in fresh.state_dict().items()
    }
    fresh.load_state_dict(tensors, strict=True)
    assert outputs(fresh).equal(expected)


@pytest.mark.parametrize("kind", ["gpt2", "llama"])
def test_a_transformers_model_loads_with_from_pretrained(
    trained, torchbft, tmp_path, transformers, save_model, kind
):
    auto = transformers.AutoModelForCausalLM
    model = auto.from_pretrained(save_model(kind, tie_word_embeddings=True))
    model.generation_config.max_new_tokens = 7
    expected = trained(model)
    assert torchbft("export", tmp_path, "--json").data["format"] == "transformers"
    loaded, report = auto.from_pretrained(tmp_path / "export", output_loading_info=True)
    assert not any(report.values())
    assert outputs(loaded).equal(expected)
    assert loaded.get_output_embeddings().weight is loaded.get_input_embeddings().weight
    assert loaded.generation_config.max_new_tokens == 7
    loaded.load_state_dict(load_file(tmp_path / "export/model.safetensors"), strict=True)


@pytest.mark.parametrize(
    ("method", "options", "adapter"),
    [
        ("LoraConfig", {}, "default"),
        ("LoraConfig", {"modules_to_save": ["ln_f"], "bias": "all"}, "default"),
        ("LoraConfig", {"use_dora": True, "modules_to_save": ["ln_f"]}, "weight_adapter"),
        ("IA3Config", {}, "default"),
        ("PromptTuningConfig", {"num_virtual_tokens": 3}, "default"),
    ],
    ids=["lora", "modules_to_save", "named-dora", "ia3", "prompt"],
)
def test_an_adapter_has_the_keys_that_peft_saves_and_loads_in_peft(
    trained, torchbft, tmp_path, transformers, peft, tiny_gpt2, method, options, adapter
):
    base = transformers.AutoModelForCausalLM.from_pretrained(tiny_gpt2)
    config = getattr(peft, method)(task_type="CAUSAL_LM", **options)
    model = peft.get_peft_model(base, config, adapter_name=adapter)
    expected = trained(model)
    ran = torchbft("export", tmp_path, "--json")
    assert ran.data["format"] == "peft"
    model.save_pretrained(tmp_path / "own")
    (own,) = (tmp_path / "own").rglob("adapter_model.safetensors")
    torch.testing.assert_close(load_file(ran.data["weights"]), load_file(own), rtol=0, atol=0)
    loaded = peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "export")
    assert outputs(loaded).equal(expected)


@pytest.mark.parametrize("injected", [False, True], ids=["get_peft_model", "add_adapter"])
def test_base_weights_trained_beside_an_adapter_are_exported_with_it(
    trained, torchbft, tmp_path, transformers, peft, tiny_gpt2, injected
):
    model = transformers.AutoModelForCausalLM.from_pretrained(tiny_gpt2)
    base = copy.deepcopy(model)
    if injected:
        model.add_adapter(peft.LoraConfig(task_type="CAUSAL_LM"))
    else:
        model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM"))
    model.transformer.ln_f.requires_grad_(True)
    expected = trained(model)
    assert torchbft("export", tmp_path).code == 0
    assert outputs(peft.PeftModel.from_pretrained(base, tmp_path / "export")).equal(expected)


def test_a_frozen_part_of_an_adapter_is_exported(
    trained, torchbft, tmp_path, transformers, peft, tiny_gpt2
):
    base = transformers.AutoModelForCausalLM.from_pretrained(tiny_gpt2)
    model = peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM"))
    model.transformer.h[0].attn.c_attn.lora_A.requires_grad_(False)
    expected = trained(model)
    assert torchbft("export", tmp_path).code == 0
    loaded = peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "export")
    assert outputs(loaded).equal(expected)


def test_altered_frozen_weights_are_not_exported(trained, torchbft, tmp_path, monkeypatch):
    trained(tied_model())
    found = signed.signed_checkpoint(tmp_path)
    altered = replace(found.state, initial_values={"2.bias": torch.ones(300)})
    monkeypatch.setattr(signed, "signed_checkpoint", lambda *_: replace(found, state=altered))
    assert torchbft("export", tmp_path).code == 4
    assert not (tmp_path / "export").exists()


def test_the_config_of_most_members_is_used(trained, torchbft, tmp_path, transformers, tiny_gpt2):
    model = transformers.AutoModelForCausalLM.from_pretrained(tiny_gpt2)
    trained(model)
    for name in "bcd":
        (tmp_path / "peers" / name).mkdir()
        save_model_config(model, tmp_path / "peers" / name)
    (tmp_path / "peers/d" / MODEL_CONFIG).write_text('{"library": "peft", "files": {"../x": ""}}')
    model.config.layer_norm_epsilon = 0.5
    save_model_config(model, tmp_path / "peers/a")
    assert torchbft("export", tmp_path).err.count("warning: ") == 2
    assert transformers.AutoConfig.from_pretrained(tmp_path / "export").layer_norm_epsilon == 1e-5


def test_a_plain_model_removes_the_config_of_an_earlier_model(tmp_path, transformers, tiny_gpt2):
    save_model_config(transformers.AutoModelForCausalLM.from_pretrained(tiny_gpt2), tmp_path)
    assert load_model_config(tmp_path).library == "transformers"
    save_model_config(tied_model(), tmp_path)
    assert load_model_config(tmp_path) is None


def test_a_model_with_two_adapters_gets_a_warning_instead_of_a_config(
    tmp_path, transformers, peft, tiny_gpt2, caplog
):
    base = transformers.AutoModelForCausalLM.from_pretrained(tiny_gpt2)
    model = peft.get_peft_model(base, peft.LoraConfig())
    model.add_adapter("second", peft.LoraConfig())
    save_model_config(model, tmp_path)
    assert load_model_config(tmp_path) is None
    assert [r.levelno for r in caplog.records if r.name.startswith("torchbft")] == [logging.WARNING]
