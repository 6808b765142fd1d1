"""Shard a model's linear layers by attention head (Shoeybi et al. 2019, "Megatron-LM", section 3).

A *column* layer is split by outputs, so each rank gets those of its own heads. What follows works
on them alone, up to the next *row* layer, which is split by inputs and yields a partial sum.

A rank's own shards are on the model's device. What ranks exchange is on the host, and is checked
there, since a check costs little and needs float64.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from fnmatch import fnmatch
from functools import partial
from typing import Any
from weakref import proxy

import numpy as np
import torch
from torch import Tensor, nn

from torchbft.distributed.allreduce.arithmetic import part_bounds
from torchbft.inference.verification.freivalds import (
    ExactWeight,
    FloatWeight,
    LinearWeight,
    ProductVerifier,
    head_columns,
)
from torchbft.inference.widened import held_weight, widened_linear
from torchbft.primitives.errors import PreconditionError

SAME_MODEL = 0.01
"""Allowed difference from the unsharded model, relative to its largest output.

Fixed-point products stay far below it, and a model whose heads interact is far above it.
"""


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
    **dict.fromkeys(("*.q_lin", "*.k_lin", "*.v_lin", "*.lin1"), Column()),
    **dict.fromkeys(("*.fc1", "*.up", "*.c_fc"), Column()),
    **dict.fromkeys(("*.qkv", "*.attention", "*.attn.c_attn"), Column(fused=3)),
    **dict.fromkeys(("*.output.dense", "*.o_proj", "*.down_proj"), Row()),
    **dict.fromkeys(("*attn.out_proj", "*attention.out_proj"), Row()),
    **dict.fromkeys(("*.fc2", "*.down", "*.out", "*.out_lin", "*.lin2", "*.c_proj"), Row()),
}
"""Covers the layer names of BERT, DistilBERT, GPT-2, Llama, OPT and the built-in GPT."""

_STYLES: Mapping[str, Column | Row] = {"colwise": Column(), "rowwise": Row()}
"""The styles of a ``transformers`` plan that are used. Layers of other styles are not sharded."""

_OTHER_WAYS = (
    'name the layers, as in plan={"*.up": Column(), "*.down": Row()}, or use torchbft.vote'
)


class StoredLinear(nn.Module):
    """A linear layer whose weight stays on disk, and is read whenever it is needed.

    Args:
        read: Returns the stored weight, in any floating-point dtype.
        bias: The float32 bias, or None.
        transposed: The weight is stored as (inputs, outputs).

    Attributes:
        held: The whole weight, in float32 or bfloat16, from ``hold`` until it is set to None.
        placed: An empty buffer, which follows the model to its device.
    """

    bias: Tensor | None
    placed: Tensor

    def __init__(
        self, read: Callable[[], Tensor], bias: Tensor | None, *, transposed: bool
    ) -> None:
        super().__init__()
        self._read, self._transposed = read, transposed
        self.register_buffer("bias", bias, persistent=False)
        self.register_buffer("placed", torch.empty(0), persistent=False)
        self.held: Tensor | None = None

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "held": None}  # a copy would never release it

    @property
    def weight(self) -> Tensor:
        """The stored weight (outputs, inputs). It maps the file, so indexing reads only a part."""
        return self._read().t() if self._transposed else self._read()

    def hold(self) -> None:
        """Keep the whole weight in memory."""
        if self.held is None:
            self.held = held_weight(self.weight, self.placed.device)

    def forward(self, x: Tensor) -> Tensor:
        """Return x·Wᵀ + b."""
        weight_OI = self.weight.to(x.device) if (held := self.held) is None else held
        return widened_linear(x, weight_OI, self.bias)


@dataclass(frozen=True)
class Sharding:
    """Assigns heads and checkers to ranks.

    Attributes:
        live: The ranks that are not excluded, in order. If there are more ranks than heads, the
            last ones are spares.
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
        """Return a rank's heads. A spare's zeros have the shape of the first shard."""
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
        Checkers thus need no random draw. Computing each shard f + 1 times instead would cancel the
        benefit of splitting.
        """
        index = self.live.index(author) + 1
        others = (*self.live[index:], *self.live[: index - 1])
        free = [rank for rank in others if frozenset((author, rank)) not in self.disputes]
        return tuple(free[: self.f])


@dataclass
class ShardedLayer:
    """A linear layer in float or fixed-point arithmetic, with caches of its shards and checks.

    Attributes:
        load: Returns the whole weight on the host. It is not kept.
        device: Where the layer's inputs and outputs are.
        parts: The shards that this rank computes.
        checks: The secret vectors of the shards that it checks. They replace those weights.
    """

    kind: Column | Row
    load: Callable[[], LinearWeight]
    outputs: int
    inputs: int
    heads: int
    device: torch.device
    parts: dict[tuple[int, ...], LinearWeight] = field(default_factory=dict)
    checks: dict[tuple[Any, ...], ProductVerifier] = field(default_factory=dict)

    def columns(self, heads: tuple[int, ...]) -> Tensor:
        """Return the outputs of a column layer, or inputs of a row layer, of these heads."""
        if isinstance(self.kind, Column):
            return head_columns(self.outputs, self.heads, [*heads], self.kind.fused)
        return head_columns(self.inputs, self.heads, [*heads])

    def shard(self, heads: tuple[int, ...]) -> LinearWeight:
        """Load the shard of these heads. In a row layer, the shard with head 0 adds the bias."""
        if isinstance(self.kind, Column):
            return self.load().shard(self.columns(heads), None, bias=True)
        return self.load().shard(None, self.columns(heads), bias=0 in heads)

    def multiply(self, heads: tuple[int, ...], x: Tensor) -> Tensor:
        """Return the product with the shard of these heads, on the host. The shard is kept."""
        if heads not in self.parts:
            self.parts[heads] = self.shard(heads).placed(self.device)
        return self.parts[heads].multiply(x).cpu()

    def zeros(self, heads: tuple[int, ...], x: Tensor) -> Tensor:
        """Return zeros like the result of ``multiply``, and keep no weights."""
        is_column = isinstance(self.kind, Column)
        width = self.outputs // self.heads * len(heads) if is_column else self.outputs
        nothing = self.multiply((), x if is_column else x[..., :0])
        return nothing.new_zeros(*x.shape[:-1], width)

    def to_float(self, sent: Tensor) -> Tensor:
        """Convert any rank's product to an output, after ``multiply`` or ``zeros``."""
        return next(iter(self.parts.values())).to_float(sent).to(self.device)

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
            others = [layer.shard(heads) for layer in beside]
            weight = self.shard(heads).concat(others) if others else self.shard(heads)
            self.checks[key] = weight.make_verifier(secret)
        return self.checks[key]


def is_transposed(layer: nn.Module) -> bool:
    """Return whether a layer is GPT-2's ``Conv1D``: linear, with a weight (inputs, outputs)."""
    return type(layer).__name__ == "Conv1D"


def device_of(layer: Any) -> torch.device:
    """Return the device on which a linear layer computes."""
    device: torch.device = (
        layer.placed if isinstance(layer, StoredLinear) else layer.weight
    ).device
    return device


def version_of(tensor: Tensor) -> int:
    """Return a tensor's count of in-place changes. Inference tensors do not keep one."""
    return 0 if tensor.is_inference() else tensor._version


def shallow_copy(module: nn.Module) -> nn.Module:
    """Return a copy of ``module`` in eval mode that shares its tensors."""
    shared = {id(tensor): tensor for tensor in [*module.parameters(), *module.buffers()]}
    return deepcopy(module, shared).eval()


def follow_shard_width(module: nn.Module, name: str, kind: Column | Row) -> None:
    """Make an attention block that stores its width use that of this layer's shard."""
    layer, parent = module.get_submodule(name), module.get_submodule(name.rpartition(".")[0])
    if hasattr(parent, "split_size") and kind == Column(fused=3):
        layer.register_forward_hook(partial(_set_split_size, proxy(parent)))
    elif name.endswith(".q_proj") and {"num_heads", "head_dim"} <= vars(parent).keys():
        layer.register_forward_hook(partial(_set_head_count, proxy(parent)))


def _set_split_size(attention: Any, layer: nn.Module, inputs: Any, output: Tensor) -> None:
    """GPT-2 splits query, key and value by a stored width."""
    attention.split_size = output.chunk(3, -1)[0].shape[-1]


def _set_head_count(attention: Any, layer: nn.Module, inputs: Any, output: Tensor) -> None:
    """OPT reshapes by a stored number of heads."""
    attention.num_heads = output.shape[-1] // attention.head_dim


def model_plan(module: nn.Module) -> Plan:
    """Return a ``transformers`` model's own tensor-parallel plan, or else ``DEFAULT_PLAN``."""
    styles = getattr(module, "_tp_plan", None) or {}
    plan = {f".{name}": _STYLES[style] for name, style in styles.items() if style in _STYLES}
    return plan if {*plan.values()} == {*_STYLES.values()} else DEFAULT_PLAN


def planned_layers(
    module: nn.Module, plan: Plan | None = None
) -> dict[str, tuple[Any, Column | Row]]:
    """Return the linear layers that a plan matches, by name, each with its split."""
    plan, found = model_plan(module) if plan is None else plan, {}
    for name, layer in module.named_modules():
        if isinstance(layer, nn.Linear | StoredLinear) or is_transposed(layer):
            kinds = [kind for pattern, kind in plan.items() if fnmatch(f".{name}", pattern)]
            if kinds:
                found[name] = layer, kinds[0]
    return found


def _load_weight(layer: Any, exact: bool) -> LinearWeight:
    weight_OI = (layer.weight.t() if is_transposed(layer) else layer.weight).detach().cpu()
    bias_O = None if layer.bias is None else layer.bias.detach().cpu()
    if exact:
        return ExactWeight.from_float(weight_OI.float(), bias_O)
    return FloatWeight(weight_OI, bias_O)


def shard_layers(
    module: nn.Module, plan: Plan | None, heads: int, *, exact: bool
) -> dict[str, ShardedLayer]:
    """Return the linear layers that ``plan``, or the model's own, matches, by name.

    Raises:
        PreconditionError: There is no column layer or no row layer, a layer is not float32, or its
            size is not a multiple of ``heads``.
    """
    layers: dict[str, ShardedLayer] = {}
    for name, (layer, kind) in planned_layers(module, plan).items():
        if layer.weight.dtype != torch.float32 and not isinstance(layer, StoredLinear):
            raise PreconditionError(
                f"layer {name!r} must be float32, got {layer.weight.dtype}",
                where="parallelize",
                hint="convert the model first: model.float()",
                code="unsupported-dtype",
            )
        outputs, inputs = layer.weight.shape[:: -1 if is_transposed(layer) else 1]
        load = partial(_load_weight, layer, exact)
        layers[name] = ShardedLayer(kind, load, outputs, inputs, heads, device_of(layer))
        try:
            layers[name].columns((0,))
        except PreconditionError as error:
            what = f"{name!r} of {type(module).__name__} cannot be split by heads: {error.what}"
            raise PreconditionError(what, hint=_OTHER_WAYS, code=error.code) from None
        if exact:
            load()  # and if it is too wide
    if {type(layer.kind) for layer in layers.values()} != {Column, Row}:
        raise PreconditionError(
            f"found no pair of a column and a row layer to split in {type(module).__name__}",
            hint=_OTHER_WAYS,
            code="bad-sharding-plan",
        )
    return layers


def count_heads(module: nn.Module) -> int:
    """Return the number of key-value heads, or else attention heads, in ``module.config``."""
    config = getattr(module, "config", None)
    config = getattr(config, "text_config", None) or config
    for name in ("num_key_value_heads", "num_attention_heads"):
        if heads := getattr(config, name, None):
            return int(heads)
    raise PreconditionError(
        f"{type(module).__name__} has no config with a number of heads; pass heads=",
        code="unknown-head-count",
    )
