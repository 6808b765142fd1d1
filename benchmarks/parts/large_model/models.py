"""The models of ``large_model.py``, and the outer step of trusted DiLoCo.

Shape suffixes: B batch, T positions, E embedding, V vocabulary.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn import functional

SAMPLES, TOKENS, HEAD, QUERIES_PER_KEY = 256, 16, 128, 4
PRETRAINED = "distilbert/distilgpt2"


class LlamaShape(NamedTuple):
    """The sizes of a Llama. As in Llama 3 8B, the embedding and the head are about an eighth."""

    width: int
    hidden: int
    layers: int
    vocabulary: int


LLAMAS = {
    "llama0": LlamaShape(512, 8, 0, 8),
    "llama1": LlamaShape(512, 96, 1, 160),
    "llama25": LlamaShape(1024, 2816, 2, 1536),
    "llama250": LlamaShape(2048, 5632, 5, 6912),
}
"""By their millions of parameters."""


class LlamaBlock(nn.Module):
    """Grouped-query attention and a SwiGLU layer. Positions are left out: they have no weights."""

    def __init__(self, width: int, hidden: int) -> None:
        super().__init__()
        self.before, self.between = nn.RMSNorm(width), nn.RMSNorm(width)
        self.query, self.output = (nn.Linear(width, width, bias=False) for _ in range(2))
        shared = width // QUERIES_PER_KEY
        self.key, self.value = (nn.Linear(width, shared, bias=False) for _ in range(2))
        self.gate, self.up = (nn.Linear(width, hidden, bias=False) for _ in range(2))
        self.down = nn.Linear(hidden, width, bias=False)

    def forward(self, x_BTE: Tensor) -> Tensor:
        """Return the block's output (B, T, E)."""
        normed_BTE = self.before(x_BTE)
        heads = (
            layer(normed_BTE).unflatten(2, (-1, HEAD)).transpose(1, 2)
            for layer in (self.query, self.key, self.value)
        )
        mixed = functional.scaled_dot_product_attention(*heads, is_causal=True, enable_gqa=True)
        x_BTE = x_BTE + self.output(mixed.transpose(1, 2).flatten(2))
        normed_BTE = self.between(x_BTE)
        return x_BTE + self.down(functional.silu(self.gate(normed_BTE)) * self.up(normed_BTE))


class Llama(nn.Sequential):
    """A language model that returns its loss on a batch of tokens."""

    def __init__(self, shape: LlamaShape) -> None:
        super().__init__(
            nn.Embedding(shape.vocabulary, shape.width),
            *(LlamaBlock(shape.width, shape.hidden) for _ in range(shape.layers)),
            nn.RMSNorm(shape.width),
            nn.Linear(shape.width, shape.vocabulary, bias=False),
        )

    def forward(self, tokens_BT: Tensor) -> Tensor:
        """Return the mean cross-entropy of the next token."""
        logits_BTV = super().forward(tokens_BT[:, :-1])
        return functional.cross_entropy(logits_BTV.flatten(0, 1), tokens_BT[:, 1:].flatten())


def build(name: str) -> tuple[nn.Module, Tensor, Callable[[nn.Module, Tensor], Tensor]]:
    """Return a model, its samples and its loss function."""
    torch.manual_seed(0)
    if name in LLAMAS:
        tokens = torch.randint(LLAMAS[name].vocabulary, (SAMPLES, TOKENS))
        return Llama(LLAMAS[name]), tokens, lambda model, x: model(x)
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(PRETRAINED, trust_remote_code=False).train()
    for parameter in model.parameters():  # otherwise the baseline's weights stay memory-mapped
        parameter.data = parameter.data.clone()
    if name == "lora":
        from peft import LoraConfig, get_peft_model

        model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True))
    tokens = torch.randint(50_000, (SAMPLES, TOKENS))
    return model, tokens, lambda model, x: model(x, labels=x).loss


def adamw(model: nn.Module) -> torch.optim.Optimizer:
    """Return the inner optimizer."""
    return torch.optim.AdamW([x for x in model.parameters() if x.requires_grad], 1e-4, fused=True)


def diloco(
    parameters: list[nn.Parameter], rank: int, members: int, directory: Path
) -> Callable[[], None]:
    """Return the outer step of DiLoCo among ranks that trust each other."""
    store = f"file://{directory / 'gloo'}"
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=members)
    master = nn.utils.parameters_to_vector(parameters).detach()
    master.grad = torch.empty_like(master)
    outer = torch.optim.SGD([master], lr=0.7, momentum=0.5, nesterov=True)
    sizes = [parameter.numel() for parameter in parameters]
    views = list(zip(parameters, master.split(sizes), master.grad.split(sizes), strict=True))

    @torch.no_grad()
    def exchange() -> None:
        for parameter, start, gradient in views:
            torch.sub(start, parameter.view(-1), out=gradient)
        dist.all_reduce(master.grad)
        master.grad /= members
        outer.step()
        for parameter, start, _ in views:
            parameter.view(-1).copy_(start)

    return exchange
