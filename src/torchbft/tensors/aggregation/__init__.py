"""Byzantine-robust aggregation rules. ``torchbft.robust`` is the public name of this package."""

from torchbft.tensors.aggregation.bulyan import Bulyan
from torchbft.tensors.aggregation.compose import (
    Compose,
    Description,
    describe,
    get,
    known,
    rules_that_fit,
)
from torchbft.tensors.aggregation.coordinate import (
    CoordinateRule,
    MeaMed,
    Median,
    SignMajority,
    TrimmedMean,
)
from torchbft.tensors.aggregation.preaggregation import (
    ARC,
    NNM,
    Bucketing,
    NormClipping,
    NormScaling,
    StaticClipping,
)
from torchbft.tensors.aggregation.rows import Rows
from torchbft.tensors.aggregation.rule import AggregationInfo, Plan, PreAggregation, Rule, RuleState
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
    SpanRule,
    WeightedMean,
)
from torchbft.tensors.aggregation.sparse import aggregate_sparse
from torchbft.tensors.aggregation.stages import pre_aggregate
from torchbft.tensors.aggregation.state_dict import Outcome, aggregate, stream
from torchbft.tensors.aggregation.trust import FLTrust, Zeno
from torchbft.tensors.aggregation.validation import check_updates

__all__ = [
    "ARC",
    "CAF",
    "CGE",
    "FABA",
    "MDA",
    "NNA",
    "NNM",
    "SMEA",
    "AggregationInfo",
    "Bucketing",
    "Bulyan",
    "CentredClipping",
    "Compose",
    "CoordinateRule",
    "Description",
    "DnC",
    "FLTrust",
    "GeometricMedian",
    "Krum",
    "MeaMed",
    "Mean",
    "Median",
    "MinCovariance",
    "MultiKrum",
    "NormClipping",
    "NormScaling",
    "Outcome",
    "Plan",
    "PreAggregation",
    "Rows",
    "Rule",
    "RuleState",
    "SignMajority",
    "SpanRule",
    "StaticClipping",
    "TrimmedMean",
    "WeightedMean",
    "Zeno",
    "aggregate",
    "aggregate_sparse",
    "check_updates",
    "describe",
    "get",
    "known",
    "pre_aggregate",
    "rules_that_fit",
    "stream",
]
