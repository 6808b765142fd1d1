"""Guests that come and go in a simulated run with admission by stake."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from random import Random
from typing import Literal

from torchbft.features.credit.ledger.claims import Seat
from torchbft.features.credit.simulator.part import Stakes, application_of
from torchbft.primitives.ids import PeerId
from torchbft.protocols.round.ledger.jury import jury_of
from torchbft.protocols.round.ledger.state import LedgerState
from torchbft.sim.round.harness import FeaturePart, RoundHarness

Ending = Literal["vanishes", "leaves", "pauses"]
ENDINGS: tuple[Ending, ...] = ("vanishes", "vanishes", "vanishes", "leaves", "pauses")
PAUSED_ROUNDS = 5


@dataclass(frozen=True)
class Visit:
    """One guest's plan.

    Attributes:
        arrival: The round in which it starts and applies.
        rounds: How long it stays after its probation.
        ending: What it does then. After a pause it stays as long again, and vanishes.
    """

    arrival: int
    rounds: int
    ending: Ending = "vanishes"

    @staticmethod
    def draw(random: Random, arrival: int, mean_rounds: float) -> Visit:
        """Return a visit of exponentially distributed length."""
        return Visit(arrival, round(random.expovariate(1 / mean_rounds)), random.choice(ENDINGS))


class Churn(FeaturePart):
    """Carries out the guests' plans. It adds itself to the harness, whose joiners they must be.

    Attributes:
        counted: The guests on each round's jury.
    """

    def __init__(self, harness: RoundHarness, visits: Mapping[PeerId, Visit]) -> None:
        super().__init__()
        self.harness = harness
        self.counted: dict[int, list[PeerId]] = {}
        self._guests = [*visits]
        self._visits = dict(visits)
        self._counted_from: dict[PeerId, int] = {}
        harness.switched_off.update(visits)
        harness.parts.append(self)

    def vanish(self, name: PeerId) -> None:
        """Switch a guest's machine off, and forget its plan."""
        self._visits.pop(name, None)
        self._counted_from.pop(name, None)
        self.harness.switched_off.add(name)
        self.harness.lost_in[name] = self.harness.state.current.number
        self.harness.cluster.crash(name)

    def on_block(self, events: Sequence[object], state: LedgerState) -> None:
        """Act once in each round, after the peer that reports the block has handled it."""
        if state.current.number not in self.counted:
            jurors = jury_of(state, state.current).members
            self.counted[state.current.number] = [name for name in self._guests if name in jurors]
            self.harness.cluster.clock.after(0.0, lambda: self._act(state))

    def _act(self, state: LedgerState) -> None:
        harness = self.harness
        number = state.current.number
        present = {name: visit for name, visit in self._visits.items() if visit.arrival <= number}
        for name, visit in present.items():
            if name in harness.switched_off:
                harness.switched_off.remove(name)
                harness.start(name)
            if name in self.counted[number]:
                self._counted_from.setdefault(name, number)
            if name in self._counted_from and number >= self._counted_from[name] + visit.rounds:
                self._end(name, visit, state)
        claims = (application_of(harness.run, x) for x in present if state.member(x) is None)
        seats = (Seat(claim, sponsored=False) for claim in claims)
        harness.part(Stakes).order(harness.honest[0], *seats)

    def _end(self, name: PeerId, visit: Visit, state: LedgerState) -> None:
        if visit.ending == "leaves" and state.current.member(name) is not None:
            self.harness.part(Stakes).order(name, 0)
            return
        self.vanish(name)
        if visit.ending == "pauses":
            self._visits[name] = Visit(state.current.number + PAUSED_ROUNDS, visit.rounds)
