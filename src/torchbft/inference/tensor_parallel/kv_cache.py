"""A ``transformers`` key-value cache under tensor parallelism.

Every rank keeps the whole cache, in the library's own format, so that any rank can check or take
over any head without recomputing the past. A pass never modifies it: it works on a *view* of some
heads, and all-gathers its new *entries* with the partial sums. They are appended once verified.

Shapes: B sequences, H key-value heads, T new tokens, D head width, E width of a key and a value.
"""

from __future__ import annotations

import copy
import inspect
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from torchbft.inference.verification.freivalds import ROUNDING
from torchbft.primitives.errors import PreconditionError

NAMES = ("cache", "past_key_values")
"""The cache argument in recent and in earlier versions of ``transformers``."""

SUSPICIOUS, CONFIRMED = 64 * ROUNDING, 16 * ROUNDING
"""Errors of an entry, relative to its norm, that cause a complaint and that confirm one.

An entry is an elementwise function of checked activations, so honest ranks differ by a few ulps.
"""

Intercept = Callable[[int, Tensor, Tensor], tuple[Sequence[int], Tensor, Tensor]]
"""Maps a layer's index, new keys and new values to the heads they cover and the entries to use.

No heads means that the layer is not sharded.
"""


def cache_argument(module: nn.Module) -> str:
    """Return the name of a decoder's cache argument, or an empty string if it has none."""
    if not any(getattr(layer, "is_causal", False) for layer in module.modules()):
        return ""
    parameters = inspect.signature(type(module).forward).parameters
    return next((name for name in NAMES if name in parameters), "")


def new_cache(module: nn.Module) -> Any:
    """Return an empty cache for a ``transformers`` decoder."""
    from transformers import DynamicCache

    return DynamicCache(config=module.config)


def can_share_cache(module: nn.Module) -> bool:
    """Return whether ranks can share a model's default cache. A recurrent state they cannot."""
    return bool(cache_argument(module)) and _is_dynamic(new_cache(module))


def split_cache(
    module: nn.Module, argument: str, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> tuple[Any, dict[str, Any]]:
    """Return the cache of a call, or None, and its other keyword arguments.

    A cache that the model would create is created here, since it must cover all heads.

    Raises:
        PreconditionError: The cache is not a ``DynamicCache`` passed by keyword to a decoder.
    """
    cache = next((kwargs[name] for name in NAMES if kwargs.get(name) is not None), None)
    is_positional = any(hasattr(value, "get_seq_length") for value in args)
    if is_positional or (cache is not None and not (argument and _is_dynamic(cache))):
        raise PreconditionError(
            "a cache must be a decoder's DynamicCache of only keys and values, passed by keyword,"
            f" got {'a positional one' if is_positional else _describe(cache)}",
            hint="omit the cache, or pass the whole sequence each time with use_cache=False",
            code="kv-cache-unsupported",
        )
    if not argument:
        return None, dict(kwargs)
    wanted = kwargs.get("use_cache")
    if cache is None and (getattr(module.config, "use_cache", False) if wanted is None else wanted):
        if not can_share_cache(module):
            return None, {**kwargs, "use_cache": False}
        cache = new_cache(module)
    return cache, {name: value for name, value in kwargs.items() if name not in NAMES}


def _describe(cache: Any) -> str:
    kinds = sorted({type(layer).__name__ for layer in getattr(cache, "layers", ())})
    return " of ".join(filter(None, [f"a {type(cache).__name__}", " and ".join(kinds)]))


def _is_dynamic(cache: Any) -> bool:
    if type(cache).__name__ != "DynamicCache" or cache.offloading:
        return False
    return all(map(_only_appends, cache.layers))


def _only_appends(layer: Any) -> bool:
    """Other layers, such as those with a recurrent state, modify their tensors in place."""
    return type(layer).__name__ in ("DynamicLayer", "DynamicSlidingWindowLayer")


def fork(cache: Any) -> Any:
    """Return a cache that grows independently of ``cache``, and shares its tensors if it can."""
    if not hasattr(cache, "layers"):
        return cache
    forked = copy.copy(cache)
    forked.layers = [copy.copy(x) if _only_appends(x) else copy.deepcopy(x) for x in cache.layers]
    return forked


def keep_all(cache: Any) -> Any:
    """Make an empty cache keep what leaves a sliding window, if that makes it ``is_whole``."""
    from transformers import DynamicLayer

    if _is_dynamic(cache):
        cache.layers = [DynamicLayer() for _ in cache.layers]
    return cache


def is_whole(cache: Any) -> bool:
    """Return whether a cache holds keys and values of all positions, and so can be edited."""
    return _is_dynamic(cache) and not any(layer.is_sliding for layer in cache.layers)


def aligned(cache: Any, ends: Sequence[int], length: int) -> Any:
    """Return a whole cache of ``length`` positions, in which sequence b ends at ``ends[b]``.

    The positions before a sequence's start are arbitrary, and must be masked.
    """
    result, is_prefix = fork(cache), {*ends} == {length}
    places_BT = (torch.tensor(ends)[:, None] + torch.arange(-length, 0)).clamp(min=0)

    def cut(past_BHTD: Tensor) -> Tensor:
        if is_prefix:
            return past_BHTD[:, :, :length]
        return past_BHTD.take_along_dim(places_BT.to(past_BHTD.device)[:, None, :, None], 2)

    for layer in (layer for layer in result.layers if layer.get_seq_length()):
        layer.keys, layer.values = cut(layer.keys), cut(layer.values)
    return result


def concatenated(first: Any, second: Any) -> Any:
    """Return a cache with the sequences of two whole ones of equal length."""
    result = fork(first)
    for layer, other in zip(result.layers, second.layers, strict=True):
        if layer.get_seq_length():
            layer.keys = torch.cat([layer.keys, other.keys])
            layer.values = torch.cat([layer.values, other.values])
    return result


def head_view(cache: Any, heads: int, intercept: Intercept) -> Any:
    """Return a fork of ``cache`` for one pass, which keeps the heads that ``intercept`` names."""
    inner = fork(cache)
    view = copy.copy(inner)
    view.update = partial(_update, inner, heads, intercept)
    return view


def _update(
    cache: Any,
    heads: int,
    intercept: Intercept,
    keys: Tensor,
    values: Tensor,
    index: int,
    *args: Any,
    **kwargs: Any,
) -> Any:
    chosen, keys, values = intercept(index, keys, values)
    if chosen and cache.get_seq_length(index):
        layer = cache.layers[index]
        layer.keys, layer.values = (
            past_BHTD.unflatten(1, (heads, -1))[:, [*chosen]].flatten(1, 2)
            for past_BHTD in (layer.keys, layer.values)
        )
    return cache.update(keys, values, index, *args, **kwargs)


def pack(keys_BHTD: Tensor, values_BHTD: Tensor) -> Tensor:
    """Join new keys and values into entries (H, B, T, E)."""
    return torch.cat([keys_BHTD, values_BHTD], -1).transpose(0, 1)


def unpack(entries_HBTE: Tensor, like: Tensor) -> tuple[Tensor, Tensor]:
    """Invert ``pack``, given any keys of the same width and on the right device."""
    entries_BHTE, key_width = entries_HBTE.transpose(0, 1).float().to(like.device), like.shape[-1]
    return entries_BHTE[..., :key_width], entries_BHTE[..., key_width:]


def is_close(claimed_HBTE: Tensor, computed_HBTE: Tensor, tolerance: float) -> bool:
    """Return whether claimed entries match. Non-finite ones stem from an earlier fault and pass."""
    norm_HBT = computed_HBTE.norm(dim=-1)
    close_HBT = (claimed_HBTE - computed_HBTE).norm(dim=-1) <= tolerance * norm_HBT
    return bool((close_HBT | ~norm_HBT.isfinite()).all())
