"""Which settings of a transformers or peft model count, and how export and verify check them."""

import json

import peft
import pytest
import tokenizers
import torch
import transformers

import torchbft
from checks import raises
from framework_members import SAMPLES, tiny_gpt2
from torchbft.cli.main import main
from torchbft.net.ports import free_ports
from torchbft.node.differences import DifferenceWatch
from torchbft.primitives import formats
from torchbft.primitives.configuration import ACCEPT_VARIABLE, load_configuration
from torchbft.primitives.errors import ConfigError
from torchbft.pytorch.export.configuration import _of_files, save_configuration
from torchbft.pytorch.export.saved_form import ModelConfig
from torchbft.pytorch.solo import local_run
from torchbft.storage.run_archive import archive_previous_run
from torchbft.verify.run import verify


def adapted(base=(), **settings):
    model = tiny_gpt2()
    model.config.update(dict(base))
    usual = {"lora_alpha": 16, "target_modules": ["c_attn"], "fan_in_fan_out": True}
    return peft.get_peft_model(model, peft.LoraConfig(**usual | settings))


def tokenizer_with(words="abc", **settings):
    model = tokenizers.models.WordLevel({word: at for at, word in enumerate(words)}, "a")
    backend = tokenizers.Tokenizer(model)
    return transformers.PreTrainedTokenizerFast(tokenizer_object=backend, **settings)


@pytest.mark.parametrize(
    ("model", "tokenizer", "named"),
    [
        ({"lora_alpha": 64}, {}, "lora_alpha is 16 here, but 64"),
        ({"use_rslora": True}, {}, "use_rslora is false here, but true"),
        ({"alpha_pattern": {"c_attn": 4}}, {}, "alpha_pattern"),
        ({"base": {"activation_function": "relu"}}, {}, "activation_function"),
        ({"base": {"id2label": {0: "no", 1: "yes"}}}, {}, "id2label"),
        ({}, {"words": "acb"}, "vocabulary"),
        ({}, {"chat_template": "{{ messages }}"}, "chat_template"),
        ({"lora_alpha": 16.0, "lora_dropout": 0.3, "target_modules": ".*c_attn"}, {}, None),
        ({"base": {"_name_or_path": "/models/a", "use_cache": False, "newer": 1}}, {}, None),
        ({}, {"padding_side": "left", "pad_token": "b"}, None),
    ],
)
def test_only_what_decides_the_function_differs(model, tokenizer, named, tmp_path):
    own = DifferenceWatch(local_run(), lambda *_: None)
    save_configuration(adapted(), tokenizer_with(), tmp_path)
    own.announce(tmp_path)
    other = DifferenceWatch(local_run(), lambda _, message: own.on_message("b", message[1:]))
    save_configuration(adapted(**model), tokenizer_with(**tokenizer), tmp_path)
    other.announce(tmp_path)
    other.on_connected("a")
    assert [str(named) in text for text in own.new_warnings()] == [True] * bool(named)


def settings_of(table, version=6):
    config = ModelConfig("transformers", {"config.json": json.dumps(table)})
    return _of_files(config, formats.of(version))


@pytest.mark.parametrize(
    ("key", "first", "second", "are_equal"),
    [
        ("model_type", "qwen2_vl", "qwen2_vl_vision", True),
        ("model_type", "llama", "gemma", False),
        ("layers_block_type", ["mamba", "hybrid"], ["linear_attention", "hybrid"], True),
        ("layers_block_type", ["mamba", "hybrid"], ["hybrid", "mamba"], False),
        ("use_mamba_kernels", True, False, True),
        ("backend", "auto", "torch", True),
        ("conv_kernel", 3, 4, False),
    ],
)
def test_spellings_and_kernels_do_not_count(key, first, second, are_equal):
    own, other = (settings_of({"part_config": {key: value}}) for value in (first, second))
    assert (own == other) == are_equal


def test_version_5_keeps_the_spelling_that_it_has_signed():
    assert settings_of({"layer_types": ["mamba"]}, 5) == {"config.json: layer_types": '["mamba"]'}


def test_an_accepted_difference_is_not_compared(tmp_path, monkeypatch):
    save_configuration(adapted(), None, tmp_path)
    usual = load_configuration(tmp_path)
    monkeypatch.setenv(ACCEPT_VARIABLE, "alpha, n_head,adapter_config.json: r,")
    save_configuration(adapted(), None, tmp_path)
    dropped = usual.keys() - load_configuration(tmp_path).keys()
    assert dropped == {"config.json: n_head", "adapter_config.json: r"}


def test_too_many_settings_are_reported(tmp_path, caplog):
    save_configuration(adapted({f"setting_{x}": x for x in range(500)}), None, tmp_path)
    assert "only the first" in caplog.text


@pytest.mark.slow
def test_a_restart_an_export_and_verify_hold_to_the_signed_configuration(tmp_path, capsys):
    def train(model, stop=None):
        optimizer = torch.optim.SGD([x for x in model.parameters() if x.requires_grad], 0.1)
        with torchbft.join("run.toml", model, optimizer, private=True) as swarm:
            for batch in swarm.batches(SAMPLES):
                if swarm.round == stop:
                    break
                model(**batch).loss.backward()
                optimizer.step()

    init = f"init --name a --port {free_ports(1)[0]} --private --rounds 3 --inner-steps 2"
    assert main(init.split()) == 0
    train(adapted(), stop=2)
    assert verify(tmp_path).checked["signed model configurations"] == 1
    capsys.readouterr()
    assert main(["export", "--round", "0", "--out", "right"]) == 0
    assert "setting" not in capsys.readouterr().err
    assert json.loads((tmp_path / "right/adapter_config.json").read_text())["lora_alpha"] == 16

    stored = tmp_path / "peers/a/model_config.json"
    right = stored.read_text()
    stored.write_text(json.dumps(json.loads(right) | {"module": "base_model."}))
    assert "signed model configurations" not in verify(tmp_path).checked
    stored.write_text(right.replace("lora_alpha", "misspelled"))
    assert main(["export", "--round", "0", "--out", "lacking"]) != 0
    assert main(["export", "--round", "0", "--out", "lacking", "--trust-config"]) == 0
    assert "signed as 16" in capsys.readouterr().err

    with raises(ConfigError, "configuration-differs"):
        train(adapted(lora_alpha=64))
    assert [problem.code for problem in verify(tmp_path).problems] == ["configuration-differs"]
    assert main(["export", "--round", "0", "--out", "wrong"]) != 0
    assert not (tmp_path / "wrong").exists()


def test_the_next_run_in_a_directory_finds_its_configuration(tmp_path):
    archive_previous_run(tmp_path, b"a" * 32)
    save_configuration(adapted(), None, tmp_path)
    archive_previous_run(tmp_path, b"b" * 32)
    assert load_configuration(tmp_path)
