"""A batch sampler that gives a DataLoader the indices of one round per pass."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from torch.utils.data import Sampler

from torchbft.primitives.errors import MisuseError
from torchbft.pytorch.round.cycle import RoundCycle

MAX_IDLE_PASSES = 3
"""Whole passes without a step before the loop is taken to be endless. Frameworks start a few."""


class RoundBatchSampler(Sampler[list[int]]):
    """Made by ``Swarm.batch_sampler``. One pass yields the index batches of one round.

    The next round's indices are unknown until the exchange, so a pass ends with its round and
    DataLoader workers cannot run ahead. Once the run is over, a pass is empty.

    Attributes:
        batch_size: Samples per batch in this process.
        served: The ledger round of the latest pass.
    """

    def __init__(self, begin: Callable[[], bool]) -> None:
        self._begin = begin
        self.drop_last = False

    def attach(
        self,
        cycle: RoundCycle,
        batch_size: int,
        *,
        indices: Callable[[], list[list[int]]],
        trained: Callable[[], int],
    ) -> None:
        """Follow a session's rounds. A member that joins again calls this again."""
        self._cycle = cycle
        self._indices = indices
        self._trained = trained
        self.batch_size = batch_size
        self.served: int | None = None
        self._whole_passes = 0

    def __len__(self) -> int:
        return self._cycle.position.round_batches

    def __iter__(self) -> Iterator[list[int]]:
        is_open = self._begin()  # first, since it may attach another cycle
        cycle = self._cycle
        if is_open and self.served == cycle.position.ledger_round and self._whole_passes:
            self._finish_round()
        if not self._begin():
            return iter(())
        if self.served != cycle.position.ledger_round:
            self.served, self._whole_passes = cycle.position.ledger_round, 0
        if not self._trained():
            cycle.seed("loader")  # the DataLoader draws its workers' seed next
        return self._pass(cycle.position.ledger_round)

    def _finish_round(self) -> None:
        """Handle a round whose batches are used up although it is still open."""
        if self._trained():
            self._cycle.exchange()  # the loop skipped some batches, and they count
        elif self._whole_passes >= MAX_IDLE_PASSES:
            raise MisuseError(
                f"{self._whole_passes} passes over the batch sampler ended without a step",
                where="swarm.batch_sampler",
                hint="call swarm.step() after every optimizer.step()",
                code="missing-step",
            )

    def _pass(self, round: int) -> Iterator[list[int]]:
        cycle, interruptions = self._cycle, self._cycle.interruptions
        if cycle.start is None:
            return
        if not self._trained():
            cycle.seed("train")
        for batch in self._indices()[self._trained() :]:
            if (
                cycle.over is not None
                or cycle.phase.has_left
                or cycle.interruptions != interruptions
            ):
                return
            if cycle.position.ledger_round != round:
                raise MisuseError(
                    "the round ended before its batches were used",
                    where="swarm.batch_sampler",
                    hint="call swarm.step() once per optimizer step, that is after every"
                    " training.accumulate batches",
                    code="too-many-steps",
                )
            yield batch
        self._whole_passes += self.served == round and cycle.interruptions == interruptions
