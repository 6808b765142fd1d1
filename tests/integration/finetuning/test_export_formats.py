"""Exported files load in the real libraries and reproduce the agreed model's outputs.

The models train in this process. Choosing the checkpoint from a ledger is tested separately.
"""

import copy
import json
from dataclasses import replace

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

import tiny_models
from exporting import outputs, pretend_signed
from torchbft.pytorch.export.model_config import MODEL_CONFIG, load_model_config, save_model_config
from torchbft.tensors.files import tensor_file
from torchbft.verify import signed_checkpoint as signed

pytestmark = pytest.mark.filterwarnings("ignore:fan_in_fan_out")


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
        ("PromptEncoderConfig", {"num_virtual_tokens": 3, "encoder_hidden_size": 8}, "default"),
        ("ShiraConfig", {"r": 2}, "default"),
    ],
    ids=["lora", "modules_to_save", "named-dora", "ia3", "prompt", "p-tuning", "shira"],
)
def test_an_adapter_has_the_keys_that_peft_saves_and_loads_in_peft(
    trained, torchbft, tmp_path, transformers, peft, save_model, method, options, adapter
):
    source = save_model("llama" if method == "ShiraConfig" else "gpt2")
    base = transformers.AutoModelForCausalLM.from_pretrained(source)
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
    pretend_signed(monkeypatch, replace(found, state=altered))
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
    assert torchbft("export", tmp_path).err.count("warning: ") == 3, (
        "one is damaged, one differs, none is signed"
    )
    assert transformers.AutoConfig.from_pretrained(tmp_path / "export").layer_norm_epsilon == 1e-5


@pytest.mark.parametrize(
    "name", ["adapter_config.json", "chat_template.jinja", "additional_chat_templates/tools.jinja"]
)
def test_an_export_is_not_mixed_with_an_earlier_models_files(
    trained, torchbft, tmp_path, transformers, tiny_gpt2, name
):
    model = transformers.AutoModelForCausalLM.from_pretrained(tiny_gpt2)
    trained(model)
    save_model_config(model, tmp_path / "peers/a", tokenizer=tiny_models.tokenizer(None))
    leftover = tmp_path / "export" / name
    leftover.parent.mkdir(parents=True)
    leftover.write_text("earlier")
    ran = torchbft("export", tmp_path, "--force")
    assert ran.code == 2
    assert name in ran.err
    assert leftover.read_text() == "earlier"
    leftover.unlink()
    assert torchbft("export", tmp_path, "--force").code == 0
    assert torchbft("export", tmp_path, "--force").code == 0, "its own files are no leftovers"


def test_a_plain_model_removes_the_config_of_an_earlier_model(tmp_path, transformers, tiny_gpt2):
    save_model_config(transformers.AutoModelForCausalLM.from_pretrained(tiny_gpt2), tmp_path)
    assert load_model_config(tmp_path).library == "transformers"
    save_model_config(tied_model(), tmp_path)
    assert load_model_config(tmp_path) is None


@pytest.mark.parametrize("injected", [False, True], ids=["get_peft_model", "add_adapter"])
def test_further_adapters_go_into_subdirectories(
    trained, torchbft, tmp_path, transformers, peft, tiny_gpt2, injected
):
    model = transformers.AutoModelForCausalLM.from_pretrained(tiny_gpt2)
    first, second = (peft.LoraConfig(r=r, init_lora_weights=False) for r in (2, 3))
    if injected:
        model.add_adapter(first)
        model.add_adapter(second, "second")
    else:
        model = peft.get_peft_model(model, first)
        model.add_adapter("second", second)
    model.set_adapter("second")
    trained(model)
    assert torchbft("export", tmp_path).code == 0
    for name, path in ("default", tmp_path / "export"), ("second", tmp_path / "export/second"):
        model.set_adapter(name)
        assert outputs(peft.AutoPeftModel.from_pretrained(path)).equal(outputs(model))
        assert len(load_file(path / "adapter_model.safetensors")) == 4
    single = tmp_path / "one.safetensors"
    assert "export-incomplete" in torchbft("export", tmp_path, "--out", single).err
    assert not single.exists()


@pytest.mark.parametrize("is_tied", [False, True])
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"target_modules": ["q_proj", "embed_tokens"]},
        {"modules_to_save": ["embed_tokens"]},
        {"trainable_token_indices": [298, 299]},
    ],
    ids=lambda options: next(iter(options), "frozen"),
)
def test_resized_embeddings_are_exported_with_an_adapter(
    trained, torchbft, tmp_path, transformers, peft, save_model, options, is_tied
):
    source = save_model("llama", vocab_size=250, tie_word_embeddings=is_tied)

    def resized():
        model = transformers.AutoModelForCausalLM.from_pretrained(source)
        model.resize_token_embeddings(300, mean_resizing=False)
        return model

    expected = trained(peft.get_peft_model(base := resized(), peft.LoraConfig(**options)))
    assert torchbft("export", tmp_path).code == 0
    assert not (fresh := resized()).lm_head.weight.equal(base.lm_head.weight)
    assert outputs(peft.PeftModel.from_pretrained(fresh, tmp_path / "export")).equal(expected)


@pytest.mark.parametrize("version", [2, 3])
@pytest.mark.parametrize("has_adapter", [False, True])
def test_a_wrapped_model_loads_with_and_without_its_wrappers(
    trained, torchbft, tmp_path, transformers, peft, tiny_gpt2, has_adapter, version
):
    model = transformers.AutoModelForCausalLM.from_pretrained(tiny_gpt2, use_cache=False)
    if has_adapter:
        model = peft.get_peft_model(model, peft.LoraConfig(modules_to_save=["ln_1"]))
    model.transformer.h[0] = checkpoint_wrapper(model.transformer.h[0])
    fresh = copy.deepcopy(wrapped := nn.Sequential(model))
    expected = trained(wrapped, version=version)
    assert torchbft("export", tmp_path).code == 0
    fresh.load_state_dict(load_file(tmp_path / "export/model.safetensors"))
    assert outputs(fresh).equal(expected)
    auto = peft.AutoPeftModel if has_adapter else transformers.AutoModelForCausalLM
    assert outputs(auto.from_pretrained(tmp_path / "export/0")).equal(expected)


def test_keys_follow_a_hook_of_state_dict(trained, torchbft, tmp_path):
    model = tied_model()
    model.register_state_dict_post_hook(lambda _, x, *__: x.update(gamma=x.pop("1.weight")))
    trained(model)
    written = load_file(torchbft("export", tmp_path, "--json").data["weights"])
    torch.testing.assert_close(written, dict(model.state_dict()), rtol=0, atol=0)


def test_a_file_that_differs_from_the_state_is_not_kept(trained, torchbft, tmp_path, monkeypatch):
    trained(tied_model())
    encode, zeros = tensor_file.encode, {"1.bias": tensor_file.TensorEntry.of(torch.zeros(12))}
    monkeypatch.setattr(tensor_file, "encode", lambda entries, rest: encode(entries | zeros, rest))
    assert "export-differs" in torchbft("export", tmp_path).err
    assert not [*(tmp_path / "export").iterdir()]


def test_a_config_cannot_name_a_directory_outside_the_export(trained, torchbft, tmp_path):
    trained(tied_model())
    plain = {"library": "state_dict", "files": {}}
    (tmp_path / "peers/a" / MODEL_CONFIG).write_text(json.dumps(plain | {"parts": {"..": plain}}))
    assert "warning: " in torchbft("export", tmp_path).err
    assert [*tmp_path.rglob("*.safetensors")] == [tmp_path / "export/model.safetensors"]
