"""Complete a new run file for the codec that it names. This is what ``--codec`` does."""

from __future__ import annotations

from msgspec.structs import replace

from torchbft.primitives.errors import PreconditionError
from torchbft.primitives.runspec import Aggregation, Outer, RunSpec
from torchbft.tensors.compression.codec import get_codec
from torchbft.tensors.compression.lowbit import LowBitCodec

PRESETS = {
    "mask": Outer(learning_rate=2.0, momentum=0.55, nesterov=True),
    "sparseloco": Outer(learning_rate=3.5, momentum=0.0, nesterov=False),
}
"""The outer optimizer for each codec. In ``sparseloco`` the residual takes the role of momentum."""
BOUNDED_RULE = "norm_clipping+mean"


def with_codec_preset(run: RunSpec) -> RunSpec:
    """Return an unsigned run with the settings that ``mask`` or ``sparseloco`` needs.

    The codec's parameters are spelled out, so that later defaults cannot change the run. The outer
    optimizer and the rule are replaced only if they have their default values. A run with another
    codec is returned unchanged, and so is one with an invalid codec, which
    ``UpdatePipeline.from_run`` reports.

    Example:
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
    rule, outer = run.aggregation.rule, run.outer
    if rule == Aggregation().rule and not codec.robust_compatible:
        rule = BOUNDED_RULE
    if outer == Outer() and run.training.contribution == "pseudo_gradient":
        outer = PRESETS[codec.kind]
    aggregation = replace(run.aggregation, rule=rule, codec=codec.name)
    return replace(run, outer=outer, aggregation=aggregation)
