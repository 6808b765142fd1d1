"""Find the blocks of a ``transformers`` model that its plan splits, although their heads interact.

A norm across heads, or a parameter with one value per head, breaks a block that is sharded. Each
rank finds that out alone. It records an unsharded pass, and repeats it with one head's share of
each column layer's output. Every row layer must then get that head's share of its input.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from torchbft.inference.tensor_parallel.sharding import (
    SAME_MODEL,
    Row,
    ShardedLayer,
    follow_shard_width,
    shallow_copy,
    version_of,
)
from torchbft.inference.user_code import call_user_code
from torchbft.primitives.errors import PreconditionError, UserCodeError

TOKENS = 3


class _Step(NamedTuple):
    """A call of a planned layer, and whether a tensor that its check reads was modified later."""

    name: str
    x: Tensor
    output: Tensor
    is_modified: bool


@torch.no_grad()
def independent_layers(
    module: nn.Module, layers: Mapping[str, ShardedLayer], *, checked: bool
) -> dict[str, ShardedLayer]:
    """Return the layers without those of each kind of block that cannot be sharded, or checked.

    Raises:
        PreconditionError: No block can be sharded.
    """
    kept = dict(layers)
    while steps := _record(module, kept, checked):
        if not (block := _failing_block(module, kept, steps)):
            break
        kinds = {*map(_kind, block)}
        kept = {name: layer for name, layer in kept.items() if _kind(name) not in kinds}
        if not any(step.name in kept for step in steps):
            raise PreconditionError(
                f"no block in the plan of {type(module).__name__} can be split by heads",
                where="parallelize",
                hint="verify this model with torchbft.vote, or serve it with --redundancy",
                code="heads-not-independent",
            )
    return kept


def _kind(name: str) -> str:
    return re.sub(r"\.\d+\.", ".*.", name)


def _run(module: Any) -> bool:
    """Return whether the model ran on a few tokens."""
    ids = torch.arange(TOKENS, device=next(module.parameters()).device)[None] + 1
    try:
        call_user_code(lambda: module(input_ids=ids, use_cache=False))
    except UserCodeError:
        return False
    return True


def _record(module: nn.Module, layers: Mapping[str, ShardedLayer], checked: bool) -> list[_Step]:
    """Return the steps of an unsharded pass, or none if the model needs more than tokens."""
    copied, calls = shallow_copy(module), []

    def note(name: str, _: nn.Module, inputs: tuple[Tensor, ...], output: Tensor) -> None:
        read = (output,) if isinstance(layers[name].kind, Row) else (inputs[0], output)
        versions = [(tensor, version_of(tensor)) for tensor in read if checked]
        calls.append((name, inputs[0].clone(), output.clone(), versions))

    for name in layers:
        copied.get_submodule(name).register_forward_hook(partial(note, name))
    return [
        _Step(name, x, output, any(version_of(tensor) != old for tensor, old in versions))
        for name, x, output, versions in (calls if _run(copied) else ())
    ]


def _failing_block(
    module: nn.Module, layers: Mapping[str, ShardedLayer], steps: list[_Step]
) -> list[str]:
    """Return the layers of the first block that fails with one head, if there is one."""
    copied, remaining, block = shallow_copy(module), steps[::-1], list[str]()

    def replay(layer: ShardedLayer, x: Tensor) -> Tensor:
        name, whole_input, output, is_modified = remaining.pop()
        block.append(name)
        if is_modified:
            raise ValueError("it cannot be checked")
        share = layer.columns((layer.heads - 1,))
        is_row = isinstance(layer.kind, Row)
        expected = whole_input[..., share] if is_row else whole_input
        tolerance = SAME_MODEL * float(whole_input.nan_to_num().abs().max())
        torch.testing.assert_close(x, expected, rtol=0.0, atol=tolerance, equal_nan=True)
        if is_row:
            block.clear()
        return output if is_row else output[..., share]

    for name, layer in layers.items():
        copied.get_submodule(name).forward = partial(replay, layer)
        follow_shard_width(copied, name, layer.kind)
    if _run(copied) and not block:
        return []
    while remaining and not (block and isinstance(layers[block[-1]].kind, Row)):
        block.append(remaining.pop().name)
    return block or [step.name for step in steps]
