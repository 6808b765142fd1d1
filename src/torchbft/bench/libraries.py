"""Adapters for the same aggregation rules in ByzFL, ByzPy and krum, if those are installed.

``make libraries`` installs them in a separate environment and ignores their requirements: byzpy
pins torch < 2.6, krum requires Python 3.12, and byzfl imports torchvision.
"""

from __future__ import annotations

import importlib
import sys
import types
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from math import comb
from typing import Any

import torch

from torchbft.primitives.errors import INPUT_ERRORS, ConfigError

Call = Callable[[torch.Tensor], Any]

ITERATIONS = 10
"""Iterations of the libraries' iterative rules and of torchbft's centred clipping."""
MAX_SUBSETS = 1000
"""The libraries' MDA and SMEA enumerate all subsets of updates, some with a pass over the data per
subset. There are 45 subsets at n=10 and 15504 at n=20."""
MAX_BYZPY_UPDATES = 20
"""ByzPy evaluates subsets on one distance matrix, which takes seconds up to this n."""


def benchmark_f(rule: str, n: int) -> int:
    """Return the f to benchmark a rule with: n/4, or less if the rule requires it."""
    fewer = {"mean": 0, "bulyan": (n - 3) // 4, "bucketing": (n - 1) // 4}
    return fewer.get(rule.partition("+")[0], n // 4)


def libraries(rule: str, n: int, f: int) -> dict[str, Call]:
    """Return each installed library's implementation of a rule, by the library's name."""
    builders = BUILDERS
    if rule in ("mda", "smea") and comb(n, f) > MAX_SUBSETS:
        builders = {"byzpy": _byzpy} if n <= MAX_BYZPY_UPDATES else {}
    calls: dict[str, Call] = {}
    for name, builder in builders.items():
        with suppress(ImportError):
            call = builder(rule, n, f)
            if call is not None:
                calls[name] = call
    return calls


def library_rule(name: str, n: int, f: int) -> Call:
    """Return a library's rule, such as ``byzfl:nnm+median``, for n updates.

    The returned function keeps the rule's history. It copies its input and result, because the
    libraries modify both, and raises ``ConfigError`` if the library fails.

    Raises:
        ConfigError: If the library is unknown, is not installed or lacks the rule.
    """
    library, _, rule = name.partition(":")
    if library not in BUILDERS:
        hint = f"use one of {', '.join(BUILDERS)}, or file.py:Name for your own rule"
        raise ConfigError(f"unknown library in {name!r}", code="unknown-library", hint=hint)
    try:
        call = BUILDERS[library](rule, n, f)
    except ImportError:
        hint = "run make libraries, then .tools/libraries/bin/torchbft bench accuracy"
        message = f"{library} is not installed"
        raise ConfigError(message, code="missing-dependency", where=name, hint=hint) from None
    if call is None:
        hint = "use the torchbft name of a rule that the library implements, without parameters"
        raise ConfigError(f"{library} has no rule {rule!r}", code="unknown-rule", hint=hint)

    def copied(updates_ND: torch.Tensor) -> Any:
        try:
            return call(updates_ND.clone()).clone()
        except INPUT_ERRORS as error:
            message = f"the library failed for n={n}, f={f}: {error!r:.200}"
            raise ConfigError(message, code="library-failed", where=name) from None

    return copied


def _byzfl(rule: str, n: int, f: int) -> Call | None:
    # Stub out byzfl.benchmark: the package imports it, and it needs torchvision and datasets.
    sys.modules.setdefault("byzfl.benchmark", types.ModuleType("byzfl.benchmark"))
    rules = importlib.import_module("byzfl.aggregators.aggregators")
    stages = importlib.import_module("byzfl.aggregators.preaggregators")
    builders: dict[str, Callable[[], Call]] = {
        "trimmed_mean": lambda: rules.TrMean(f),
        "median": rules.Median,
        "krum": lambda: rules.Krum(f),
        "multi_krum": lambda: rules.MultiKrum(f),
        "geometric_median": lambda: rules.GeometricMedian(T=ITERATIONS),
        "centred_clipping": lambda: rules.CenteredClipping(L=ITERATIONS),
        "mda": lambda: rules.MDA(f),
        "meamed": lambda: rules.Meamed(f),
        "caf": lambda: rules.CAF(f),
        "mean": rules.Average,
        "nna": lambda: rules.MoNNA(f),
        "smea": lambda: rules.SMEA(f),
        "nnm": lambda: stages.NNM(f),
        "arc": lambda: stages.ARC(f),
        "bucketing": lambda: stages.Bucketing(2),
    }
    return _composed(rule, builders)


def _byzpy(rule: str, n: int, f: int) -> Call | None:
    columns = importlib.import_module("byzpy.aggregators.coordinate_wise")
    geometry = importlib.import_module("byzpy.aggregators.geometric_wise")
    norms = importlib.import_module("byzpy.aggregators.norm_wise")
    stages = importlib.import_module("byzpy.pre_aggregators")
    trimmed = columns.CoordinateWiseTrimmedMean(f)
    builders: dict[str, Callable[[], Any]] = {
        "trimmed_mean": lambda: trimmed.aggregate,
        "median": lambda: columns.CoordinateWiseMedian().aggregate,
        "krum": lambda: geometry.Krum(f).aggregate,
        "multi_krum": lambda: geometry.MultiKrum(f, n - f).aggregate,
        "geometric_median": lambda: geometry.GeometricMedian(max_iter=ITERATIONS).aggregate,
        "centred_clipping": lambda: norms.CenteredClipping(c_tau=1e3, M=ITERATIONS).aggregate,
        "mda": lambda: geometry.MinimumDiameterAveraging(f).aggregate,
        "caf": lambda: norms.CAF(f).aggregate,
        "cge": lambda: norms.ComparativeGradientElimination(f).aggregate,
        "meamed": lambda: columns.MeanOfMedians(f).aggregate,
        "nna": lambda: geometry.MoNNA(f).aggregate,
        "smea": lambda: geometry.SMEA(f).aggregate,
        "nnm": lambda: stages.NearestNeighborMixing(f).pre_aggregate,
        "arc": lambda: stages.ARC(f).pre_aggregate,
        "bucketing": lambda: stages.Bucketing(2).pre_aggregate,
    }
    call: Any = _composed(rule, builders)
    return None if call is None else lambda updates_ND: call(list(updates_ND))


def _krum(rule: str, n: int, f: int) -> Call | None:
    names = {
        "trimmed_mean": ("trimmed_mean", "TrimmedMean", {}),
        "median": ("median", "Median", {}),
        "krum": ("krum", "Krum", {}),
        "multi_krum": ("multikrum", "MultiKrum", {"m": n - f - 2}),
        "geometric_median": ("geometric_median", "GeometricMedian", {}),
        "bulyan": ("bulyan", "Bulyan", {"m": 1}),
        "mda": ("brute", "Brute", {}),
        "mean": ("average", "Average", {}),
        "nna": ("nearest_neighbor_average", "NearestNeighborAverage", {"num_closest": n - f}),
    }
    if rule not in names:
        return None
    module, name, options = names[rule]
    cls = getattr(importlib.import_module(f"krum.primitives.aggregators.{module}"), name)
    output_buffer = cache(torch.empty)  # like torchbft's rules, these take an output buffer

    def call(x_ND: torch.Tensor) -> Any:
        own = {"pivot": x_ND[0]} if rule == "nna" else {}
        return cls.aggregate(x_ND, output_buffer(x_ND.shape[1]), n=n, f=f, **options, **own)

    return call


BUILDERS = {"byzfl": _byzfl, "byzpy": _byzpy, "krum": _krum}


def _composed(rule: str, builders: dict[str, Callable[[], Call]]) -> Call | None:
    if not builders.keys() >= set(rule.split("+")):
        return None
    calls = [builders[part]() for part in rule.split("+")]

    def chained(x: Any) -> Any:
        for call in calls:
            x = call(x)
        return x

    return chained
