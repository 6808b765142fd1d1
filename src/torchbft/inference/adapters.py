"""Merge a peft adapter into its base model, so that the ranks can load it like any other."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import nn

from torchbft.inference.plain_model import check_same_output


@torch.no_grad()
def merge_adapter(model: Any, adapter: Path) -> Any:
    """Return ``model`` with an adapter merged in.

    Raises:
        ValueError: The adapter does not fit the model, or merging changes its output.
    """
    import peft

    if getattr(model, "hf_quantizer", None):
        model = model.dequantize().float()  # merging would round the adapter's change away
    _resize_embeddings(model, adapter)
    embeddings, head = model.get_input_embeddings(), model.get_output_embeddings()
    config = peft.PeftConfig.from_pretrained(str(adapter))
    if config.is_prompt_learning:
        raise ValueError("a learned prompt cannot be merged into the weights")
    tuned = peft.PeftModel(model, config)
    report = tuned.load_adapter(str(adapter), "default", torch_device="cpu")
    if keys := [*report.missing_keys, *report.unexpected_keys]:
        raise ValueError(f"the adapter does not fit its base model: {keys[0]} is missing or unused")
    ids = torch.arange(8, device="cpu")[None]
    expected = tuned.eval()(input_ids=ids)[0]
    layers = model.get_input_embeddings(), model.get_output_embeddings()
    if head is not None and layers != (embeddings, head):  # it may change one of two tied layers
        head.weight = nn.Parameter(head.weight.clone())
        model.config.tie_word_embeddings = False
        model.config.get_text_config().tie_word_embeddings = False
    model = tuned.merge_and_unload()
    check_same_output(model(input_ids=ids)[0], expected, "the merged adapter's outputs")
    return model


def _resize_embeddings(model: Any, adapter: Path) -> None:
    """Give the model the vocabulary size of the embeddings that the adapter stores, if any."""
    tensors, layer = load_file(adapter / "adapter_model.safetensors"), model.get_input_embeddings()
    name = next(name for name, module in model.named_modules() if module is layer)
    for wrapper in ("", ".base_layer", ".token_adapter.base_layer"):
        stored = tensors.get(f"base_model.model.{name}{wrapper}.weight")
        if stored is not None and len(stored) != (size := len(layer.weight)):
            model.resize_token_embeddings(len(stored), mean_resizing=False)
            if (head := model.get_output_embeddings()) is not None:
                head.weight[size:] = torch.nan  # rejected later, unless the adapter replaces them
