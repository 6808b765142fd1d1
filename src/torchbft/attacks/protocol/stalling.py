"""A protocol attack on a run's speed, by a member that is never absent."""

from __future__ import annotations

from typing import Any

from torchbft.attacks.protocol.agent import Agent, earliest
from torchbft.features.screening.interface import Screened
from torchbft.primitives.effects import Effect, Tick
from torchbft.protocols.round.roles.interface import StopTraining, Trained


class Staller(Agent):
    """Holds back its commitments and scores until s seconds before the others stop waiting.

    Its own machine applies their rules to itself, and so knows its deadlines. The strength is the
    margin that it leaves, in seconds, 0.25 by default.
    """

    name = "staller"
    defence = "Its lateness is limited"
    default_strength = 0.25

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._held: list[Trained | Screened] = []

    def on_input(self, event: Any, now: float) -> list[Any]:
        """Hold an answer of the trainer."""
        if not isinstance(event, Trained | Screened):
            return [event]
        self._held.append(event)
        return [Tick()]

    def release_inputs(self, now: float) -> list[Any]:
        """Release the answers that are due."""
        due = [answer for answer in self._held if self._due_at(answer) <= now]
        self._held = [answer for answer in self._held if answer not in due]
        return due

    def on_effect(self, effect: Effect, now: float) -> list[Effect]:
        """Never give up a round."""
        return [] if isinstance(effect, StopTraining) else [effect]

    def deadline(self) -> float | None:
        """Return the machine's deadline, or when the next answer is due if that is earlier."""
        times = (self._due_at(answer) for answer in self._held)
        return earliest(super().deadline(), *(at for at in times if at < float("inf")))

    def _due_at(self, answer: Trained | Screened) -> float:
        phase = "commit" if isinstance(answer, Trained) else "screen"
        until: float = self.awaits_until(self.me, answer.round, phase)
        return max(until - self.strength, 0.0)
