"""A served model gives the outputs of ``transformers``, or is rejected at startup."""

from __future__ import annotations

import json
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import openai
import pytest
import torch
from safetensors.torch import load_file, save_file

import tiny_models
import torchbft
from checks import raises
from receipt_ranks import serving
from torchbft.inference import checkpoint, decoding, token_scores
from torchbft.inference.checkpoint import find_model
from torchbft.inference.decoding import Continuation, Decoding
from torchbft.inference.models import LanguageModel, Served, TextEncoder
from torchbft.inference.startup_check import check_served, describe_served
from torchbft.inference.tensor_parallel import kv_cache
from torchbft.primitives.errors import ConfigError, PreconditionError

pytestmark = pytest.mark.slow  # importing the library takes several seconds

WINDOW = {"sliding_window": 4, "layer_types": ["sliding_attention", "full_attention"]}
EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16}
LINEAR = {"layer_types": ["linear_attention", "full_attention"], "linear_num_key_heads": 2}
LINEAR |= {"linear_num_value_heads": 2, "linear_key_head_dim": 8, "linear_value_head_dim": 8}
SHARDED = {
    "llama": {},
    "mistral": {"sliding_window": 4},
    "mixtral": {"num_local_experts": 4},
    "qwen2": {},
    "qwen3": {},
    "qwen3_moe": EXPERTS,
    "gemma2": WINDOW,
    "gemma3_text": WINDOW,
    "gemma3": WINDOW,
    "gpt2": {},
    "gpt_neox": {},
    "olmo2": {},
    "opt": {"ffn_dim": 64, "word_embed_proj_dim": 32},
    "cohere": {"use_qk_norm": True},
    "diffllama": {},
    "stablelm": {"qk_layernorm": True},
}
REDUNDANT_ONLY = {
    "phi3": {},
    "bitnet": {},
    "lfm2": {"layer_types": ["conv", "full_attention"]},
    "qwen3_5_text": LINEAR,
}
DECODERS = SHARDED | REDUNDANT_ONLY
ENCODERS = ("bert", "distilbert", "roberta")
IDS = torch.tensor([[5, 70, 9, 200, 31, 8, 77, 120, 3]])
WEIGHT = "model.layers.0.mlp.up_proj.weight"


@pytest.fixture(autouse=True)
def without_gradients() -> Any:
    with torch.no_grad():
        yield


def save(kind: str, folder: Path, **settings: Any) -> Any:
    import transformers as t

    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 4, "head_dim": 8}
    sizes |= {"num_key_value_heads": 2} | tiny_models.SIZES | tiny_models.ENDS
    sizes |= {"pad_token_id": 0} | DECODERS.get(kind, {}) | settings
    if kind == "gemma3":
        vision = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1}
        vision |= {"num_attention_heads": 2, "image_size": 28, "patch_size": 14}
        sizes = {"text_config": sizes, "vision_config": vision, "mm_tokens_per_image": 4}
    torch.manual_seed(0)
    auto = t.AutoModelForMaskedLM if kind in ENCODERS else t.AutoModelForCausalLM
    auto.from_config(t.AutoConfig.for_model(kind, **sizes)).save_pretrained(folder)
    tiny_models.tokenizer().save_pretrained(folder)
    return auto.from_pretrained(folder)


def start(folder: Path, peers: int = 1, memory: int = 2**30, **placement: str) -> Any:
    files = replace(find_model(str(folder), folder / "scratch"), **placement)
    return check_served(Served.load(files), files, peers, memory)


def edit(folder: Path, tensors: dict[str, Any], **settings: Any) -> None:
    """Replace stored tensors and settings. None removes a tensor."""
    (path,) = folder.glob("*.safetensors")
    kept = {k: t.clone() for k, t in (load_file(path) | tensors).items() if t is not None}
    path.unlink()  # a loaded model may map it
    save_file(kept, path, {"format": "pt"})
    if settings:
        config = folder / "config.json"
        config.write_text(json.dumps(json.loads(config.read_text()) | settings))


def assert_close(found: Any, expected: Any) -> None:
    torch.testing.assert_close(found, expected, atol=1e-3, rtol=0)


def assert_embeds_like(served: Any, plain: Any) -> None:
    tokens = torch.stack([IDS, torch.ones_like(IDS)])
    mean = plain.base_model(IDS).last_hidden_state.float().mean(1)
    assert_close(served.encoder.embed(served.model, tokens), mean / mean.norm())


@pytest.mark.parametrize("kind", DECODERS)
def test_a_decoder_generates_as_transformers_does(kind, tmp_path, monkeypatch) -> None:
    plain, served = save(kind, tmp_path), start(tmp_path, peers=4)
    assert bool(served.sharding_error) == (kind in REDUNDANT_ONLY), served.sharding_error
    assert "chat" in describe_served(served)
    assert_embeds_like(served, plain)
    monkeypatch.setattr(token_scores, "PREFILL_TOKENS", 5)
    with token_scores.WholeModel(served).using(holds=True) as model:
        forced = [*token_scores.forced_logits(served.generator, model, IDS[0].tolist(), 2)]
    assert_close(torch.stack(forced), plain(IDS).logits[0, 1:-1])
    monkeypatch.setattr(decoding, "PREFILL_TOKENS", 8)
    batch = Decoding(served.generator, [Continuation(IDS[0].tolist(), 2), Continuation([7, 8], 6)])
    texts = [*batch.rows]
    while batch.rows:
        batch.draft(served.model, 1)  # discarded, as when it is outvoted
        tokens = batch.draft(served.model, 2)
        keep = [len(row.tokens) + tokens.shape[1] < row.limit for row in batch.rows]
        batch.advance(tokens, torch.tensor(keep))
    for text in texts:
        expected = plain.generate(torch.tensor([text.prompt]), max_new_tokens=text.limit)
        assert text.prompt + text.tokens == expected[0].tolist()


@pytest.mark.parametrize(
    ("kind", "blocks"),
    [("llama", {"self_attn", "mlp"}), ("opt", {"self_attn", "fc1", "fc2"}), ("cohere", {"mlp"})],
)
def test_only_blocks_whose_heads_interact_stay_whole(kind, blocks, tmp_path) -> None:
    (rank,) = torchbft.parallelize(save(kind, tmp_path), 1)._members
    assert {name.partition("layers.")[2].split(".")[1] for name in rank._layers} == blocks


def test_a_model_without_an_independent_block_is_rejected_when_it_is_set_up(tmp_path) -> None:
    with raises(PreconditionError, "heads-not-independent"):
        torchbft.parallelize(save("bitnet", tmp_path), 4)


@pytest.mark.parametrize("kind", ENCODERS)
def test_an_encoder_embeds_as_transformers_does(kind, tmp_path) -> None:
    plain, served = save(kind, tmp_path), start(tmp_path, peers=4)
    assert not served.sharding_error
    assert "completions" not in describe_served(served)
    assert_embeds_like(served, plain)


def test_the_reference_names_the_tested_architectures() -> None:
    page = (Path(__file__).parents[3] / "docs/reference/serving.md").read_text()
    for kinds in (SHARDED, REDUNDANT_ONLY, ENCODERS):
        assert f"| {', '.join(f'`{kind}`' for kind in kinds)} |" in page


def test_fp8_weights_are_scaled_or_rejected(tmp_path) -> None:
    plain, tensors = save("llama", tmp_path), {}
    for name, weight in plain.named_parameters():
        if name.endswith("_proj.weight"):
            tensors[name] = (64 * weight).to(torch.float8_e4m3fn)
            tensors[f"{name}_scale_inv"] = torch.full([n // 16 for n in weight.shape], 1 / 64)
            weight.data = tensors[name].float() / 64
    fp8 = {"quant_method": "fp8", "weight_block_size": [16, 16]}
    for config in (None, {"quant_method": "unknown"}, {"quant_method": "gptq", "bits": 4}):
        edit(tmp_path, tensors, quantization_config=config)
        with raises(ConfigError, "unusable-model"):
            start(tmp_path)
    edit(tmp_path, {}, quantization_config=fp8)
    assert_close(start(tmp_path).model(IDS).logits, plain(IDS).logits)
    edit(tmp_path, {f"{WEIGHT}_scale_inv": None})
    with raises(ConfigError, "unusable-model"):
        start(tmp_path)


@pytest.mark.parametrize(
    "tensors",
    [
        {WEIGHT: None},
        {WEIGHT: torch.ones(3, 3)},
        {WEIGHT: torch.full((64, 32), torch.nan)},
        {WEIGHT.replace("weight", "bias"): torch.ones(64)},
        {WEIGHT.replace("0", "2"): torch.ones(64, 32)},
    ],
)
def test_weights_that_do_not_fit_the_config_are_rejected(tensors, tmp_path) -> None:
    save("llama", tmp_path)
    edit(tmp_path, tensors)
    with raises(ConfigError, "unusable-model"):
        start(tmp_path, memory=0)


@pytest.mark.parametrize("extra", ["value_head.weight", "lm_head.weight"])
def test_further_heads_and_files_are_treated_as_in_transformers(extra, tmp_path) -> None:
    kind = type(save("llama", tmp_path, tie_word_embeddings=True))
    edit(tmp_path, {extra: torch.randn(257, 32)})
    save_file({WEIGHT: torch.ones(64, 32)}, tmp_path / "model_old.safetensors")
    assert_close(start(tmp_path, memory=0).model(IDS)[0], kind.from_pretrained(tmp_path)(IDS)[0])


@pytest.mark.parametrize("kind", ["llama", "bert"])
def test_the_check_finds_wrongly_loaded_weights_if_it_has_memory(kind, tmp_path, monkeypatch):
    save(kind, tmp_path)
    monkeypatch.setattr(checkpoint, "_read_unchanged", lambda p, k, _: 1.1 * load_file(p)[k])
    start(tmp_path, memory=0)
    with raises(ConfigError, "unusable-model"):
        start(tmp_path)


def test_the_check_finds_a_corrupted_recurrent_state(tmp_path, monkeypatch) -> None:
    save("lfm2", tmp_path)
    assert start(tmp_path, memory=0).sharding_error
    monkeypatch.setattr(kv_cache, "_only_appends", lambda layer: True)
    with raises(ConfigError, "unusable-model"):
        start(tmp_path, memory=0)


def test_longrope_is_limited_to_its_original_context(tmp_path) -> None:
    rope = {"rope_type": "longrope", "short_factor": [1.0] * 4, "long_factor": [4.0] * 4}
    model = save("phi3", tmp_path, rope_parameters=rope, original_max_position_embeddings=32)
    assert LanguageModel(model, tiny_models.tokenizer()).context == 32


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_half_precision_is_that_of_transformers(dtype, tmp_path) -> None:
    plain = type(save("llama", tmp_path)).from_pretrained(tmp_path, dtype=dtype)
    served, files = start(tmp_path, dtype=dtype), find_model(str(tmp_path), tmp_path)
    assert (served.dtype, bool(served.sharding_error)) == (dtype, True)
    assert torch.equal(served.model(IDS).logits, plain(IDS).logits)
    assert_embeds_like(served, plain)
    assert replace(files, dtype=dtype).session_digest != files.session_digest


@pytest.mark.parametrize("kind", ["llama", "gemma3_text", "qwen3_moe", "lfm2"])
@pytest.mark.parametrize("extra", [{}, {"redundancy": 3}])
def test_a_receipt_for_bfloat16_weights_has_the_tolerance_of_float32(kind, extra, tmp_path) -> None:
    save(kind, tmp_path)
    request = {"model": "tiny", "prompt": "a", "max_tokens": 24}
    with serving(start(tmp_path, dtype="bfloat16"), tmp_path) as server:
        answer = server.client.completions.create(**request, extra_body={"receipt": True} | extra)
        assert server.served.model(IDS).logits.dtype == torch.bfloat16
    assert (answer.receipt["dtype"], answer.receipt["tolerance"]) == ("bfloat16", 0.002)
    assert len(answer.receipt["ties"][0]) <= 2


@pytest.mark.covering
@pytest.mark.parametrize("side", ["left", "right"])
@pytest.mark.parametrize("kind", ["llama", "gemma3_text", "gpt2"])
def test_a_large_decoder_embeds_long_texts_in_bounded_passes(kind, side, tmp_path, monkeypatch):
    save(kind, tmp_path)
    served, sizes = start(tmp_path), []
    served.encoder.tokenizer.padding_side = side
    tokens = served.encoder.tokens(["a" * 5, "many more tokens than one pass takes"])
    expected = served.encoder.embed(served.model, tokens)
    monkeypatch.setattr(TextEncoder, "_pass_tokens", 16)
    parallel = torchbft.parallelize(served.model, 4)
    parallel.register_forward_pre_hook(
        lambda *call: sizes.append(call[2]["input_ids"].numel()), with_kwargs=True
    )
    torch.testing.assert_close(served.encoder.embed(parallel, tokens), expected, atol=1e-4, rtol=0)
    assert max(sizes) == 16


def test_a_model_with_a_recurrent_state_generates_in_parallel(tmp_path) -> None:
    model, options = save("lfm2", tmp_path), {"max_new_tokens": 3, "do_sample": False}
    parallel = torchbft.parallelize(model, 4)
    assert parallel.generate(IDS, **options).equal(model.generate(IDS, **options))
    torch.testing.assert_close(parallel(IDS).logits, model(IDS).logits, atol=1e-4, rtol=0)


@pytest.mark.parametrize(("bits", "dtype"), [(4, "float32"), (4, "bfloat16"), (8, "bfloat16")])
def test_a_quantized_model_gives_receipts_only_if_signers_can_agree(bits, dtype, tmp_path) -> None:
    from transformers import BitsAndBytesConfig

    settings = {f"load_in_{bits}bit": True, "bnb_4bit_compute_dtype": "bfloat16"}
    config, plain = BitsAndBytesConfig(**settings), save("llama", tmp_path)
    type(plain).from_pretrained(tmp_path, quantization_config=config).save_pretrained(
        tmp_path / "q"
    )
    tiny_models.tokenizer().save_pretrained(tmp_path / "q")
    request = {"model": "tiny", "prompt": "A longer prompt", "max_tokens": 12, "logprobs": 1}
    with serving(start(tmp_path / "q", dtype=dtype), tmp_path) as server:
        assert bool(server.served.receipt_error) == (bits == 8)
        with pytest.raises(openai.BadRequestError) if bits == 8 else nullcontext():
            assert server.client.completions.create(**request, extra_body={"receipt": True}).receipt


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize(
    ("is_tied", "size", "settings"),
    [
        (True, 260, {}),
        (False, 260, {"target_modules": ["q_proj", "embed_tokens"]}),
        (True, 260, {"modules_to_save": ["embed_tokens", "lm_head"]}),
        (True, 260, {"trainable_token_indices": [5, 258]}),
        (True, 257, {"target_modules": ["q_proj", "lm_head"]}),
    ],
)
def test_an_adapter_may_change_the_embeddings(is_tied, size, settings, tmp_path) -> None:
    import peft

    from torchbft.pytorch.export.saved_form import SavedForm
    from torchbft.tensors.layout import named_tensors

    base = save("llama", tmp_path / "base", tie_word_embeddings=is_tied)
    base.resize_token_embeddings(size, mean_resizing=False)
    tuned = peft.get_peft_model(base, peft.LoraConfig(**settings)).eval()
    for weight in tuned.parameters():
        if weight.requires_grad:
            weight.normal_(std=0.2)
    export, state = SavedForm(tuned).config, named_tensors(tuned)
    tensors = {key: state[name].clone() for key, name in export.adapter_keys.items()}
    save_file(tensors, tmp_path / "adapter_model.safetensors")
    (tmp_path / "adapter_config.json").write_text(export.files["adapter_config.json"])
    assert_close(start(tmp_path).model(IDS).logits, tuned(IDS).logits)
    edit(tmp_path, {next(key for key in tensors if "lora_B" in key): None})
    with raises(ConfigError, "unusable-model"):
        start(tmp_path)
