"""An export of a real run has all that ``from_pretrained`` and ``serve`` need."""

import json
import shutil
import warnings

import pytest
import torch
from torch.utils.data import TensorDataset

import tiny_models
from checks import raises
from torchbft import join
from torchbft.inference.checkpoint import find_model
from torchbft.inference.models import Served
from torchbft.net.ports import free_ports
from torchbft.primitives.configuration import entries_of
from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.pytorch.export.configuration import has_other_template, tokenizer_settings
from torchbft.pytorch.export.model_config import MODEL_CONFIG, load_model_config, save_model_config

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("warm_children")]

TRAINED = "{% for m in messages %}[{{ m.content }}]{% endfor %}"
IDS = torch.randint(256, (8, 6), generator=torch.Generator().manual_seed(0))


@pytest.fixture
def export(torchbft, tmp_path, monkeypatch):
    """Train as the only member of a run, and return the directory of the export."""

    def train(model, loss, **options):
        monkeypatch.chdir(tmp_path)
        settings = "--rounds", 1, "--private", "--inner-steps", 2, "--batch-size", 4
        assert (
            torchbft(
                "init", "--name", "a", "--host", "127.0.0.1", "--port", free_ports(2)[0], *settings
            ).code
            == 0
        )
        optimizer = torch.optim.SGD([x for x in model.parameters() if x.requires_grad], lr=0.5)
        with (
            warnings.catch_warnings(action="ignore"),
            join("run.toml", model, optimizer, **options) as swarm,
        ):
            for (ids,) in swarm.batches(TensorDataset(IDS)):
                optimizer.zero_grad()
                loss(ids).backward()
                optimizer.step()
        assert torchbft("verify", ".").code == 0
        assert torchbft("export", ".", "--json").data["unchecked"] == []
        return tmp_path / "export"

    return train


def serve(directory, tokenizer=""):
    shutil.rmtree(scratch := directory.with_name("scratch"), ignore_errors=True)
    scratch.mkdir()
    return Served.load(find_model(str(directory), scratch, str(tokenizer)))


@pytest.fixture
def adapted(transformers, peft, tmp_path):
    base = transformers.AutoModelForCausalLM.from_pretrained(
        tiny_models.save("Llama", tmp_path / "base")
    )
    return peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM"))


def test_an_adapter_is_served_as_it_was_trained(export, adapted, transformers, tmp_path):
    adapted.generation_config.update(eos_token_id=[256, 7], do_sample=True, temperature=0.3)
    tokenizer = tiny_models.tokenizer(TRAINED)
    tokenizer(["a", "bcd"], padding=True, truncation=True, max_length=2)
    directory = export(adapted, lambda ids: adapted(ids, labels=ids).loss, tokenizer=tokenizer)
    assert transformers.AutoTokenizer.from_pretrained(directory).chat_template == TRAINED
    generator = serve(directory).generator
    assert (generator.tokenizer.chat_template, generator.end_tokens) == (TRAINED, {256, 7})
    assert (generator.sampling_defaults, len(generator.encode("abcd"))) == ({"temperature": 0.3}, 4)
    with raises(ConfigError, "tokenizer-differs"):
        serve(directory, tmp_path / "base")
    (directory / "chat_template.jinja").write_text(tiny_models.TEMPLATE)
    with raises(ConfigError, "tokenizer-differs"):
        serve(directory)


def test_an_adapter_whose_template_is_unknown_needs_one_named(export, adapted, tmp_path):
    directory = export(adapted, lambda ids: adapted(ids, labels=ids).loss)
    with raises(ConfigError, "unknown-template"):
        serve(directory)
    assert serve(directory, tmp_path / "base").generator.tokenizer.chat_template


@pytest.mark.parametrize("has_adapter", [False, True])
def test_a_sentence_model_keeps_its_pooling(export, peft, has_adapter, tmp_path):
    from sentence_transformers import SentenceTransformer
    from sentence_transformers.sentence_transformer import modules

    encoder = modules.Transformer(str(tiny_models.save("DistilBert", tmp_path / "base")))
    parts = [encoder, modules.Pooling(32, "max"), modules.Dense(32, 5), modules.Normalize()]
    settings = {"prompts": {"query": "Find: "}, "default_prompt_name": "query"}
    model, texts = SentenceTransformer(modules=parts, device="cpu", **settings), ["one", "another"]
    if has_adapter:
        model.add_adapter(peft.LoraConfig(target_modules=["q_lin"]))
    model.max_seq_length, before = 20, model.encode(texts, convert_to_tensor=True)

    def loss(ids):
        features = {"input_ids": ids, "attention_mask": torch.ones_like(ids)}
        return model(features)["sentence_embedding"][:, 0].mean()

    directory, expected = export(model, loss), model.encode(texts, convert_to_tensor=True)
    assert not torch.allclose(before, expected, atol=1e-3)
    served = serve(directory)
    found = served.encoder.embed(served.model, served.encoder.tokens(texts))
    torch.testing.assert_close(found, expected)
    assert served.encoder.max_tokens == 20
    if not has_adapter:
        loaded = SentenceTransformer(str(directory), device="cpu")
        torch.testing.assert_close(loaded.encode(texts, convert_to_tensor=True), expected)


def test_members_store_the_same_files_wherever_their_tokenizer_is(adapted, transformers, tmp_path):
    shutil.copytree(tmp_path / "base", tmp_path / "secret")
    for name, length in ("base", 2), ("secret", 3):
        tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / name)
        tokenizer("abcd", truncation=True, max_length=length)
        save_model_config(adapted, tmp_path / name, tokenizer=tokenizer)
    first, second = (load_model_config(tmp_path / name) for name in ("base", "secret"))
    assert first == second
    assert "tokenizer.json" in first.companions


@pytest.mark.parametrize("signed", [TRAINED, None, {"default": TRAINED, "tool_use": "tools"}])
def test_a_stored_template_is_compared_with_the_signed_one(adapted, signed, tmp_path):
    entries = entries_of(tokenizer_settings(tiny_models.tokenizer(signed)))
    for template, differs in (signed, False), (tiny_models.TEMPLATE, True):
        save_model_config(adapted, tmp_path, tokenizer=tiny_models.tokenizer(template))
        assert has_other_template(load_model_config(tmp_path), entries) == differs


@pytest.mark.parametrize("name", ["../vocab.txt", "/vocab.txt", "model.py", "model.safetensors"])
def test_another_member_cannot_add_any_file(name, tmp_path):
    config = {"library": "transformers", "files": {}, "companions": {name: ""}}
    (tmp_path / MODEL_CONFIG).write_text(json.dumps(config))
    with pytest.raises(DecodeError):
        load_model_config(tmp_path)
