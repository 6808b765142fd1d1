"""One robust consensus step: move a member's model towards its neighbours'.

Shape suffixes: D parameter values, B float buffer values, N neighbours.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence

import torch
from torch import Tensor

from torchbft.tensors.compression import get_codec
from torchbft.tensors.layout import StateLayout, TensorSpec
from torchbft.tensors.update import Update

WEIGHT_PER_QUALITY = 1.5
"""Public models lag behind by what the codec drops, so full steps towards them overshoot. Runs
diverge at about twice this factor."""
PROBE_VALUES = 1 << 16


def mixing_weight(codec: str) -> float:
    """Return a mixing weight in proportion to the share of a random vector that a codec keeps."""
    generator = torch.Generator("cpu").manual_seed(0)
    values_D = torch.randn(PROBE_VALUES, generator=generator, dtype=torch.float32, device="cpu")
    layout = StateLayout((TensorSpec("probe", (PROBE_VALUES,), "float32", "parameter"),))
    probe = Update(values_D, values_D[:0], values_D[:0].long(), layout)
    found = get_codec(codec)
    lost_D = values_D - found.decode(found.encode(probe)[0], layout).parameters_D
    quality = 1 - float(lost_D.square().sum() / values_D.square().sum())
    return min(float(f"{WEIGHT_PER_QUALITY * quality:.2g}"), 1.0)


def distance(a_D: Tensor, b_D: Tensor) -> float:
    """Return the Euclidean distance of two vectors, or infinity if it is not a finite float32."""
    norm = float(torch.linalg.vector_norm(a_D - b_D))
    return norm if math.isfinite(norm) else math.inf


def trust_factors(
    distances: Sequence[float], byzantine: int, rule: str, excluded: Collection[int] = ()
) -> list[float]:
    """Return the factor in [0, 1] by which each neighbour's pull is scaled.

    Both rules limit the ``byzantine`` farthest neighbours, so that no Byzantine one pulls farther
    than some honest one is away. With no more neighbours than that, all factors are 0.

    Args:
        distances: Each neighbour's distance from the member's own model.
        byzantine: How many of the neighbours may be Byzantine.
        rule: ``"clip"`` shortens their pull to the distance of the next farthest (clipped gossip:
            He, Karimireddy and Jaggi 2022, with the radius taken from the ranks of the distances).
            ``"nearest"`` drops them (nearest-neighbour averaging: Farhadkhani et al. 2023).
        excluded: The indices of at most ``byzantine`` neighbours that get no weight. ``"nearest"``
            drops that many fewer. They may be honest, so the others are clipped as before.

    Example:
        >>> trust_factors([1.0, 2.0, 8.0], 1, "clip"), trust_factors([1.0, 2.0, 8.0], 1, "nearest")
        ([1.0, 1.0, 0.25], [1.0, 1.0, 0.0])
    """
    nearest_first = sorted(range(len(distances)), key=distances.__getitem__)
    kept = [
        i for i in nearest_first[: max(len(distances) - byzantine, 0)] if distances[i] < math.inf
    ]
    radius = distances[kept[-1]] if kept else 0.0
    mixed = [index for index in nearest_first if index not in excluded]
    if rule == "nearest":
        mixed = mixed[: len(kept)]
    factors = [0.0] * len(distances)
    for index in mixed:
        if index in kept:
            factors[index] = 1.0
        elif distances[index]:
            factors[index] = radius / distances[index]
    return factors


def pull(own_D: Tensor, others: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
    """Return Σ weight × (other − own). The weight that is not given out stays with ``own_D``."""
    total_D = torch.zeros_like(own_D)
    for other_D, weight in zip(others, weights, strict=True):
        if weight:
            total_D.add_(other_D - own_D, alpha=weight)
    return total_D


def mix_buffers(
    own_B: Tensor, others: Sequence[Tensor], weights: Sequence[float], byzantine: int
) -> Tensor:
    """Average float buffers, after clamping each value to a range that honest members span.

    Buffers do not enter the distances, where one running variance could outweigh all parameters.
    """
    if len(others) <= byzantine or not len(own_B):
        return own_B
    rows_NB = torch.stack(list(others))
    ranked_NB = rows_NB.sort(dim=0).values
    low_B, high_B = own_B.minimum(ranked_NB[byzantine]), own_B.maximum(ranked_NB[-1 - byzantine])
    mixed_B = own_B + pull(own_B, list(rows_NB.clamp(low_B, high_B)), weights)
    return mixed_B.clamp(low_B, high_B)  # rounding must not make a variance negative
