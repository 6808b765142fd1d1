"""Where a member is in its run."""

from __future__ import annotations

from torch import Tensor

from torchbft.primitives.runspec import RunSpec
from torchbft.tensors.state import AgreedState


class RunPosition:
    """The latest agreed state, and the round in progress. ``RoundCycle`` moves it.

    Attributes:
        state: The latest agreed state.
        round: The round in progress as users count it, which may leave out void rounds.
        ledger_round: The same round as the ledger numbers it.
        round_batches: The number of batches in that round.
        losses: The training losses that the loop has recorded in it.
    """

    def __init__(self, run: RunSpec, state: AgreedState) -> None:
        self._run = run
        self.state = state
        self.round = self.completed_rounds
        self.ledger_round = state.round
        self.round_batches = run.training.inner_steps * run.training.accumulate
        self.losses: list[Tensor | float] = []

    @property
    def completed_rounds(self) -> int:
        """The number of rounds that have changed the agreed model."""
        counted = self.state.inner_step // self._run.training.inner_steps
        return self._run.format.rounds_used(self.state.round, counted)

    def mean_loss(self) -> float | None:
        """Return the round's training loss, or None if the loop has recorded none."""
        return sum(map(float, self.losses)) / len(self.losses) if self.losses else None
