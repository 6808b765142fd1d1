"""Rules by composition and by name."""

from __future__ import annotations

import inspect
import re
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, get_type_hints

import msgspec
import torch

from torchbft.primitives.errors import MisuseError, PreconditionError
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
    AggregationInfo,
    GramContext,
    Plan,
    PreAggregation,
    Rule,
    RuleState,
    Work,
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
"""Compositions worth naming in an error message, the default first."""


class Compose(Rule):
    """Pre-aggregations, then one rule: ``Compose(ARC(), NNM(), TrimmedMean())``.

    Each part's need on n and f must hold. A mean at the end is allowed with f > 0 only behind a
    stage that bounds each row's influence (norm clipping).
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
        self._last, self.stretches = last, any(part.stretches for part in parts)
        self.name = "+".join(part.name for part in (*self.stages, last))

    @property
    def last(self) -> Rule:
        """The rule that runs after the stages."""
        return self._last

    def check(self, *, n: int, f: int) -> None:
        """Raise PreconditionError unless every part's need holds."""
        for stage in self.stages:
            stage.check(n=n, f=f)
            n = stage.rows_after(n, f)
        bounded = any(stage.bounds_influence for stage in self.stages)
        self._last.check(n=n, f=0 if bounded and self._last.name == Mean.name else f)

    def kappa(self, n: int, f: int) -> float | None:
        """The last rule's, as each stage before it changes it."""
        kappa = self._last.kappa(n, f) if not isinstance(self._last, Mean) or f == 0 else None
        for stage in reversed(self.stages):
            kappa = None if kappa is None else stage.kappa_after(kappa, n, f)
        return kappa

    def init(self, d: int, device: torch.device | str | None = None) -> RuleState:
        """The history of the last rule: pre-aggregations have none."""
        return self._last.init(d, device)

    def reads_gram(self, stages: tuple[PreAggregation, ...]) -> bool:
        """The last rule's."""
        return self._last.reads_gram(stages)

    def plan(self, gram_TT: Float64s | None, case: GramContext) -> Plan:
        """The last rule's."""
        return self._last.plan(gram_TT, case)

    def carry_out(self, work: Work, plan: Plan) -> AggregationInfo:
        """The last rule's."""
        return self._last.carry_out(work, plan)


def known() -> tuple[str, ...]:
    """Return the names of all rules, then of all pre-aggregations."""
    return (*_RULES, *_PRE_AGGREGATIONS)


def get(name: str | Rule, **more: Any) -> Rule:
    """Return the rule of a name such as ``"trimmed_mean"`` or ``"arc+nnm+trimmed_mean"``.

    Parameters stand in brackets: ``"bucketing(size=2)+krum(variant=allouah)"``. Those of the
    last part that are no text come as ``more``: ``get("zeno(penalty=0.1)", score=function)``.
    Raises PreconditionError for a name that is not known or does not end with a rule, and for
    parameters that a part does not take. A rule is returned as it is.
    """
    if isinstance(name, Rule):
        return name
    name = str(name)
    parts = [_PART.fullmatch(part) for part in _JOIN.split(name)]
    names = [part["name"] if part else "" for part in parts]
    if names[-1] not in _RULES or any(stage not in _PRE_AGGREGATIONS for stage in names[:-1]):
        raise PreconditionError(
            f"unknown aggregation rule {name[:80]!r}",
            code="unknown-rule",
            hint=f"join any of {', '.join(_PRE_AGGREGATIONS)} and one of {', '.join(_RULES)}"
            " with '+', the rule last",
        )
    given = [part["given"] if part else None for part in parts]
    stages = [*map(_build, names[:-1], given)]
    last = _build(names[-1], given[-1], **more)
    return Compose(*stages, last) if stages or not isinstance(last, Rule) else last


def get_stage(name: str) -> PreAggregation:
    """Return the one pre-aggregation of a name such as ``"nnm"``. Raises PreconditionError."""
    part = _PART.fullmatch(name)
    if part is None or part["name"] not in _PRE_AGGREGATIONS:
        raise PreconditionError(
            f"unknown pre-aggregation {name[:80]!r}",
            code="unknown-rule",
            hint=f"use one of {', '.join(_PRE_AGGREGATIONS)}",
        )
    stage = _build(part["name"], part["given"])
    assert isinstance(stage, PreAggregation)
    return stage


_JOIN = re.compile(r"\+(?![^(]*\))")
_PART = re.compile(r"(?P<name>\w+)(\((?P<given>[^()]*)\))?")


def _build(name: str, given: str | None, /, **more: Any) -> PreAggregation | Rule:
    cls: Any = {**_RULES, **_PRE_AGGREGATIONS}[name]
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
    """What is known of a rule or a pre-aggregation: from its documentation, for tables and help."""

    name: str
    need: str
    cost: str
    source: str
    text: str
    inputs: tuple[str, ...]
    proven: str
    """κ in words, empty where none is known; ``Rule.kappa`` computes it."""
    parameters: str
    """With their defaults: they choose among the variants that ``text`` explains."""


_FACTS = {
    "need": re.compile(r"\bNeed (.+?)\.(?= [-A-Z]|$)"),
    "cost": re.compile(r"\bCost (.+?)\.(?= [A-Z]|$)"),
    "proven": re.compile(r"\bProven:? (.+?)\.(?= [A-Z]|$)"),
    "source": re.compile(r"\bSource: (.+)"),
}


def describe(name: str) -> Description:
    """Return what is known of the single rule or pre-aggregation of this name."""
    try:
        cls: Any = {**_RULES, **_PRE_AGGREGATIONS}[name]
    except KeyError:
        raise PreconditionError(
            f"unknown rule or pre-aggregation {name[:80]!r}",
            code="unknown-rule",
            hint="describe one part of a composition at a time, without parameters",
        ) from None
    text = inspect.cleandoc(cls.__doc__ or "")
    flat = " ".join(text.split())
    facts = {key: m[1] if (m := pattern.search(flat)) else "" for key, pattern in _FACTS.items()}
    taken = inspect.signature(cls).parameters.values()
    facts["parameters"] = ", ".join(str(each.replace(annotation=each.empty)) for each in taken)
    return Description(name, text=text, inputs=getattr(cls, "inputs", ()), **facts)


def rules_that_fit(n: int, f: int) -> list[str]:
    """Return the standard compositions whose need holds for n contributions with f liars."""
    return [name for name in STANDARD if get(name).withstands(n=n, f=f)]
