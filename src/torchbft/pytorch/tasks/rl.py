"""Add three digits with a small transformer, and reward the right sum.

A policy that is never right gets no gradient. So ``build_model`` includes a short supervised warm
start, which stands in for pretraining: it teaches the sums with noisy targets, so that most
sampled answers have a wrong character. Reinforcement learning then has to make them reliable.

Shape suffixes: B batch, T tokens, C channels, H heads.
"""

from __future__ import annotations

import itertools
import random
import subprocess
import sys
from collections.abc import Sequence
from functools import cache
from typing import Any, NamedTuple

import safetensors.torch
import torch
from torch import Tensor, nn
from torch.nn import functional

from torchbft.rl import Task

WIDTH, HEADS, LAYERS, CONTEXT = 32, 4, 1, 12
HELD_OUT, HEAD_RATE = 200, 8e-3
WARM_STEPS, WARM_BATCH, WARM_RATE = 400, 32, 1e-2
NOISE = 0.3
"""The share of each answer token's target that is spread over all tokens."""


class Characters:
    """A tokenizer with one token for each character of an alphabet, and an end token."""

    def __init__(self, alphabet: str) -> None:
        self.alphabet, self.eos_token_id = alphabet, len(alphabet)

    def encode(self, text: str) -> list[int]:
        """Return the tokens of a text."""
        return [self.alphabet.index(character) for character in text]

    def decode(self, tokens: Sequence[int], skip_special_tokens: bool = True) -> str:
        """Return the text of some tokens, without end tokens."""
        return "".join(self.alphabet[token] for token in tokens if token != self.eos_token_id)


class _Output(NamedTuple):
    logits: Tensor
    past_key_values: list[Tensor] | None


class _Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.norm, self.project = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH)
        self.mix = nn.Linear(WIDTH, WIDTH)
        self.mlp = nn.Sequential(
            nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH)
        )

    def forward(self, x_BTC: Tensor, past: Tensor | None) -> tuple[Tensor, Tensor]:
        heads = self.project(self.norm(x_BTC)).unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        known = heads[1:] if past is None else torch.cat([past, heads[1:]], dim=3)
        seen_BHTC = functional.scaled_dot_product_attention(
            heads[0], known[0], known[1], is_causal=past is None
        )
        x_BTC = x_BTC + self.mix(seen_BHTC.transpose(1, 2).flatten(2))
        return x_BTC + self.mlp(x_BTC), known


class SmallTransformer(nn.Module):
    """A decoder-only transformer with a key-value cache, called as in ``transformers``."""

    def __init__(self, vocabulary: int) -> None:
        super().__init__()
        self.tokens, self.places = nn.Embedding(vocabulary, WIDTH), nn.Embedding(CONTEXT, WIDTH)
        self.blocks = nn.ModuleList(_Block() for _ in range(LAYERS))
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, vocabulary))

    def forward(
        self,
        input_ids: Tensor,
        past_key_values: list[Tensor] | None = None,
        use_cache: bool = False,
    ) -> _Output:
        """Return the logits. With ``past_key_values``, ``input_ids`` is one new token."""
        start = past_key_values[0].shape[3] if past_key_values else 0
        x_BTC = self.tokens(input_ids) + self.places.weight[start : start + input_ids.shape[1]]
        caches = []
        for block, past in itertools.zip_longest(self.blocks, past_key_values or ()):
            x_BTC, known = block(x_BTC, past)
            caches.append(known)
        return _Output(self.head(x_BTC), caches if use_cache else None)


def _problems() -> list[dict[str, str]]:
    problems = [
        {"prompt": f"{a}+{b}+{c}=", "answer": f"{a + b + c:02d}"}
        for a, b, c in itertools.product(range(10), repeat=3)
    ]
    random.Random(0).shuffle(problems)
    return problems


class Arithmetic(Task):
    """Complete ``7+5+9=`` with ``21``. 800 sums are for training, and 200 are held out."""

    tokenizer = Characters("0123456789+=")
    eval_prompts, prompts = _problems()[:HELD_OUT], _problems()[HELD_OUT:]
    max_new_tokens, prompts_per_pass, lr = 4, 32, 2e-4

    def build_model(self) -> nn.Module:
        """Return the warm-started model."""
        weights = _start_weights(int(torch.randint(2**31, ())))
        model = SmallTransformer(self.tokenizer.eos_token_id + 1)
        model.load_state_dict(safetensors.torch.load(weights))
        return model

    def build_optimizer(self, model: Any) -> torch.optim.Optimizer:
        """Return Adam. The output layer, which holds most of the noise, learns fastest."""
        body = [weight for name, weight in model.named_parameters() if not name.startswith("head")]
        head: dict[str, Any] = {"params": list(model.head.parameters()), "lr": HEAD_RATE}
        return torch.optim.Adam([{"params": body}, head], lr=self.lr)

    def reward(self, prompt: Any, completion: str) -> float:
        """Return 1 for the right sum, and otherwise 0."""
        return float(completion == prompt["answer"])


@cache
def _start_weights(seed: int) -> bytes:
    """With an accelerator, a process that has run a backward pass cannot fork trainers."""
    if not (torch.cuda.device_count() or torch.backends.mps.is_available()):
        return _warm_start(seed)
    command = [sys.executable, "-m", __name__, str(seed)]
    return subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout


def _warm_start(seed: int) -> bytes:
    """Train in float64, so that different CPUs end with the same weights up to rounding."""
    tokenizer, generator = Arithmetic.tokenizer, torch.Generator().manual_seed(seed)
    texts = (problem["prompt"] + problem["answer"] for problem in _problems()[HELD_OUT:])
    tokens_BT = torch.tensor([[*tokenizer.encode(text), tokenizer.eos_token_id] for text in texts])
    with torch.random.fork_rng(), torch.enable_grad():
        model = SmallTransformer(tokenizer.eos_token_id + 1).double()
        for name, weight in model.named_parameters():
            if weight.ndim == 2:
                nn.init.uniform_(weight, -0.15, 0.15, generator)
            elif name.endswith("bias"):
                nn.init.zeros_(weight)
        optimizer = torch.optim.AdamW(model.parameters(), lr=WARM_RATE)
        for step in range(WARM_STEPS):
            optimizer.param_groups[0]["lr"] = WARM_RATE * min(1.0, 2 - 2 * step / WARM_STEPS)
            batch_BT = tokens_BT[torch.randint(len(tokens_BT), (WARM_BATCH,), generator=generator)]
            logits = model(batch_BT[:, :-1]).logits[:, -3:]
            optimizer.zero_grad()
            targets = batch_BT[:, -3:].flatten()
            loss = functional.cross_entropy(logits.flatten(0, 1), targets, label_smoothing=NOISE)
            loss.backward()  # type: ignore[no-untyped-call]
            optimizer.step()
    return safetensors.torch.save(model.float().state_dict())


if __name__ == "__main__":
    torch.set_num_threads(1)
    sys.stdout.buffer.write(_warm_start(int(sys.argv[1])))
