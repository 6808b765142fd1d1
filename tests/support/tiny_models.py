"""Tiny random Hugging Face models, saved with a tokenizer that has one token per byte."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch

END, CONTEXT = "<|end|>", 128
TEMPLATE = (
    "{% for m in messages %}{{ m.role }}: {{ m.content }}<|end|>{% endfor %}"
    "{% if add_generation_prompt %}assistant:{% endif %}"
)
SIZES = {"vocab_size": 257, "num_hidden_layers": 2, "initializer_range": 0.3}
SIZES |= {"max_position_embeddings": CONTEXT, "pad_token_id": 256}
ENDS = {"bos_token_id": 256, "eos_token_id": 256}


def build(kind: str, **settings: Any) -> Any:
    """Return a model. Like SmolLM2, the Llama has three key-value heads for nine query heads."""
    import transformers as t

    torch.manual_seed(0)
    small = SIZES | {"hidden_size": 32, "num_attention_heads": 4} | settings
    if kind in ("Llama", "Mistral", "Qwen2"):
        heads = {"num_attention_heads": 9, "num_key_value_heads": 3, "hidden_size": 72}
        sizes = small | heads | ENDS | {"intermediate_size": 96, "tie_word_embeddings": True}
        config = getattr(t, f"{kind}Config")(**sizes | settings)
        return getattr(t, f"{kind}ForCausalLM")(config).eval()
    if kind == "GPT2":
        return t.GPT2LMHeadModel(t.GPT2Config(**small, **ENDS)).eval()
    if kind == "Bert":
        return t.BertForMaskedLM(t.BertConfig(**small, intermediate_size=64)).eval()
    return t.DistilBertModel(t.DistilBertConfig(**small, hidden_dim=64)).eval()


def tokenizer(template: str | None = TEMPLATE) -> Any:
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    backend = Tokenizer(models.BPE({letter: i for i, letter in enumerate(alphabet)}, []))
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.decoder = decoders.ByteLevel()
    return PreTrainedTokenizerFast(
        tokenizer_object=backend, eos_token=END, pad_token=END, chat_template=template
    )


def save(kind: str, folder: Path, **settings: Any) -> Path:
    build(kind, **settings).save_pretrained(folder)
    tokenizer(None if kind.endswith("Bert") else TEMPLATE).save_pretrained(folder)
    return folder
