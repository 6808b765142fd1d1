"""Build and validate the rule, codec and outer optimizer that a run file names."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache

from torchbft.primitives.errors import ConfigError, PreconditionError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.formats import Format
from torchbft.primitives.runspec import MAX_CONTRIBUTORS, RunSpec
from torchbft.tensors import aggregation
from torchbft.tensors.aggregation import Compose, NormScaling, Rule
from torchbft.tensors.compression import BaseCodec, get_codec
from torchbft.tensors.compression.compact import CompactCodec
from torchbft.tensors.compression.lowbit import LowBitCodec
from torchbft.tensors.compression.mask import MaskCodec
from torchbft.tensors.outer import AdaptiveOuterSGD, OuterSGD
from torchbft.tensors.step.round_aggregate import AggregateCodec


@dataclass(frozen=True)
class UpdatePipeline:
    """How a run encodes its updates, aggregates them and applies the aggregate."""

    rule: Rule
    codec: BaseCodec
    outer: OuterSGD
    rounding: AggregateCodec | None = None
    bounds_tensors: bool = False

    @staticmethod
    def from_run(run: RunSpec) -> UpdatePipeline:
        """Build the pipeline of a run.

        The rule must tolerate the worst round that still counts: ``m_min`` updates, f of them
        Byzantine. In a gossip run this is the pipeline of the closing round, which takes a robust
        mean of the uncompressed models.

        Raises:
            ConfigError: The rule or the codec is unknown, or is not valid for this run.
        """
        f = run.contributor_faults.f
        try:
            rule = aggregation.get(run.aggregation.rule)
            codec = get_codec(run.aggregation.codec)
            codec.check(rule.name, 0 if run.is_gossip else f)
        except PreconditionError as error:
            raise _config_error(run, error, error.hint) from None
        if isinstance(codec, LowBitCodec):
            _check_low_bit(run, codec)
        if isinstance(codec, CompactCodec):
            run.format.require(Format.has_compact_codec, "the codec compact")
        try:
            rule.check(n=run.m_min, f=f)
            if rule.last.inputs:
                raise PreconditionError(
                    f"{rule.name} requires {', '.join(rule.last.inputs)}, which a run cannot"
                    " supply",
                    code="missing-rule-input",
                )
        except PreconditionError as error:
            fitting = ", ".join(aggregation.rules_that_fit(run.m_min, f)) or "none; raise m_min"
            raise _config_error(run, error, f"rules that fit: {fitting}") from None
        if run.is_gossip:
            return UpdatePipeline(rule, get_codec("float32"), OuterSGD(1.0))
        outer = outer_optimizer_for(run)
        if isinstance(codec, MaskCodec) and run.format.keeps_group_norms:
            rule = _without_upscaling(rule)
        return UpdatePipeline(rule, codec, outer, rounding_for(run), bounds_tensors(run, rule))


def _without_upscaling(rule: Rule) -> Rule:
    """Return the rule for updates whose groups already have the median norm.

    Only an update with empty groups is then short. Scaled up, it would put its norm on the rest.
    """
    stages = [NormScaling(most=1.0) if isinstance(x, NormScaling) else x for x in rule.stages]
    return Compose(*stages, rule.last) if stages else rule


def _check_low_bit(run: RunSpec, codec: LowBitCodec) -> None:
    where = f"run file {run.name!r}, [aggregation]"
    if not run.format.has_low_bit_codecs:
        raise ConfigError(
            f"the codec {codec.kind} needs version = 2 or later, got {run.version}",
            where=where,
            code="needs-version-2",
            hint="create a new run with torchbft init, or choose the codec int8",
        )
    if run.aggregation.codec.count("=") < codec.name.count("="):  # no key can be repeated
        raise ConfigError(
            f"codec {run.aggregation.codec!r} leaves parameters to defaults, which may change",
            where=where,
            code="codec-not-spelled-out",
            hint=f'write codec = "{codec.name}" and sign again, or create the run with'
            f" torchbft init --codec {codec.kind}, which also sets [outer]",
        )


def _config_error(run: RunSpec, error: PreconditionError, hint: str) -> ConfigError:
    f = run.contributor_faults.f
    sizes = f" (a round may have as few as {run.m_min} updates, with f={f})"
    return ConfigError(
        error.what + (sizes if error.code == "rule-precondition" else ""),
        where=f"run file {run.name!r}, [aggregation]",
        code=error.code,
        hint=hint,
    )


@cache
def min_updates_by_f(rule: str) -> tuple[int, ...]:
    """Return the minimum number of updates that a rule needs for f = 0, 1, 2, ...

    The result is empty for an unknown rule, with which no run can start.
    """
    try:
        known = aggregation.get(rule)
    except PreconditionError:
        return ()
    sizes = range(1, MAX_CONTRIBUTORS + 1)
    most = FaultModel(MAX_CONTRIBUTORS).f
    return tuple(
        next((n for n in sizes if known.withstands(n=n, f=f)), MAX_CONTRIBUTORS + 1)
        for f in range(most + 1)
    )


def bounds_tensors(run: RunSpec, rule: Rule) -> bool:
    """Return whether a run clips the updates in each tensor. See ``tensor_bounds``.

    With shared data, the judges see harm to any class. With private data, only one of them may.
    A rule that scales short updates up would stretch a clipped one beyond where it was.
    """
    is_scaling = any(isinstance(stage, NormScaling) for stage in rule.stages)
    return run.format.bounds_tensors and run.data.mode == "private" and not is_scaling


def rounding_for(run: RunSpec) -> AggregateCodec | None:
    """Return how a run with light members rounds its aggregates, or None for any other run."""
    bits = run.aggregation.aggregate_bits
    return AggregateCodec(bits, get_codec(run.aggregation.codec)) if bits else None


def outer_optimizer_for(run: RunSpec) -> OuterSGD:
    """Return the outer optimizer of a run.

    Only pseudo-gradients get outer momentum. With the other kinds of contribution, any momentum is
    already part of the update.
    """
    if run.training.contribution != "pseudo_gradient":
        return OuterSGD(run.outer.learning_rate)
    outer = run.outer
    training = run.training
    settings = outer.learning_rate, outer.momentum, outer.nesterov and outer.momentum > 0
    if not (outer.adaptive and outer.momentum):
        return OuterSGD(*settings)
    return AdaptiveOuterSGD(
        *settings,
        orthogonalize=outer.orthogonalize is True,
        rounds=training.rounds,
        inner_steps=training.inner_steps,
    )
