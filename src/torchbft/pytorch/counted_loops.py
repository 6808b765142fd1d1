"""Loops over a counter or over epochs, for which torchbft calls ``Swarm.step``."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from torchbft.primitives.errors import MisuseError
from torchbft.pytorch.data import Batch
from torchbft.pytorch.driver import LoopDriver


class CountedLoops:
    """Counts a step when the loop asks for the next item. ``Swarm`` documents the methods."""

    def __init__(self, driver: LoopDriver) -> None:
        self._driver = driver
        self._is_counting = False
        self._loader: tuple[Iterable[Batch], Iterable[Batch]] | None = None
        """The script's latest loader, and what this member reads in its place."""
        self._accumulated = 0
        """The batches of the step in progress."""
        self._epoch_steps = driver.cycle.inner_step
        """The run's steps at ``join``, plus all that the epochs took, also in repeated rounds."""

    def check_not_counting(self) -> None:
        """Raise MisuseError in the body of one of these loops."""
        if self._is_counting:
            raise MisuseError(
                "swarm.step() would count this step twice",
                where="swarm.step",
                hint="swarm.steps() and swarm.epoch() count by themselves; to report the loss, call"
                " swarm.record(loss)",
                code="mixed-loop-styles",
            )

    def steps(self) -> Iterator[int]:
        """See ``Swarm.steps``."""
        driver = self._driver
        accumulate = driver.run.training.accumulate
        is_exiting = sys.is_finalizing  # at exit, module globals may be gone before the loop ends
        try:
            with self._counting():
                is_open = driver.begin()
                while is_open:
                    yield driver.inner_step + driver.batch_index // accumulate
                    is_open = not driver.cycle.phase.has_left and driver.step(None)
        finally:
            if not is_exiting():
                driver.leave()

    def epoch(self, loader: Iterable[Batch]) -> Iterator[Batch]:
        """See ``Swarm.epoch``."""
        driver = self._driver
        if self._loader is None or self._loader[0] is not loader:
            self._loader = loader, driver.use_loader(loader)
        if not driver.begin():
            return
        # The last epoch may have ended with a ``break`` after its step.
        if driver.cycle.script.steps.has_stepped and not self._end_step():
            return
        self._accumulated = 0
        with self._counting():
            for batch in self._passes(self._loader[1]):
                yield driver.hand_out(batch)
                if not self._end_batch():
                    return
        # Whether another epoch follows is known only when the script ends or leaves its block.
        driver.is_between_epochs = True

    def _passes(self, loader: Iterable[Batch]) -> Iterator[Batch]:
        """Yield the loader's batches. After the last planned step, repeat them until the run ends.

        Other members can cause a round to be repeated, so no script can count those steps in
        advance. A private member's epochs are its budget, and are never made longer.
        """
        training = self._driver.run.training
        while True:
            before = self._epoch_steps
            yield from loader
            has_planned_steps = self._epoch_steps >= training.rounds * training.inner_steps
            has_stepped = self._epoch_steps != before
            if not (has_planned_steps and has_stepped) or self._driver.cycle.script.is_private:
                return
            self._driver.notices.once(
                "rounds were repeated, so this epoch reads its loader again until the run ends"
            )

    @contextmanager
    def _counting(self) -> Iterator[None]:
        driver = self._driver
        is_exiting = sys.is_finalizing
        self._is_counting = True
        driver.checks_step_count = True
        try:
            yield
        except GeneratorExit:
            # A loop that also counts for itself breaks after the last step, which must be sent.
            is_last = driver.cycle.is_at_last_batch(driver.run.training.accumulate)
            if not is_exiting() and is_last and driver.cycle.script.steps.has_stepped:
                with driver.deferring_errors():
                    driver.step(None)
            raise
        finally:
            self._is_counting = False

    def _end_batch(self) -> bool:
        """Return whether the run goes on. A private optimizer decides itself when a step ends."""
        cycle = self._driver.cycle
        if cycle.phase.has_left:
            return False
        self._accumulated += 1
        is_whole = self._accumulated >= self._driver.run.training.accumulate
        if is_whole or cycle.script.is_private or cycle.script.steps.has_stepped:
            return self._end_step()
        return True

    def _end_step(self) -> bool:
        self._accumulated = 0
        self._epoch_steps += 1
        return self._driver.step(None)
