"""A sentence-transformers directory gives that library's embeddings, or is rejected."""

from __future__ import annotations

import json
import string
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file

from checks import raises
from torchbft.inference.jobs import MAX_TEXTS, request_shape
from torchbft.inference.models import (
    MAX_PASS_TOKENS,
    TextEncoder,
    embed,
    embed_in_parts,
)
from torchbft.inference.sentence_modules import POOLING_FLAGS, read_modules
from torchbft.primitives.errors import ConfigError, HaltError

WIDTH, POSITIONS = 8, 700
TEXTS = ["a", "Some CAPITALS [SEP] here ", "", "long " * 150]
PROMPTS = {"query": "Find this: ", "document": "text "}
Save = Callable[..., Path]
slow = pytest.mark.slow  # importing the library takes several seconds


def edit(path: Path, **changes: object) -> None:
    path.write_text(json.dumps((json.loads(path.read_text()) if path.exists() else {}) | changes))


@pytest.fixture(scope="module")
def library() -> Any:
    return pytest.importorskip("sentence_transformers")


@pytest.fixture(scope="module")
def modules(library: Any) -> Any:
    return pytest.importorskip("sentence_transformers.sentence_transformer.modules")


@pytest.fixture(scope="module")
def bert(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A random one-layer BERT with a cased character vocabulary."""
    transformers = pytest.importorskip("transformers")
    letters = [*string.ascii_letters, ":"]
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *letters, *(f"##{c}" for c in letters)]
    config = transformers.BertConfig(
        vocab_size=len(words), hidden_size=WIDTH, num_hidden_layers=1, num_attention_heads=4,
        intermediate_size=16, max_position_embeddings=POSITIONS, initializer_range=0.5,
    )  # fmt: skip
    folder, vocabulary = tmp_path_factory.mktemp("bert"), {w: i for i, w in enumerate(words)}
    torch.manual_seed(0)
    transformers.BertModel(config).save_pretrained(folder)
    transformers.BertTokenizer(vocab=vocabulary, do_lower_case=False).save_pretrained(folder)
    return folder


@pytest.fixture
def save(library: Any, modules: Any, bert: Path, tmp_path: Path) -> Save:
    """``save(*later_modules, **settings)`` writes a model with the library."""

    def write(*later: Any, **settings: Any) -> Path:
        parts = [modules.Transformer(str(bert)), *later]
        model = library.SentenceTransformer(modules=parts, device="cpu", **settings)
        model.save(str(tmp_path), create_model_card=False)
        return tmp_path

    return write


def assert_same_embeddings(
    library: Any, folder: Path, prompt_name: str | None = None, texts: list[str] = TEXTS
) -> None:
    """Compare with the library, and check that a plain normalized mean would have differed."""
    model = library.SentenceTransformer(str(folder), device="cpu", local_files_only=True)
    expected = model.encode(texts, prompt_name=prompt_name, convert_to_tensor=True)
    encoder = TextEncoder.load(folder)
    plain = TextEncoder(encoder.model, encoder.tokenizer)
    with torch.no_grad():
        found = embed_in_parts(encoder.model, encoder.tokens(texts, prompt_name), encoder.head)
        naive = embed(plain.model, plain.tokens(texts))
    torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-4)
    assert naive.shape != expected.shape or not torch.allclose(naive, expected, atol=1e-3)


@slow
@pytest.mark.parametrize("mode", [*POOLING_FLAGS.values(), ("max", "cls", "mean")])
def test_every_pooling_mode_matches(library: Any, modules: Any, save: Save, mode: Any) -> None:
    assert_same_embeddings(library, save(modules.Pooling(WIDTH, mode)))


@slow
@pytest.mark.parametrize("side", ["left", "right"])
@pytest.mark.parametrize("include_prompt", [True, False])
def test_prompts_match(
    library: Any, modules: Any, save: Save, include_prompt: bool, side: str
) -> None:
    pooling = modules.Pooling(WIDTH, tuple(POOLING_FLAGS.values()), include_prompt=include_prompt)
    folder = save(pooling, prompts=PROMPTS, default_prompt_name="document")
    edit(folder / "tokenizer_config.json", padding_side=side)
    for name in (None, "query"):
        assert_same_embeddings(library, folder, name)
    with pytest.raises(ValueError, match="passage"):
        TextEncoder.load(folder).tokens(TEXTS, "passage")


@slow
def test_layers_after_pooling_match(library: Any, modules: Any, save: Save) -> None:
    norm = modules.LayerNorm(6)
    torch.nn.init.normal_(norm.norm.weight)
    folder = save(
        modules.Pooling(WIDTH, "cls"),
        modules.Dense(WIDTH, 12),
        modules.Dropout(0.5),
        modules.Dense(12, 12, activation_function=torch.nn.GELU(), use_residual=True),
        modules.Dense(12, 6, bias=False, activation_function=None, use_residual=True),
        norm,
        modules.Normalize(),
        truncate_dim=4,
    )
    assert_same_embeddings(library, folder)


@slow
def test_a_directory_of_an_older_library_version_matches(
    library: Any, modules: Any, save: Save
) -> None:
    folder = save(modules.Pooling(WIDTH), modules.Normalize())
    write_modules(folder, "Transformer", "Pooling", "Normalize")
    settings = {"max_seq_length": 16, "do_lower_case": True}
    (folder / "sentence_bert_config.json").write_text(json.dumps(settings))
    flags = {"pooling_mode_mean_tokens": True, "pooling_mode_cls_token": True}
    pooling = {"word_embedding_dimension": WIDTH, "pooling_mode_max_tokens": False, **flags}
    (folder / "1_Pooling" / "config.json").write_text(json.dumps(pooling))
    assert_same_embeddings(library, folder, texts=["", "Some CAPS [SEP]"])
    with pytest.raises(ValueError, match="16 tokens"):
        TextEncoder.load(folder).tokens(TEXTS)


def write_modules(folder: Path, *names: str) -> Path:
    """Write ``modules.json``, and empty settings for each module that has none."""
    entries = []
    for index, name in enumerate(names):
        path = f"{index}_{name}" if index else ""
        kind = name if "." in name else f"sentence_transformers.models.{name}"
        entries.append({"idx": index, "name": str(index), "path": path, "type": kind})
        (folder / path).mkdir(exist_ok=True)
        edit(folder / path / "config.json")
    (folder / "modules.json").write_text(json.dumps(entries))
    return folder


@pytest.mark.parametrize(
    ("names", "culprit"),
    [
        (["StaticEmbedding"], "StaticEmbedding"),
        (["Transformer"], "Pooling"),
        (["Transformer", "WeightedLayerPooling", "Pooling"], "WeightedLayerPooling"),
        (["Transformer", "Dense", "Pooling"], "Dense"),
        (["Transformer", "Pooling", "Router"], "Router"),
        (["Transformer", "custom.Pooling"], "custom.Pooling"),
    ],
)
def test_an_unsupported_module_is_rejected_by_name(
    tmp_path: Path, names: list[str], culprit: str
) -> None:
    with raises(ConfigError, "unsupported-module") as caught:
        read_modules(write_modules(tmp_path, *names))
    assert culprit in caught.value.what


@pytest.fixture
def dense(tmp_path: Path) -> Path:
    write_modules(tmp_path, "Transformer", "Pooling", "Dense")
    edit(tmp_path / "2_Dense" / "config.json", in_features=2, out_features=2, bias=False)
    save_file({"linear.weight": torch.eye(2)}, tmp_path / "2_Dense" / "model.safetensors")
    assert read_modules(tmp_path) is not None
    return tmp_path


@pytest.mark.parametrize(
    ("file", "key", "value"),
    [
        ("1_Pooling/config.json", "pooling_mode", "attention"),
        ("2_Dense/config.json", "activation_function", "custom.Tanh"),
        ("2_Dense/config.json", "module_input_name", "token_embeddings"),
        ("sentence_bert_config.json", "transformer_task", "fill-mask"),
        ("sentence_bert_config.json", "a_future_setting", "on"),
        ("config_sentence_transformers.json", "model_type", "CrossEncoder"),
    ],
)
def test_an_unsupported_setting_is_rejected_by_value(
    dense: Path, file: str, key: str, value: str
) -> None:
    edit(dense / file, **{key: value})
    with raises(ConfigError, "unsupported-module") as caught:
        read_modules(dense)
    assert value in caught.value.what


@pytest.mark.parametrize("content", [None, b"{"])
@pytest.mark.parametrize(
    "file", ["1_Pooling/config.json", "2_Dense/config.json", "2_Dense/model.safetensors"]
)
def test_a_missing_or_damaged_file_is_named(dense: Path, file: str, content: bytes | None) -> None:
    (dense / file).unlink() if content is None else (dense / file).write_bytes(content)
    with raises(ConfigError, "unusable-model") as caught:
        read_modules(dense)
    assert caught.value.where == str(dense / file)


def test_a_few_texts_may_be_long() -> None:
    assert request_shape(4, MAX_PASS_TOKENS) == (2, 4, MAX_PASS_TOKENS)
    for texts, tokens in [(1, MAX_PASS_TOKENS + 1), (5, MAX_PASS_TOKENS), (MAX_TEXTS, 513)]:
        with raises(HaltError, "request-too-large"):
            request_shape(texts, tokens)
