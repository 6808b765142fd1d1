"""Complete a new run file for the codec that it names. This is what ``--codec`` does."""

from __future__ import annotations

import dataclasses
from typing import Any

from msgspec.structs import replace

from torchbft.primitives.diversity import DEFAULT_RULES
from torchbft.primitives.errors import PreconditionError
from torchbft.primitives.runspec import NEW_OUTER, Outer, RunSpec
from torchbft.tensors.compression.codec import get_codec
from torchbft.tensors.compression.lowbit import LowBitCodec
from torchbft.tensors.compression.mask import MaskCodec

PRESETS = {
    "mask": Outer(learning_rate=2.0, momentum=0.55, nesterov=True),
    "sparseloco": Outer(learning_rate=3.5, momentum=0.0, nesterov=False),
}
"""The fixed outer optimizer for each codec, which suits the codec's own defaults."""
ADAPTIVE_PRESETS: dict[str, tuple[Outer, dict[str, Any]]] = {
    "mask": (
        replace(NEW_OUTER, learning_rate=3.0, momentum=0.7),
        {"parts": 4, "keep": 0.6, "decay": 0.5},
    ),
    "sparseloco": (
        replace(NEW_OUTER, learning_rate=2.0, momentum=0.7),
        {"keep": 0.8, "decay": 0.8},
    ),
}
"""The adaptive outer optimizer for each codec, and the codec's parameters that suit it. The
residual decays faster, because the momentum remembers the direction."""
BOUNDED_RULE = "norm_clipping+mean"
MASK_TURNS = 2
"""A short run gets fewer mask parts, so that each is sent at least this many times."""


def with_codec_preset(run: RunSpec) -> RunSpec:
    """Return an unsigned run with the settings that ``mask`` or ``sparseloco`` needs.

    The codec's parameters are spelled out, so that later defaults cannot change the run. The outer
    optimizer and the rule are replaced only if they are the defaults or those of a new run. A run
    with another codec is returned unchanged, and so is one with an invalid codec, which
    ``UpdatePipeline.from_run`` reports.

    Example:
        >>> from torchbft.primitives.runspec import Aggregation
        >>> from torchbft.pytorch.solo import local_run
        >>> run = replace(local_run(4), aggregation=Aggregation(codec="sparseloco:k=32"))
        >>> aggregation = with_codec_preset(run).aggregation
        >>> aggregation.codec.startswith("sparseloco:chunk=4096,k=32,bits="), aggregation.rule
        (True, 'norm_clipping+mean')
    """
    try:
        codec = get_codec(run.aggregation.codec)
    except PreconditionError:
        return run
    if not isinstance(codec, LowBitCodec):
        return run
    rule = run.aggregation.rule
    outer = run.outer
    chosen = dict[str, Any]()
    if rule in DEFAULT_RULES and not codec.robust_compatible:
        rule = BOUNDED_RULE
    if run.training.contribution == "pseudo_gradient":
        if outer == NEW_OUTER:
            outer, chosen = ADAPTIVE_PRESETS[codec.kind]
        elif outer == Outer():
            outer = PRESETS[codec.kind]
    if run.format.limits_mask_parts and isinstance(codec, MaskCodec):
        parts = chosen.get("parts", codec.parts)
        chosen = chosen | {"parts": max(min(parts, run.training.rounds // MASK_TURNS), 1)}
    unset = {key: value for key, value in chosen.items() if f"{key}=" not in run.aggregation.codec}
    codec = dataclasses.replace(codec, **unset)
    if isinstance(codec, MaskCodec) and run.outer == NEW_OUTER:  # fewer parts leave less to make up
        outer = replace(outer, learning_rate=min(outer.learning_rate, (1 + 2 * codec.parts) / 3))
    aggregation = replace(run.aggregation, rule=rule, codec=codec.name)
    return replace(run, outer=outer, aggregation=aggregation)
