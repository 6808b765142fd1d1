"""Load a whole model with ``transformers``, and reject what the library only warns about."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from torch import Tensor

from torchbft.inference.widened import widen_quantized_
from torchbft.tensors.quantized import keep_layout_

TOLERANCES = {"float32": 1e-3, "float16": 0.02, "bfloat16": 0.1}
"""By dtype, the relative L2 error up to which two outputs count as those of the same model."""

_OLD_BUFFER = re.compile(r"(position_ids|inv_freq|masked_bias|causal_mask|(attn|attention)\.bias)$")


def load_plain(auto: Any, folder: Path, dtype: str = "float32") -> Any:
    """Load a model with an auto class. Raises ValueError if a tensor is missing or unused."""
    import transformers

    config = transformers.AutoConfig.from_pretrained(folder, trust_remote_code=False)
    quantization = getattr(config, "quantization_config", None) or {}
    if quantization.get("quant_method") in ("fp8", "mxfp4"):
        _check_scales(folder)
        quantization["dequantize"] = True  # on a GPU, the library would download kernels instead
    model, report = auto.from_pretrained(
        folder,
        config=config,
        dtype=getattr(torch, dtype),
        output_loading_info=True,
        local_files_only=True,
        trust_remote_code=False,
    )
    if missing := [key for key in report["missing_keys"] if not key.startswith("pooler.")]:
        raise ValueError(f"the weights lack {min(missing)}, which would be random")
    if unused := unused_keys(model, report["unexpected_keys"]):
        raise ValueError(f"{unused[0]} is unused: a wrong config.json, or an unknown quantization")
    keep_layout_(model)
    if dtype == "float32":
        widen_quantized_(model)
    return model.eval()


def _check_scales(folder: Path) -> None:
    """The library does not report a missing scale, and uses the FP8 weight without it."""
    dtypes: dict[str, str] = {}
    for path in folder.glob("model*.safetensors"):
        with safe_open(path, "pt") as file:
            dtypes |= {key: file.get_slice(key).get_dtype() for key in list(file.keys())}
    scaled = {key.rpartition(".")[0] for key in dtypes if "scale" in key}
    for key, dtype in dtypes.items():
        if dtype.startswith("F8") and key.rpartition(".")[0] not in scaled:
            raise ValueError(f"the quantized weight {key} has no scale")


def unused_keys(model: Any, unexpected: Iterable[str]) -> list[str]:
    """Return the keys that belong to the model's own layers, unlike those of another head."""
    own = {name for part in (model, model.base_model) for name, _ in part.named_children()}
    return sorted(
        key
        for key in unexpected
        if key.removeprefix(f"{model.base_model_prefix}.").partition(".")[0] in own
        if not _OLD_BUFFER.search(key)
    )


def check_same_output(found: Tensor, expected: Tensor, what: str, dtype: str = "float32") -> None:
    """Raise ValueError if any vector of two outputs differs by more than rounding."""
    found, expected = found.cpu().double(), expected.cpu().double()
    error = ((found - expected).norm(dim=-1) / expected.norm(dim=-1).clamp(min=1e-30)).max()
    if not error <= TOLERANCES[dtype]:
        raise ValueError(f"{what} differ from the plain model's (relative error {error:.2g})")
