"""Compose pre-aggregations with a rule, and look up rules by name."""

from __future__ import annotations

import inspect
import re
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, get_type_hints

import msgspec
import torch

from torchbft.primitives.errors import MisuseError, PreconditionError
from torchbft.primitives.spelling import did_you_mean
from torchbft.tensors.aggregation.bulyan import Bulyan
from torchbft.tensors.aggregation.coordinate import MeaMed, Median, SignMajority, TrimmedMean
from torchbft.tensors.aggregation.preaggregation import (
    ARC,
    NNM,
    Bucketing,
    NormClipping,
    NormScaling,
    StaticClipping,
)
from torchbft.tensors.aggregation.rule import (
    AggregationCall,
    AggregationInfo,
    GramContext,
    Plan,
    PreAggregation,
    Rule,
    RuleState,
)
from torchbft.tensors.aggregation.selection import (
    CAF,
    CGE,
    FABA,
    MDA,
    NNA,
    SMEA,
    DnC,
    MinCovariance,
)
from torchbft.tensors.aggregation.span import (
    CentredClipping,
    GeometricMedian,
    Krum,
    Mean,
    MultiKrum,
    WeightedMean,
)
from torchbft.tensors.aggregation.trust import FLTrust, Zeno
from torchbft.tensors.exact import Float64s

_RULES: dict[str, type[Rule]] = {
    rule.name: rule
    for rule in (
        *(Mean, Median, TrimmedMean, Krum, MultiKrum, GeometricMedian, CentredClipping),
        *(WeightedMean, MeaMed, Bulyan, MDA, SMEA, MinCovariance, CGE, CAF, NNA, FABA, DnC),
        *(SignMajority, FLTrust, Zeno),
    )
}
_PRE_AGGREGATIONS: dict[str, type[PreAggregation]] = {
    stage.name: stage for stage in (NNM, ARC, NormClipping, StaticClipping, NormScaling, Bucketing)
}
_PARTS: dict[str, Any] = {**_RULES, **_PRE_AGGREGATIONS}
STANDARD = (
    "norm_scaling+min_covariance",
    "arc+nnm+trimmed_mean",
    "nnm+trimmed_mean",
    "nnm+median",
    "nnm+geometric_median",
    "trimmed_mean",
    "median",
    "geometric_median",
    "centred_clipping",
    "multi_krum",
    "krum",
    "norm_clipping+mean",
    "mean",
)
"""The rules that error messages suggest, starting with the default."""


class Compose(Rule):
    """A sequence of pre-aggregations followed by one rule.

    The precondition of every part must hold. With f > 0, a composition may end in ``Mean`` only if
    one of its pre-aggregations bounds the influence of each update, as norm clipping does.

    Args:
        *parts: Any number of pre-aggregations, then one rule that is not itself a ``Compose``.

    Raises:
        MisuseError: The parts are not in that order.

    Example:
        >>> Compose(ARC(), NNM(), TrimmedMean()).name
        'arc+nnm+trimmed_mean'
    """

    def __init__(self, *parts: PreAggregation | Rule) -> None:
        *stages, last = parts or (None,)
        if not isinstance(last, Rule) or isinstance(last, Compose):
            raise MisuseError("Compose must end with a single rule", code="invalid-composition")
        self.stages = tuple(stage for stage in stages if isinstance(stage, PreAggregation))
        if len(self.stages) != len(stages):
            raise MisuseError(
                "only pre-aggregations may precede the rule", code="invalid-composition"
            )
        self._last = last
        self.stretches = any(part.stretches for part in parts)
        self.name = "+".join(part.name for part in (*self.stages, last))

    @property
    def last(self) -> Rule:
        """The rule that runs after the pre-aggregations."""
        return self._last

    def check(self, *, n: int, f: int) -> None:
        """Raise ``PreconditionError`` unless every part tolerates f Byzantine updates out of n."""
        for stage in self.stages:
            stage.check(n=n, f=f)
            n = stage.rows_after(n, f)
        bounded = any(stage.bounds_influence for stage in self.stages)
        self._last.check(n=n, f=0 if bounded and self._last.name == Mean.name else f)

    def kappa(self, n: int, f: int) -> float | None:
        """Return the final rule's κ as transformed by each pre-aggregation, or None if unknown."""
        kappa = self._last.kappa(n, f) if not isinstance(self._last, Mean) or f == 0 else None
        for stage in reversed(self.stages):
            kappa = None if kappa is None else stage.kappa_after(kappa, n, f)
        return kappa

    def init(self, d: int, device: torch.device | str | None = None) -> RuleState:
        """Return the final rule's initial state. Pre-aggregations are stateless."""
        return self._last.init(d, device)

    def reads_gram(self, stages: tuple[PreAggregation, ...]) -> bool:
        """Delegate to the final rule."""
        return self._last.reads_gram(stages)

    def plan(self, gram_TT: Float64s | None, case: GramContext) -> Plan:
        """Delegate to the final rule."""
        return self._last.plan(gram_TT, case)

    def carry_out(self, work: AggregationCall, plan: Plan) -> AggregationInfo:
        """Delegate to the final rule."""
        return self._last.carry_out(work, plan)


def known() -> tuple[str, ...]:
    """Return the names of all rules, followed by the names of all pre-aggregations."""
    return tuple(_PARTS)


def get(name: str | Rule, **more: Any) -> Rule:
    """Return the aggregation rule with this name.

    Args:
        name: Any number of pre-aggregations and one rule, joined with ``+``. Parameters go in
            parentheses, as in ``"bucketing(size=2)+krum(variant=allouah)"``. A ``Rule`` is returned
            unchanged.
        **more: Arguments of the final rule that cannot be written as text, as in
            ``get("zeno(penalty=0.1)", score=function)``.

    Raises:
        PreconditionError: A part is unknown, the last part is not a rule, or a parameter is
            invalid.

    Example:
        >>> rule = get("nnm+krum(variant=allouah)")
        >>> rule.withstands(n=5, f=2), rule.withstands(n=4, f=2)
        (True, False)
    """
    if isinstance(name, Rule):
        return name
    name = str(name)
    parts = [_PART.fullmatch(part) for part in _JOIN.split(name)]
    names = [part["name"] if part else "" for part in parts]
    if names[-1] not in _RULES or any(stage not in _PRE_AGGREGATIONS for stage in names[:-1]):
        unknown = next((word for word in names if word not in _PARTS), "")
        raise PreconditionError(
            f"unknown aggregation rule {name[:80]!r}",
            code="unknown-rule",
            hint=f"{did_you_mean(unknown, _PARTS)}join any of {', '.join(_PRE_AGGREGATIONS)}"
            f" and one of {', '.join(_RULES)} with '+', the rule last",
        )
    given = [part["given"] if part else None for part in parts]
    stages = [*map(_build, names[:-1], given, strict=False)]
    last = _build(names[-1], given[-1], **more)
    return Compose(*stages, last) if stages or not isinstance(last, Rule) else last


def get_stage(name: str) -> PreAggregation:
    """Return the single pre-aggregation with this name, such as ``"nnm"``.

    Raises:
        PreconditionError: The name is unknown or a parameter is invalid.
    """
    part = _PART.fullmatch(name)
    if part is None or part["name"] not in _PRE_AGGREGATIONS:
        raise PreconditionError(
            f"unknown pre-aggregation {name[:80]!r}",
            code="unknown-rule",
            hint=did_you_mean(name.partition("(")[0], _PRE_AGGREGATIONS)
            + f"use one of {', '.join(_PRE_AGGREGATIONS)}",
        )
    stage = _build(part["name"], part["given"])
    assert isinstance(stage, PreAggregation)
    return stage


_JOIN = re.compile(r"\+(?![^(]*\))")
_PART = re.compile(r"(?P<name>\w+)(\((?P<given>[^()]*)\))?")


def _build(name: str, given: str | None, /, **more: Any) -> PreAggregation | Rule:
    cls = _PARTS[name]
    pairs = [pair.partition("=") for pair in (given or "").split(",") if pair.strip()]
    try:
        values = {key.strip(): _value(text) for key, _, text in pairs}
        for key, kind in get_type_hints(cls.__init__).items() if values else ():
            if key in values:
                msgspec.convert(values[key], kind)
        part: PreAggregation | Rule = cls(**values, **more)
    except (TypeError, msgspec.ValidationError) as error:
        raise PreconditionError(
            f"invalid parameters for {name}: {error}",
            code="invalid-rule-parameter",
            hint=f"pass parameters by name: {name}{inspect.signature(cls)}",
        ) from None
    return part


def _value(text: str) -> int | float | bool | str:
    words: dict[str, int | float | bool | str] = {"true": True, "false": False}
    for number in (int, float):
        with suppress(ValueError):
            return number(text)
    return words.get(text.strip().lower(), text.strip())


@dataclass(frozen=True)
class Description:
    """The documented facts about a rule or pre-aggregation, taken from its docstring.

    Attributes:
        name: The name that ``get`` accepts.
        need: The precondition on n and f.
        cost: The time complexity.
        source: The paper that it comes from.
        text: The whole docstring.
        inputs: What the caller must supply besides the updates.
        proven: The proven κ as a formula, or empty if none is known. ``Rule.kappa`` evaluates it.
        parameters: The constructor's parameters with their defaults.
    """

    name: str
    need: str
    cost: str
    source: str
    text: str
    inputs: tuple[str, ...]
    proven: str
    parameters: str


_FACT = re.compile(r"^\* (Requires|Cost|Guarantee|Source): (.+(?:\n  .+)*)", re.MULTILINE)
"""One item of the list of facts in the docstring of a rule."""


def describe(name: str) -> Description:
    """Return the documented facts about one rule or pre-aggregation.

    Args:
        name: One of ``known()``, without parameters.

    Raises:
        PreconditionError: The name is unknown.

    Example:
        >>> describe("bulyan").need
        'n ≥ 4f + 3'
    """
    if (cls := _PARTS.get(name)) is None:
        raise PreconditionError(
            f"unknown rule or pre-aggregation {name[:80]!r}",
            code="unknown-rule",
            hint="describe one part of a composition at a time, without parameters",
        )
    text = inspect.cleandoc(cls.__doc__ or "")
    facts = {label: " ".join(fact.split()).rstrip(".") for label, fact in _FACT.findall(text)}
    need, cost, source, proven = (
        facts.get(key, "") for key in ("Requires", "Cost", "Source", "Guarantee")
    )
    signature = inspect.signature(cls).parameters.values()
    parameters = ", ".join(str(part.replace(annotation=part.empty)) for part in signature)
    inputs = getattr(cls, "inputs", ())
    return Description(name, need, cost, source, text, inputs, proven, parameters)


def rules_that_fit(n: int, f: int) -> list[str]:
    """Return the names of the commonly used rules that tolerate f Byzantine updates out of n.

    This is a short list of suggestions. ``Rule.withstands`` answers the question for any rule.
    """
    return [name for name in STANDARD if get(name).withstands(n=n, f=f)]
