"""Compare a served model with the plain one before the server answers requests.

All ranks load and decode with the same code, so they would agree on its mistakes.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from torchbft.inference.checkpoint import ModelFiles, library_errors, load_reference
from torchbft.inference.decoding import Continuation, Decoding
from torchbft.inference.models import LanguageModel, Served
from torchbft.inference.plain_model import check_same_output
from torchbft.inference.tensor_parallel import kv_cache
from torchbft.inference.tensor_parallel.parallel import parallelize
from torchbft.inference.tensor_parallel.sharding import StoredLinear
from torchbft.inference.token_scores import WholeModel, forced_logits
from torchbft.inference.user_code import call_user_code
from torchbft.primitives.errors import TorchbftError
from torchbft.primitives.rl import Rl
from torchbft.pytorch.devices import device_memory

_log = logging.getLogger(__name__)


@torch.no_grad()
def check_served(served: Served, files: ModelFiles, peers: int, memory: int) -> Served:
    """Check a model, and return it with its ``sharding_error`` and ``receipt_error``.

    Args:
        served: The model.
        files: Where it was loaded from.
        peers: The number of ranks.
        memory: The bytes that the check may use for copies of the weights.

    Raises:
        ConfigError: The model fails, or its outputs are not those of ``transformers``.
    """
    error = "" if files.dtype == "float32" else "tensor parallelism needs float32"
    if files.task:
        return replace(served, sharding_error=error)
    plain = served.model
    stored = [layer.weight.numel() for layer in plain.modules() if isinstance(layer, StoredLinear)]
    size = 4 * (sum(stored) + sum(weight.numel() for weight in plain.parameters()))
    memory = min(memory, device_memory(torch.device(files.device)) // 2)
    fits = 2 * size <= memory  # the plain model, and the shards of all ranks
    with library_errors(files.path, "see the tested models in docs/reference/serving.md"):
        if stored and fits:
            plain = load_reference(files.path)
        elif stored:
            _log.warning("no memory for the plain model, so the weights are not compared with it")
        _compare(served, served.model, plain)

    if getattr(plain, "hf_quantizer", None) and isinstance(served.generator, LanguageModel):
        served = replace(served, receipt_error=_receipt_error(served, served.generator))

    def try_sharding() -> None:
        parallel = parallelize(served.model, min(peers, 4))
        if isinstance(generator := served.generator, LanguageModel):
            cache = {kv_cache.NAMES[0]: kv_cache.new_cache(generator.model)}
            kv_cache.split_cache(served.model, kv_cache.cache_argument(served.model), (), cache)
        if fits:
            _compare(served, parallel, plain)
        if parallel.excluded:
            raise ValueError("correct shards fail their checks")

    try:
        if not error:
            call_user_code(try_sharding)
    except TorchbftError as failure:
        is_hybrid = failure.code == "kv-cache-unsupported"
        error = "its cache is not a plain key-value cache" if is_hybrid else failure.what
    return replace(served, sharding_error=error)


def _receipt_error(served: Served, generator: LanguageModel) -> str:
    """Return why signers would reject honest answers, as when activations are quantized too."""
    with WholeModel(served).using(holds=False) as model:
        for text, logits_V in _generate(generator, model):
            (read_V,) = forced_logits(generator, model, [*text, 0], len(text))
            if not (logits_V.cpu() - read_V).abs().max() <= Rl().tolerance / 2:
                return "this quantization makes the logits depend on the batch"
    return ""


def _compare(served: Served, model: Any, plain: Any) -> None:
    if isinstance(served.generator, LanguageModel):
        for text, logits_V in _generate(served.generator, model):
            ids = torch.tensor([text], device=plain.device)
            output = plain(input_ids=ids, attention_mask=torch.ones_like(ids), use_cache=False)
            check_same_output(logits_V, output.logits[0, -1], "the logits", served.dtype)
    elif encoder := served.encoder:
        tokens = encoder.tokens(["A short text.", "Hi"])
        found, expected = encoder.embed(model, tokens), encoder.embed(plain, tokens)
        check_same_output(found, expected, "the embeddings", served.dtype)


def _generate(generator: LanguageModel, model: Any) -> Iterator[tuple[list[int], Tensor]]:
    """Yield texts and their next logits, with padding, a discarded draft and a row that ends."""
    ids = [generator.vocabulary * number // 8 for number in range(1, 8)]
    decoding = Decoding(generator, [Continuation(ids[:5], 8), Continuation(ids[5:], 8)])
    for agreed, keep in (([ids[:1], ids[1:2]], [0, 1]), ([ids[2:4]], [1]), ([ids[4:5]], [0])):
        if not decoding.draft(model, 1).numel():  # one of the ids is an end token
            return
        texts = [row.prompt + row.tokens for row in decoding.rows]
        yield from zip(texts, decoding.logits_BV, strict=True)
        decoding.advance(torch.tensor(agreed), torch.tensor(keep))


def describe_served(served: Served, *, shards_only: bool = False) -> str:
    """Return the routes and modes that a checked model supports."""
    template = getattr(getattr(served.generator, "tokenizer", None), "chat_template", None)
    routes = {
        "chat": template,
        "responses": template,
        "completions": served.generator,
        "embeddings": served.encoder,
    }
    modes = {"tensor parallelism": not served.sharding_error, "redundancy": not shards_only}
    what, how = (
        ", ".join(filter(choices.__getitem__, choices)) or "none" for choices in (routes, modes)
    )
    reason = f" (cannot be sharded: {served.sharding_error})" if served.sharding_error else ""
    reason += f"; no receipts: {served.receipt_error}" if served.receipt_error else ""
    return f"routes: {what}; dtype: {served.dtype}; modes: {how}{reason}"
