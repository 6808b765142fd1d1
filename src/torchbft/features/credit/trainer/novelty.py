"""Reduce each update of a round to the part that its author could not have copied.

Last round's aggregate and payloads are public, and stepping along them again often lowers the loss.
Credit is therefore measured on what remains of an update after those directions are projected out.
On non-IID data this also removes each member's constant drift towards its own data, which would
otherwise look harmful to most other members.

Updates are read one at a time, so memory does not grow with the number of members.

Shape suffixes: D parameter values, N updates, P updates of the previous round, K sampled values.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

ReadUpdate = Callable[[], Tensor]
"""Returns an update's parameter values (float32, D). The result is not modified."""

SKETCH_VALUES = 1 << 14
"""Updates are compared on this many randomly chosen coordinates."""
COPY_COSINE = 0.99
"""Updates of one round with a larger cosine count as copies of each other."""
ROUNDING = 1e-3
"""What remains of a unit vector after a projection is rounding error if its norm is below this."""


@dataclass(frozen=True)
class NovelPart:
    """The new part of one update.

    Attributes:
        values_D: The part, or None if nothing remains.
        copies: How many updates of the round are equal to this one, itself included.
    """

    values_D: Tensor | None
    copies: int


def novel_parts(
    updates: Mapping[str, ReadUpdate],
    previous: Mapping[str, ReadUpdate],
    public: Sequence[Tensor],
    generator: torch.Generator,
) -> Iterator[NovelPart]:
    """Yield the new part of each update, in order.

    An update is first clipped to the median norm, so that scaling it up earns nothing. Then the
    ``public`` directions, its author's previous update and the most similar previous update are
    projected out.

    Args:
        updates: The round's updates by author. At least one.
        previous: The previous round's updates by author.
        public: Directions that everyone knew before the round (each D).
        generator: Chooses the coordinates on which updates are compared.

    Example:
        >>> old_D, new_D = torch.tensor([2.0, 0.0]), torch.tensor([3.0, 4.0])
        >>> updates = {"honest": lambda: new_D, "stale": lambda: old_D}
        >>> honest, stale = novel_parts(updates, {}, [old_D], torch.Generator())
        >>> honest.values_D, stale.values_D
        (tensor([0., 4.]), None)
    """
    size = len(next(iter(updates.values()))())
    chosen_K = torch.arange(size, device="cpu")
    if size > SKETCH_VALUES:
        chosen_K = torch.randint(size, (SKETCH_VALUES,), generator=generator, device="cpu")
    norms, sketches_NK = _summarize(updates, chosen_K)
    copies_N = (sketches_NK @ sketches_NK.T > COPY_COSINE).sum(dim=1).clamp(min=1)
    nearest = list(updates)
    if earlier := list(previous):
        similarity_NP = (sketches_NK @ _summarize(previous, chosen_K)[1].T).abs()
        nearest = [earlier[index] for index in similarity_NP.argmax(dim=1).tolist()]
    limit, shared = statistics.median_high(norms), _extend([], public)
    for (author, read), norm, closest, copies in zip(
        updates.items(), norms, nearest, copies_N.tolist(), strict=True
    ):
        known = [previous[name]() for name in dict.fromkeys((author, closest)) if name in previous]
        rest_D = _remainder(read(), _extend(shared, known))
        yield NovelPart(None if rest_D is None else rest_D.mul_(min(norm, limit)), copies)


def _unit(values_D: Tensor) -> tuple[Tensor, float]:
    """Return a copy with norm 1, or zeros, and the norm. Values near the float32 limit are safe."""
    largest = float(values_D.abs().max()) if len(values_D) else 0.0
    if largest < torch.finfo(torch.float32).tiny:
        return torch.zeros_like(values_D), 0.0
    scaled_D = values_D / largest
    norm = float(torch.linalg.vector_norm(scaled_D))
    return scaled_D.div_(norm), norm * largest


def _summarize(updates: Mapping[str, ReadUpdate], chosen_K: Tensor) -> tuple[list[float], Tensor]:
    """Return each update's norm, and its chosen coordinates scaled to norm 1."""
    norms, sketches = [], []
    for read in updates.values():
        unit_D, norm = _unit(read())
        norms.append(norm)
        sketches.append(_unit(unit_D[chosen_K])[0])
    return norms, torch.stack(sketches)


def _remainder(values_D: Tensor, basis: Sequence[Tensor]) -> Tensor | None:
    """Return what is orthogonal to an orthonormal basis, for the vector scaled to norm 1."""
    rest_D, _ = _unit(values_D)
    for direction_D in basis:
        rest_D.sub_(direction_D, alpha=float(rest_D @ direction_D))
    return rest_D if float(torch.linalg.vector_norm(rest_D)) > ROUNDING else None


def _extend(basis: Sequence[Tensor], directions: Sequence[Tensor]) -> list[Tensor]:
    """Extend an orthonormal basis by Gram-Schmidt."""
    extended = list(basis)
    for direction_D in directions:
        if (rest_D := _remainder(direction_D, extended)) is not None:
            extended.append(rest_D.div_(torch.linalg.vector_norm(rest_D)))
    return extended
