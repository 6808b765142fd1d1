"""Shard a model's linear layers by attention head (Shoeybi et al. 2019, "Megatron-LM", section 3).

A *column* layer is split by outputs, so each rank gets those of its own heads. What follows works
on them alone, up to the next *row* layer, which is split by inputs and yields a partial sum.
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
    """Split a layer by outputs.

    Attributes:
        fused: The number of matrices side by side in the layer, such as 3 for query, key and value.
    """

    fused: int = 1


@dataclass(frozen=True)
class Row:
    """Split a layer by inputs. The ranks' results are added."""


Plan = Mapping[str, Column | Row]
"""Maps ``fnmatch`` patterns of layer names, with a leading dot, to splits. The first match wins."""

DEFAULT_PLAN: Plan = {
    **dict.fromkeys(("*.query", "*.key", "*.value", "*.intermediate.dense"), Column()),
    **dict.fromkeys(("*.q_proj", "*.k_proj", "*.v_proj", "*.gate_proj", "*.up_proj"), Column()),
    **dict.fromkeys(("*.fc1", "*.up"), Column()),
    **dict.fromkeys(("*.qkv", "*.attention"), Column(fused=3)),
    **dict.fromkeys(("*.output.dense", "*.o_proj", "*.down_proj"), Row()),
    **dict.fromkeys(("*attn.out_proj", "*attention.out_proj"), Row()),
    **dict.fromkeys(("*.fc2", "*.down", "*.out"), Row()),
}
"""Covers the layer names of BERT, Llama, OPT and the built-in GPT."""


@dataclass(frozen=True)
class Sharding:
    """Assigns heads and checkers to ranks.

    Attributes:
        live: The ranks that are not excluded, in order. If there are more ranks than heads, the
            last ones only check.
        heads: The number of attention heads.
        f: The number of ranks in the whole group that may be Byzantine.
        disputes: Pairs of ranks that do not check each other.
    """

    live: tuple[int, ...]
    heads: int
    f: int
    disputes: frozenset[frozenset[int]] = frozenset()

    @property
    def workers(self) -> tuple[int, ...]:
        """The ranks that compute a shard, in the order in which partial sums are added."""
        return self.live[: self.heads]

    def heads_of(self, rank: int) -> tuple[int, ...]:
        """Return a rank's heads. A spare rank computes the first shard, which is then ignored."""
        index = self.workers.index(rank) if rank in self.workers else 0
        span = part_bounds(self.heads, len(self.workers))[index]
        return tuple(range(span.start, span.stop))

    @property
    def max_heads(self) -> int:
        """The largest number of heads that one rank computes."""
        return -(-self.heads // len(self.workers))

    def checked_by(self, rank: int) -> tuple[int, ...]:
        """Return the ranks whose shards ``rank`` checks."""
        return tuple(author for author in self.workers if rank in self.checkers(author))

    def checkers(self, author: int) -> tuple[int, ...]:
        """Return the next f ranks after ``author`` that are not in dispute with it.

        The author of an incorrect shard is itself Byzantine, so at least one of them is honest.
        """
        index = self.live.index(author) + 1
        others = (*self.live[index:], *self.live[: index - 1])
        free = [rank for rank in others if frozenset((author, rank)) not in self.disputes]
        return tuple(free[: self.f])


@dataclass
class ShardedLayer:
    """A linear layer in float or fixed-point arithmetic, with caches of its shards and checks."""

    kind: Column | Row
    weight: LinearWeight
    outputs: int
    inputs: int
    heads: int
    parts: dict[tuple[int, ...], LinearWeight] = field(default_factory=dict)
    checks: dict[tuple[Any, ...], ProductVerifier] = field(default_factory=dict)

    def part(self, heads: tuple[int, ...]) -> LinearWeight:
        """Return the shard of these heads. In a row layer, the shard with head 0 adds the bias."""
        if heads not in self.parts:
            if isinstance(self.kind, Column):
                columns = head_columns(self.outputs, self.heads, [*heads], self.kind.fused)
                self.parts[heads] = self.weight.shard(columns, None, bias=True)
            else:
                columns = head_columns(self.inputs, self.heads, [*heads])
                self.parts[heads] = self.weight.shard(None, columns, bias=0 in heads)
        return self.parts[heads]

    def check(
        self,
        heads: tuple[int, ...],
        secret: np.random.Generator,
        beside: Sequence[ShardedLayer] = (),
    ) -> ProductVerifier:
        """Return the Freivalds check for the shard of ``heads``.

        The secret vectors never leave the process. An attacker learns one bit about them by being
        caught, and is then excluded, so they can be reused.

        Args:
            heads: The shard's heads.
            secret: Generates the secret vectors.
            beside: Layers with the same input, which are checked together with this one.
        """
        key = heads, *map(id, beside)
        if key not in self.checks:
            others = [layer.part(heads) for layer in beside]
            weight = self.part(heads).concat(others) if others else self.part(heads)
            self.checks[key] = weight.make_verifier(secret)
        return self.checks[key]


def shard_layers(
    module: nn.Module, plan: Plan, heads: int, *, exact: bool
) -> dict[str, ShardedLayer]:
    """Return the linear layers that ``plan`` matches, by name.

    Raises:
        PreconditionError: There is no column layer or no row layer, a layer is not float32, or its
            size is not a multiple of ``heads``.
    """
    layers: dict[str, ShardedLayer] = {}
    for name, layer in module.named_modules():
        kind = next((kind for pattern, kind in plan.items() if fnmatch(f".{name}", pattern)), None)
        if kind is None or not isinstance(layer, nn.Linear):
            continue
        if layer.weight.dtype != torch.float32:
            raise PreconditionError(
                f"layer {name!r} must be float32, got {layer.weight.dtype}",
                where="parallelize",
                hint="convert the model first: model.float()",
                code="unsupported-dtype",
            )
        weight, bias = layer.weight.detach(), None if layer.bias is None else layer.bias.detach()
        converted = ExactWeight.from_float(weight, bias) if exact else FloatWeight(weight, bias)
        layers[name] = ShardedLayer(kind, converted, layer.out_features, layer.in_features, heads)
        layers[name].part((0,))  # raises now if the heads do not divide the layer
    if {type(layer.kind) for layer in layers.values()} != {Column, Row}:
        raise PreconditionError(
            f"the plan does not match both a column and a row layer in {type(module).__name__}",
            hint='name them: plan={"*.up": Column(), "*.down": Row()}',
            code="bad-sharding-plan",
        )
    return layers


def count_heads(module: nn.Module) -> int:
    """Return the number of key-value heads, or else attention heads, in ``module.config``."""
    config = getattr(module, "config", None)
    for name in ("num_key_value_heads", "num_attention_heads"):
        if heads := getattr(config, name, None):
            return int(heads)
    raise PreconditionError(
        f"{type(module).__name__} has no config with a number of heads; pass heads=",
        code="unknown-head-count",
    )
