"""Sharded Hugging Face models give the results of ``transformers``, and hold only their shards."""

from __future__ import annotations

import itertools
import json
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import Tensor

import tiny_models
import torchbft
from checks import raises
from torchbft.attacks.parts import noise
from torchbft.inference.checkpoint import find_model, load_model, locate
from torchbft.inference.tensor_parallel.module import WRONG_PART
from torchbft.inference.tensor_parallel.sharding import (
    DEFAULT_PLAN,
    Column,
    Row,
    StoredLinear,
    model_plan,
)
from torchbft.inference.tensor_parallel.thread_group import Tamper
from torchbft.primitives.errors import ConfigError, PreconditionError, StorageError

pytestmark = pytest.mark.slow  # importing the library takes several seconds

PROMPTS = {
    "input_ids": torch.tensor([[256, 256, 5, 70, 9], [1, 2, 30, 44, 200]]),
    "attention_mask": torch.tensor([[0, 0, 1, 1, 1], [1, 1, 1, 1, 1]]),
}
GREEDY = {**PROMPTS, "max_new_tokens": 6, "do_sample": False}


@pytest.fixture(scope="module", autouse=True)
def transformers() -> Any:
    return pytest.importorskip("transformers")


def once(what: str, after: int) -> Tamper:
    """Corrupt a single message of one kind."""
    count = itertools.count()
    return lambda kind, tensor: noise(tensor) if kind == what and next(count) == after else tensor


@pytest.mark.parametrize("kind", ["Llama", "GPT2", "Bert", "DistilBert"])
def test_a_stored_model_is_correct_despite_a_byzantine_rank(kind: str, tmp_path: Path) -> None:
    plain, stored = tiny_models.build(kind), load_model(tiny_models.save(kind, tmp_path))
    plain = plain.bert if kind == "Bert" else plain
    parallel = torchbft.parallelize(stored, 4, lies={1: once("partial", 1)})
    attended = PROMPTS["attention_mask"].bool()
    with torch.no_grad():
        expected = plain(**PROMPTS)[0][attended]
        for model in (parallel, stored):
            torch.testing.assert_close(model(**PROMPTS)[0][attended], expected, atol=1e-3, rtol=0)
    assert parallel.excluded == {1: WRONG_PART}
    assert parallel.config.model_type == kind.lower()
    assert any(isinstance(layer, StoredLinear) for layer in stored.modules())


@pytest.mark.parametrize(
    ("kind", "rank", "what", "after"),
    [
        ("Llama", 0, "partial", 13),
        ("Llama", 1, "cache", 5),
        ("Llama", 2, "tape", 8),
        ("Llama", 2, "partial", 12),  # its checker is a spare, since there are only three heads
        ("GPT2", 2, "cache", 0),
        ("GPT2", 3, "partial", 9),
    ],
)
def test_greedy_output_is_that_of_plain_generate(
    kind: str, rank: int, what: str, after: int
) -> None:
    model = tiny_models.build(kind)
    parallel = torchbft.parallelize(model, 4, lies={rank: once(what, after)})
    options = GREEDY | {"max_new_tokens": 60, "eos_token_id": None}  # at least four passes
    assert torch.equal(parallel.generate(**options), model.generate(**options))
    assert parallel.excluded == {rank: WRONG_PART}


@pytest.mark.parametrize("exact", [False, True])
def test_a_spare_holds_no_shard_and_cannot_change_the_output(exact: bool) -> None:
    model = tiny_models.build("Llama")
    forged = {3: lambda kind, tensor: tensor + 1 if kind in ("partial", "cache") else tensor}
    parallel = torchbft.parallelize(model, 4, exact=exact, lies=forged)
    assert torch.equal(parallel.generate(**GREEDY), model.generate(**GREEDY))
    assert parallel.excluded == {}
    held = [{*layer.parts} for layer in parallel._members[3]._layers.values()]
    assert held == [{()}] * len(held)


def test_attention_weights_are_refused_even_after_the_first_call() -> None:
    parallel = torchbft.parallelize(tiny_models.build("Llama", attn_implementation="eager"), 4)
    parallel(**PROMPTS)
    with raises(PreconditionError, "heads-not-independent"):
        parallel(**PROMPTS, output_attentions=True)


def test_with_a_single_head_the_spares_follow_values_between_column_layers() -> None:
    model = tiny_models.build("Llama", num_key_value_heads=1)
    plan = {"*.[qkv]_proj": Column(), "*.[gu]*_proj": Column(), "*.down_proj": Row()}
    parallel = torchbft.parallelize(model, 4, plan=plan)
    ids = PROMPTS["input_ids"]
    torch.testing.assert_close(parallel(ids, use_cache=False).logits, model(ids).logits)
    assert parallel.excluded == {}


def test_without_checks_forged_cache_entries_change_the_text() -> None:
    model, lies = tiny_models.build("Llama"), {1: lambda k, t: -t if k == "cache" else t}
    parallel = torchbft.parallelize(model, 4, checked=False, lies=lies)
    assert not torch.equal(parallel.generate(**GREEDY), model.generate(**GREEDY))


@pytest.mark.parametrize(
    ("kind", "settings", "peers", "options"),
    [
        ("Llama", {}, 7, {"num_beams": 2}),
        ("Mistral", {"sliding_window": 4}, 4, {}),
        ("Qwen2", {}, 2, {"do_sample": True}),
    ],
)
def test_other_ways_to_generate_exclude_no_rank(
    kind: str, settings: dict[str, Any], peers: int, options: dict[str, Any]
) -> None:
    model = tiny_models.build(kind, **settings)
    parallel = torchbft.parallelize(model, peers)
    torch.manual_seed(3)
    expected = model.generate(**GREEDY | options)
    assert torch.equal(parallel.generate(**GREEDY | options, seed=3), expected)
    assert parallel.excluded == {}


def test_generation_computes_each_token_once() -> None:
    tokens: list[int] = []

    def watch(kind: str, tensor: Tensor) -> Tensor:
        tokens.extend([tensor.shape[1]] if kind == "partial" else [])
        return tensor

    model, options = tiny_models.build("Llama"), GREEDY | {"max_new_tokens": 12}
    torchbft.parallelize(model, 4, lies={1: watch}).generate(**options, assistant_model=model)
    assert sum(tokens) == 4 * (5 + 11)


@pytest.mark.parametrize("exact", [False, True])
def test_a_returned_cache_covers_all_heads(exact: bool) -> None:
    model, ids = tiny_models.build("GPT2"), PROMPTS["input_ids"]
    cache = torchbft.parallelize(model, 4, exact=exact)(ids[:, :4]).past_key_values
    with torch.no_grad():
        found = model(ids[:, 4:], past_key_values=cache).logits
        torch.testing.assert_close(found, model(ids).logits[:, 4:], atol=1e-2, rtol=0)


def test_an_encoder_cannot_generate() -> None:
    with raises(PreconditionError, "cannot-generate"):
        torchbft.parallelize(tiny_models.build("DistilBert"), 1).generate(**GREEDY)


def test_the_models_own_plan_is_preferred() -> None:
    assert ".model.layers.*.mlp.down_proj" in model_plan(tiny_models.build("Llama"))
    assert model_plan(tiny_models.build("GPT2")) is DEFAULT_PLAN


def test_a_rank_holds_its_shard_and_loads_more_to_take_over(tmp_path: Path) -> None:
    sizes = {"hidden_size": 256, "intermediate_size": 512, "num_hidden_layers": 1}
    heads = {"num_attention_heads": 8, "num_key_value_heads": 4}
    model = load_model(tiny_models.save("Llama", tmp_path, **sizes, **heads))
    whole = sum(each.weight.nbytes for each in model.modules() if isinstance(each, StoredLinear))
    assert sum(weight.nbytes for weight in model.model.layers.parameters()) < 0.01 * whole
    parallel = torchbft.parallelize(model, 4, lies={2: once("partial", 2)})
    parallel(**PROMPTS)
    assert 1 / 4 < parallel.weight_bytes / whole < 1 / 3
    parallel(**PROMPTS)
    assert 1 / 2 < parallel.weight_bytes / whole < 0.6  # three ranks share four heads
    (tmp_path / "model.safetensors").write_bytes(b"")
    with raises(StorageError, "weights-changed"):
        model(**PROMPTS)


def test_the_digest_depends_only_on_the_tensors(tmp_path: Path) -> None:
    path = tiny_models.save("GPT2", tmp_path) / "model.safetensors"
    before = find_model(str(tmp_path), tmp_path).digest
    tensors = {key: tensor.clone() for key, tensor in load_file(path).items()}
    save_file(tensors, path, {"format": "pt", "note": "other"})
    assert find_model(str(tmp_path), tmp_path).digest == before
    tensors["transformer.h.1.mlp.c_fc.weight"][3, 3] += 1e-6
    save_file(tensors, path)
    assert find_model(str(tmp_path), tmp_path).digest != before


def test_weights_in_another_format_are_loaded_whole(tmp_path: Path) -> None:
    model = tiny_models.build("DistilBert")
    (tiny_models.save("DistilBert", tmp_path) / "model.safetensors").unlink()
    with raises(ConfigError, "unusable-model"):
        find_model(str(tmp_path), tmp_path)
    torch.save(model.state_dict(), tmp_path / "pytorch_model.bin")
    loaded = load_model(find_model(str(tmp_path), tmp_path).path)
    assert torch.equal(loaded(**PROMPTS)[0], model(**PROMPTS)[0])


def test_an_export_without_a_tokenizer_needs_one_named(tmp_path: Path) -> None:
    tiny_models.build("GPT2").save_pretrained(export := tmp_path / "export")
    tiny_models.tokenizer().save_pretrained(words := tmp_path / "words")
    with raises(ConfigError, "no-tokenizer"):
        find_model(str(export), tmp_path)
    assert find_model(str(export), tmp_path, str(words)).tokenizer == words


def test_an_adapter_is_merged_into_its_base(tmp_path: Path, transformers: Any) -> None:
    peft = pytest.importorskip("peft")
    base = tiny_models.save("Llama", tmp_path / "base")
    config = peft.LoraConfig(target_modules=["q_proj", "down_proj"], init_lora_weights=False)
    tuned = peft.get_peft_model(transformers.AutoModelForCausalLM.from_pretrained(base), config)
    tuned.save_pretrained(tmp_path / "adapter")
    files = find_model(str(tmp_path / "adapter"), tmp_path / "scratch")
    assert (files.name, files.tokenizer) == ("adapter", base)
    text = torchbft.parallelize(load_model(files.path), 4).generate(**GREEDY)
    assert torch.equal(text, tuned.generate(**GREEDY))
    assert not torch.equal(text, tiny_models.build("Llama").generate(**GREEDY))


def test_remote_code_of_an_adapters_base_is_not_offered(
    tmp_path: Path, transformers: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("peft")
    base, adapter, questions = tiny_models.save("Llama", tmp_path / "base"), tmp_path / "lora", []
    custom = {"model_type": "own", "auto_map": {"AutoConfig": "own.Config", "AutoModel": "own.Net"}}
    (base / "config.json").write_text(json.dumps(custom))
    shutil.copytree(base, adapter)
    (adapter / "model.safetensors").rename(adapter / "adapter_model.safetensors")
    (adapter / "adapter_config.json").write_text(json.dumps({"base_model_name_or_path": str(base)}))
    monkeypatch.setattr("builtins.input", lambda question: questions.append(question) or "n")
    with raises(ConfigError, "unusable-model"):
        find_model(str(adapter), tmp_path / "scratch")
    assert not questions
    with pytest.raises(ValueError, match="custom code"):
        transformers.AutoModel.from_pretrained(base)
    assert questions


def test_smollm2_answers_as_plain_generate_despite_a_byzantine_rank(transformers: Any) -> None:
    folder = locate("HuggingFaceTB/SmolLM2-135M-Instruct")
    question = [{"role": "user", "content": "What is the capital of France?"}]
    prompt = transformers.AutoTokenizer.from_pretrained(folder).apply_chat_template(
        question, add_generation_prompt=True, return_tensors="pt"
    )
    plain = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    parallel = torchbft.parallelize(load_model(folder), 4, lies={1: once("partial", 30)})
    options = {**prompt, "max_new_tokens": 6}
    assert torch.equal(parallel.generate(**options), plain.generate(**options))
    assert parallel.excluded == {1: WRONG_PART}
