"""Payload sizes and encoding speeds of the codecs, on the updates of a transformer.

The sizes of entropy-coded payloads depend on the data, so the updates come from real AdamW steps.
Gaussian noise, which has no structure to exploit, is measured beside them.

Shape suffixes: D parameter values, C chunks, K values kept of a chunk, B batch, T characters.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn import functional

from torchbft.pytorch.tasks.kjv import CONTEXT, KingJamesBible
from torchbft.tensors.compression import BaseCodec, Residual, get_codec
from torchbft.tensors.kernels import active
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update, difference

CODECS = ("float32", "int8", "topk:4096:64:int8", "mask", "sparseloco")
WIDTH, HEADS, LAYERS = 256, 4, 4
ROUNDS, INNER_STEPS, BATCH_SIZE = 6, 5, 2
REPEATS = 7
CHUNK, KEPT, DECAY = 4096, 64, 0.95


class Transformer(nn.Module):
    """A causal language model of 3.2 million parameters, with biases and layer norms."""

    def __init__(self, vocabulary: int) -> None:
        super().__init__()
        self.characters = nn.Embedding(vocabulary, WIDTH)
        self.positions = nn.Embedding(CONTEXT, WIDTH)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(
                WIDTH, HEADS, 4 * WIDTH, dropout=0.0, batch_first=True, norm_first=True
            )
            for _ in range(LAYERS)
        )
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, vocabulary))

    def forward(self, text_BT: Tensor) -> Tensor:
        """Return the logits of each next character."""
        hidden = self.characters(text_BT) + self.positions.weight
        causal = nn.Transformer.generate_square_subsequent_mask(CONTEXT)
        for block in self.blocks:
            hidden = block(hidden, causal, is_causal=True)
        return self.head(hidden)


def measure_encoding() -> dict[str, object]:
    """Return each codec's compression ratios and speed, and the speed of ``encode_with_torch``.

    Speeds are gigabytes of dense float32 per CPU second, error feedback included.
    """
    updates = _train_updates()
    last_D = updates[-1].parameters_D
    noise = [replace(updates[-1], parameters_D=torch.randn_like(last_D))]
    whole_D = last_D[: len(last_D) // CHUNK * CHUNK]
    reference = whole_D.nbytes / _best_seconds(partial(encode_with_torch, whole_D, whole_D.clone()))
    rows = {}
    for name in CODECS:
        codec = get_codec(name)
        ratio, residual = _compress_rounds(codec, updates)
        speed = last_D.nbytes / _best_seconds(partial(_encode, codec, updates[-1], residual, 0))
        rows[name] = {
            "compression_ratio": ratio,
            "compression_ratio_on_noise": _compress_rounds(codec, noise)[0],
            "gigabytes_per_second": speed / 1e9,
            "speedup_over_torch": speed / reference,
        }
    return {
        "parameters": len(last_D),
        "uses_kernels": active() is not None,
        "torch_gigabytes_per_second": reference / 1e9,
        "codecs": rows,
    }


def encode_with_torch(update_D: Tensor, residual_D: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Encode as SparseLoCo does, with torch operations, and update ``residual_D`` in place.

    The values fall into four bins of 1.5 standard deviations, each represented by its mean. Nothing
    is packed or entropy-coded, which favours this reference.

    Returns:
        The indices (C, K), their bins (C, K) and the four levels.
    """
    chunks = residual_D.mul_(DECAY).add_(update_D).view(-1, CHUNK)
    indices_CK = chunks.abs().topk(KEPT, sorted=False).indices
    values_CK = chunks.gather(1, indices_CK)
    bins_CK = ((values_CK - values_CK.mean()) / (1.5 * values_CK.std()) + 2).round().clamp(0, 3)
    bins = bins_CK.long().flatten()
    levels = bins.bincount(values_CK.flatten(), 4) / bins.bincount(minlength=4).clamp(min=1)
    chunks.scatter_(1, indices_CK, values_CK - levels[bins].view_as(values_CK))
    return indices_CK, bins_CK.byte(), levels


def _train_updates() -> list[Update]:
    """Return one member's pseudo-gradients of consecutive rounds."""
    torch.manual_seed(0)
    task = KingJamesBible()
    model = Transformer(len(task.alphabet))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, betas=(0.9, 0.95), fused=True)
    updates = []
    for _ in range(ROUNDS):
        start = AgreedState.initial(model)
        for picks_B in torch.randint(len(task.train_set), (INNER_STEPS, BATCH_SIZE)):
            text_BT = task.train_set[picks_B][0].long()
            optimizer.zero_grad()
            logits = model(text_BT[:, :-1]).flatten(0, 1)
            functional.cross_entropy(logits, text_BT[:, 1:].flatten()).backward()
            optimizer.step()
        updates.append(difference(start, model))
    return updates


def _compress_rounds(codec: BaseCodec, updates: Sequence[Update]) -> tuple[float, Residual | None]:
    """Return dense bytes over payload bytes for consecutive updates, and the last residual."""
    residual, total = None, 0
    for turn, update in enumerate(updates):
        size, residual = _encode(codec, update, residual, turn)
        total += size
    return sum(update.parameters_D.nbytes for update in updates) / total, residual


def _encode(
    codec: BaseCodec, update: Update, residual: Residual | None, turn: int
) -> tuple[int, Residual]:
    payload, pending = codec.encode(update, residual, turn=turn)
    return len(payload), pending.settled(accepted=True)


def _best_seconds(work: Callable[[], object]) -> float:
    seconds = []
    for _ in range(REPEATS):
        began = time.process_time()
        work()
        seconds.append(time.process_time() - began)
    return min(seconds)
