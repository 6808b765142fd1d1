"""Keep a track record of each member's updates, from their inner products alone.

**Direction.** Honest updates agree while there is much to learn, and oppose each other once the
model has settled. So a round is evidence about a member only as far as the others agree in it. With
w as their agreement and c as the member's cosine with its f-th closest, its *standing* is
Σ w·c / (Σ w² + ``PRIOR``). That is about 1 for a member like the others, 0 for unrelated data and
−1 for a reversed update. A member whose standing is below ``OPPOSED`` is left out of the next
round. A negative record fades, so staying out takes new evidence, and a good one grows.

The rule keeps its full f, and at most f members are left out, counting screening's. A round is thus
the same as if they had been late, and the rule's bound holds whoever they are.

**Size.** An update's *size* is its norm over the f-th largest of the others' if that exceeds 1, or
over the f-th smallest if that is below 1. It serves only to name a fault.

All of this is part of the agreed state, so it uses only arithmetic that is bitwise reproducible.

Shape suffixes: N updates that are not zero, O the others of one of them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence

import numpy as np
from msgspec.structs import replace

from torchbft.primitives.faults import FaultModel
from torchbft.primitives.runspec import MAX_CONTRIBUTORS
from torchbft.primitives.telemetry import Symptom
from torchbft.tensors.exact import Float64s, sqrt
from torchbft.tensors.files.state_file import MAX_RECORDED, MemberRecord

PRIOR = 0.01
"""Keeps rounds in which the others hardly agree from deciding a standing."""
OPPOSED = -0.25
FADING = 0.9, 0.95
"""What a round leaves of a negative record's two sums. Without new evidence, a standing of −1 is no
longer opposed after at most 26 rounds."""
EARNED = 0.05
"""What a round in good standing adds to both sums. Given time, an attacker can harm an honest site
until its updates oppose the others'. So later rounds need ever stronger evidence."""
MAX_WEIGHT = 2.0
"""Limits the credit that a member can earn before it turns."""
SIZE_FACTOR = 4.0
"""A size is unusual if it is this far both from 1 and from the member's usual one."""
SIZE_MEMORY = 0.7
"""The usual size follows a gradual change, as when small sites come to fit their data."""
MIN_MEMBERS = 3
"""Of two updates that differ, neither is the odd one."""


def standing(record: MemberRecord) -> float:
    """Return how a member's updates have agreed with the others'."""
    return record.support / (record.weight + PRIOR)


def rounded_standings(records: Sequence[MemberRecord]) -> dict[str, float]:
    """Return the standing of each member that has been compared, as the views show it."""
    return {x.name: round(min(max(standing(x), -1.0), 1.0), 2) for x in records if x.weight}


def opposed_members(records: Sequence[MemberRecord]) -> list[str]:
    """Return the members to leave out, the lowest standing first."""
    ranked = sorted((standing(record), record.name) for record in records)
    return [name for value, name in ranked if value < OPPOSED]


def next_records(
    records: Sequence[MemberRecord],
    authors: Sequence[str],
    gram: Float64s,
    f: int,
    steps: Mapping[str, int],
    edited: Collection[str] = (),
) -> tuple[MemberRecord, ...]:
    """Return the records after a round, in order of name.

    Args:
        records: Those before it. A member without an update keeps its own.
        authors: Those of all accepted updates, also of any that were left out.
        gram: The inner products of these updates, as they were sent.
        f: How many of them may be Byzantine.
        steps: Each author's inner steps, or empty if all took the same number.
        edited: The authors whose weights changed mostly without a gradient.
    """
    found = {x.name: replace(x, size=1.0, is_edited=False) for x in records}
    for name in authors:
        found[name] = replace(found.get(name, MemberRecord(name)), is_edited=name in edited)
    rows = np.flatnonzero(gram.diagonal() > 0)
    if len(rows) >= MIN_MEMBERS:
        names = [authors[row] for row in rows.tolist()]
        gram_NN = gram[np.ix_(rows, rows)]
        norms_N = sqrt(gram_NN.diagonal())
        cosines_NN = (gram_NN / (norms_N[:, None] * norms_N)).clip(-1.0, 1.0)
        rank = min(max(f, 1), (len(rows) - 1) // 2)
        steps_N = np.array([steps.get(name, 1) for name in names], np.float64)
        measured = zip(
            names, _directions(cosines_NN, rank), _sizes(norms_N, steps_N, rank), strict=True
        )
        for name, (agreement, cosine), size in measured:
            # With fewer updates, the others include no honest pair, and attackers choose w.
            if len(rows) >= 2 * f + 2:
                found[name] = _with_direction(found[name], agreement, cosine)
            found[name] = _with_size(found[name], size)
    # Members come and go in a public run. An absent one must not lose a bad record first.
    kept = sorted(found.values(), key=lambda x: (x.name not in authors, standing(x), x.name))
    return tuple(sorted(kept[:MAX_CONTRIBUTORS], key=lambda record: record.name))


def symptoms(records: Sequence[MemberRecord]) -> Iterator[Symptom]:
    """Yield what is wrong with the latest updates."""
    edited = sum(record.is_edited for record in records)
    for record in records:
        if standing(record) < OPPOSED:
            yield Symptom(record.name, "opposed", standing(record))
        if _is_unusual(record.size, record.usual_size):
            yield Symptom(record.name, "size", record.size)
        if record.is_edited and 2 * edited < len(records):
            yield Symptom(record.name, "edited", 1.0)


def _others(values_NN: Float64s) -> Float64s:
    """Return each row without its own entry, sorted."""
    n = len(values_NN)
    return np.sort(values_NN[~np.eye(n, dtype=np.bool_)].reshape(n, n - 1) + 0.0)


def _directions(cosines_NN: Float64s, rank: int) -> Iterator[tuple[float, float]]:
    """Yield for each update how well the others agree, and its cosine with the rank-th closest.

    Of four updates, the others' agreement is that of their least similar pair. Of more, it is the
    k-th lowest of each one's k-th lowest cosine, which k − 1 accomplices cannot bring down.
    """
    n = len(cosines_NN)
    ordered_NO = _others(cosines_NN)
    k = max(rank, FaultModel(n).f)
    lowest_N1, next_N1 = ordered_NO[:, k - 1, None], ordered_NO[:, k, None]
    without_NN = np.where(cosines_NN <= lowest_N1, next_N1, lowest_N1)  # [j, i]: j's without i
    agreements_N = _others(without_NN.T)[:, k - 1].clip(min=0.0)
    return zip(agreements_N.tolist(), ordered_NO[:, -rank].tolist(), strict=True)


def _sizes(norms_N: Float64s, steps_N: Float64s, rank: int) -> list[float]:
    """A norm grows with the steps, at most in proportion. So take the milder of both readings."""

    def relative(values_N: Float64s) -> Float64s:
        others_NO = _others(np.tile(values_N, (len(values_N), 1)))
        nearest_N = values_N.clip(others_NO[:, rank - 1], others_NO[:, -rank])
        sizes_N: Float64s = (values_N / nearest_N).clip(1 / MAX_RECORDED, MAX_RECORDED)
        return sizes_N

    readings_N = relative(norms_N), relative(norms_N / steps_N), np.ones_like(norms_N)
    sizes: list[float] = np.sort(np.stack(readings_N), axis=0)[1].tolist()
    return sizes


def _with_direction(record: MemberRecord, agreement: float, cosine: float) -> MemberRecord:
    kept_support, kept_weight = FADING if record.support < 0 else (1.0, 1.0)
    support = kept_support * record.support + agreement * cosine
    weight = kept_weight * record.weight + agreement * agreement
    if support >= OPPOSED * (weight + PRIOR):
        support += EARNED
        weight += EARNED
    scale = MAX_WEIGHT / max(weight, abs(support), MAX_WEIGHT)
    return replace(record, support=scale * support, weight=scale * weight)


def _with_size(record: MemberRecord, size: float) -> MemberRecord:
    usual = record.usual_size
    if not _is_unusual(size, usual):
        usual = min(
            max(SIZE_MEMORY * usual + (1 - SIZE_MEMORY) * size, 1 / MAX_RECORDED), MAX_RECORDED
        )
    return replace(record, size=size, usual_size=usual)


def _is_unusual(size: float, usual: float) -> bool:
    return size > SIZE_FACTOR * max(usual, 1.0) or SIZE_FACTOR * size < min(usual, 1.0)
