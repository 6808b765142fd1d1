"""How a model's linear layers are divided among peers: by attention heads, as tensor parallelism
does (Shoeybi et al. 2019, "Megatron-LM", section 3).

A *column* layer gives each peer some of its outputs, those of whole heads; what follows works on
them alone, up to the next *row* layer, which takes them as some of its inputs and gives a part of
a sum.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatch
from typing import Any

import numpy as np
import torch
from torch import nn

from torchbft.primitives.errors import PreconditionError
from torchbft.protocols.allreduce.arithmetic import part_bounds
from torchbft.tensors.verification.freivalds import (
    ExactWeight,
    FloatWeight,
    LinearWeight,
    ProductVerifier,
    head_columns,
)


@dataclass(frozen=True)
class Column:
    """Split by outputs. ``fused``: so many matrices side by side, such as query, key and value."""

    fused: int = 1


@dataclass(frozen=True)
class Row:
    """Split by inputs; the parts are added."""


Plan = Mapping[str, Column | Row]
"""By pattern of a layer's name, as ``fnmatch`` reads it; the first that fits counts."""

DEFAULT_PLAN: Plan = {
    **dict.fromkeys(("*.query", "*.key", "*.value", "*.intermediate.dense"), Column()),
    **dict.fromkeys(("*.q_proj", "*.k_proj", "*.v_proj", "*.gate_proj", "*.up_proj"), Column()),
    **dict.fromkeys(("*.fc1", "*.up"), Column()),
    **dict.fromkeys(("*.qkv", "*.attention"), Column(fused=3)),
    **dict.fromkeys(("*.output.dense", "*.o_proj", "*.down_proj"), Row()),
    **dict.fromkeys(("*attn.out_proj", "*attention.out_proj"), Row()),
    **dict.fromkeys(("*.fc2", "*.down", "*.out"), Row()),
}
"""Names that BERT, Llama, OPT and the examples use."""


@dataclass(frozen=True)
class Sharding:
    """Who computes which heads, and who checks whom: a function of who takes part.

    live: ranks in order, f: how many of all may lie. Ranks beyond the heads are spare. disputes:
    pairs that do not check each other.
    """

    live: tuple[int, ...]
    heads: int
    f: int
    disputes: frozenset[frozenset[int]] = frozenset()

    @property
    def workers(self) -> tuple[int, ...]:
        """Who computes a part, in the order in which parts are added."""
        return self.live[: self.heads]

    def heads_of(self, rank: int) -> tuple[int, ...]:
        """A worker's heads. Who is none computes the first part for itself, and nobody reads it."""
        place = self.workers.index(rank) if rank in self.workers else 0
        span = part_bounds(self.heads, len(self.workers))[place]
        return tuple(range(span.start, span.stop))

    @property
    def most_heads(self) -> int:
        """Of one worker."""
        return -(-self.heads // len(self.workers))

    def checked_by(self, rank: int) -> tuple[int, ...]:
        """Whose parts a rank checks."""
        return tuple(author for author in self.workers if rank in self.checkers(author))

    def checkers(self, author: int) -> tuple[int, ...]:
        """The f others behind an author. If its part is wrong it is a liar, so one of them is
        honest."""
        place = self.live.index(author) + 1
        others = [rank for rank in (*self.live[place:], *self.live[: place - 1])]
        free = [rank for rank in others if frozenset((author, rank)) not in self.disputes]
        return tuple(free[: self.f])


@dataclass
class Layer:
    """A linear layer in its arithmetic, with the parts and checks that were needed so far."""

    kind: Column | Row
    weight: LinearWeight
    outputs: int
    inputs: int
    heads: int
    parts: dict[tuple[int, ...], LinearWeight] = field(default_factory=dict)
    checks: dict[tuple[Any, ...], ProductVerifier] = field(default_factory=dict)

    def part(self, heads: tuple[int, ...]) -> LinearWeight:
        """The weight of these heads. Of a sum, the first head's part has the bias."""
        if heads not in self.parts:
            if isinstance(self.kind, Column):
                columns = head_columns(self.outputs, self.heads, [*heads], self.kind.fused)
                self.parts[heads] = self.weight.shard(columns, None, bias=True)
            else:
                columns = head_columns(self.inputs, self.heads, [*heads])
                self.parts[heads] = self.weight.shard(None, columns, bias=0 in heads)
        return self.parts[heads]

    def check(
        self, heads: tuple[int, ...], secret: np.random.Generator, beside: Sequence[Layer] = ()
    ) -> ProductVerifier:
        """Of the products with these heads' weight, and with those of layers that take the same
        input. Its vectors never leave the process. A liar learns one bit of them by a lie that is
        found, and is out then, so they last."""
        key = heads, *map(id, beside)
        if key not in self.checks:
            others = [layer.part(heads) for layer in beside]
            weight = self.part(heads).concat(others) if others else self.part(heads)
            self.checks[key] = weight.make_verifier(secret)
        return self.checks[key]


def layers_of(module: nn.Module, plan: Plan, heads: int, *, exact: bool) -> dict[str, Layer]:
    """The layers to divide, by name. Raises PreconditionError if there are none of a kind, or if
    the heads do not share one equally."""
    found: dict[str, Layer] = {}
    for name, layer in module.named_modules():
        kind = next((kind for pattern, kind in plan.items() if fnmatch(f".{name}", pattern)), None)
        if kind is None or not isinstance(layer, nn.Linear):
            continue
        if layer.weight.dtype != torch.float32:
            raise PreconditionError(
                f"layer {name!r} holds {layer.weight.dtype}, and products are checked in float32",
                where="parallelize",
                hint="convert the model first: model.float()",
            )
        weight, bias = layer.weight.detach(), None if layer.bias is None else layer.bias.detach()
        cut = ExactWeight.from_float(weight, bias) if exact else FloatWeight(weight, bias)
        found[name] = Layer(kind, cut, layer.out_features, layer.in_features, heads)
        found[name].part((0,))
    if {type(layer.kind) for layer in found.values()} != {Column, Row}:
        raise PreconditionError(
            f"no column and row layers are known in a {type(module).__name__}",
            hint='name them: plan={"*.up": Column(), "*.down": Row()}',
        )
    return found


def heads_of(module: nn.Module) -> int:
    """The number of heads that a model's ``config`` names: of keys, where queries share them."""
    config = getattr(module, "config", None)
    for name in ("num_key_value_heads", "num_attention_heads"):
        if found := getattr(config, name, None):
            return int(found)
    raise PreconditionError(
        f"{type(module).__name__} does not say how many heads it has", hint="heads=12"
    )
