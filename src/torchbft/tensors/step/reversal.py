"""Notice a member whose updates are reversed, from how they change between rounds.

An update is like a gradient of its author's loss. So when the model moves, an honest update changes
along that move, as the gradient of a convex loss does, whatever the member's data. A reversed one
changes against it. The cosine of the two changes is the member's *response*.

An attacker can fake a response, so this only names a member, and is not part of the agreed state.

Shape suffixes: N updates, S sampled values.
"""

from __future__ import annotations

import statistics
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from torchbft.primitives.telemetry import Symptom
from torchbft.tensors.exact import Array, RowSource
from torchbft.tensors.matrix.columns import Columns
from torchbft.tensors.state import AgreedState

SAMPLED_VALUES, SAMPLED_TENSORS = 1 << 13, 32
ROUNDS = 3
"""A response is the median of this many rounds, since a change of step size distorts one."""
CLEAR = 0.1
"""The others' minimum response. Below it, noise or the codec hides the effect."""
TURN = 0.25
"""A member has turned if the cosine of its last two updates is below −TURN, while that of the
others is above TURN."""
RECOVERED = 0.6
"""After a turn, a member is reported until its response reaches this share of the others'. Fixing a
wrong sign is a turn too, and this ends that report."""
MEMORY = 20
"""Near a minimum, the cosines of a small model are noise. So nobody is named while more than f
members have, within so many rounds, had a negative cosine where most had a positive one."""


@dataclass(frozen=True, eq=False)
class RoundSample:
    """Some parameters before a round, and each member's update of them."""

    tensors: tuple[str, ...]
    model_S: Array
    updates: Mapping[str, Array]
    f: int

    @classmethod
    def of(
        cls, state: AgreedState, authors: Sequence[str], columns: Columns, rows: RowSource, f: int
    ) -> RoundSample:
        """Sample the largest tensors. Every parameter value must have a column."""
        specs = sorted(columns.specs, key=lambda spec: -spec.size)[:SAMPLED_TENSORS]
        total = sum(spec.size for spec in specs)
        models = []
        blocks = []
        for spec in specs:
            count = min(-(-SAMPLED_VALUES * spec.size // total), spec.size)
            first = columns.places[spec.name].start
            models.append(state.value(spec.name)[:count].float().numpy())
            blocks.append(rows[:, first : first + count].numpy().copy())
        updates = dict(zip(authors, np.concatenate(blocks, axis=1), strict=True))
        return cls(tuple(spec.name for spec in specs), np.concatenate(models), updates, f)


class ReversalWatch:
    """Compares each round's sample with the last one."""

    def __init__(self) -> None:
        self._last: RoundSample | None = None
        self._responses: defaultdict[str, deque[float]] = defaultdict(lambda: deque(maxlen=ROUNDS))
        self._turned: set[str] = set()
        self._odd: deque[set[str]] = deque(maxlen=MEMORY)

    def observe(self, sample: RoundSample | None) -> tuple[Symptom, ...]:
        """Return the members that look reversed after a round."""
        last, self._last = self._last, sample
        if sample is None or last is None or sample.tensors != last.tensors:
            return ()
        names = sorted(sample.updates.keys() & last.updates.keys())
        move_S = sample.model_S.astype(np.float64) - last.model_S
        if len(names) < max(2 * sample.f + 1, 3) or not move_S.any():
            return ()
        for name in self._responses.keys() - sample.updates.keys():
            del self._responses[name]
        with_own_last = {}
        for name in names:
            new_S = sample.updates[name].astype(np.float64)
            old_S = last.updates[name].astype(np.float64)
            with_own_last[name] = _cosine(new_S, old_S)
            self._responses[name].append(_cosine(new_S - old_S, move_S))
        responses = {name: statistics.median(self._responses[name]) for name in names}
        latest = {name: self._responses[name][-1] for name in names}
        self._odd.append(_odd_ones(with_own_last) | _odd_ones(latest))
        if len(set().union(*self._odd)) > max(sample.f, 1):
            self._turned.clear()
            return ()
        found = []
        for name in names:
            usual = _low_among_others(responses, name, sample.f)
            if (
                with_own_last[name] < -TURN
                and _low_among_others(with_own_last, name, sample.f) > TURN
            ):
                self._turned.add(name)
                self._responses[name].clear()
                found.append(Symptom(name, "reversed", with_own_last[name]))
            elif responses[name] >= RECOVERED * usual:
                self._turned.discard(name)
            elif name in self._turned or (responses[name] < 0 and usual > CLEAR):
                found.append(Symptom(name, "reversed", responses[name]))
        return tuple(found)


def _cosine(one_S: Array, other_S: Array) -> float:
    norms = float(np.linalg.norm(one_S) * np.linalg.norm(other_S))
    return float(one_S @ other_S) / norms if 0 < norms < np.inf else 0.0


def _odd_ones(cosines: Mapping[str, float]) -> set[str]:
    is_usually_positive = statistics.median(cosines.values()) > CLEAR
    return {name for name, cosine in cosines.items() if is_usually_positive and cosine < -CLEAR}


def _low_among_others(values: Mapping[str, float], name: str, f: int) -> float:
    """Return the f-th lowest value of the others, which f − 1 accomplices cannot bring down."""
    return sorted(value for other, value in values.items() if other != name)[max(f, 1) - 1]
