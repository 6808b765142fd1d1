"""Have Lightning log, validate and save for the steps and rounds that a member skipped."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from torchbft.integrations.patching import replacing


class _DueInterval(int):
    """Divides every count. It keeps its value, which is part of a callback's ``state_key``."""

    def __rmod__(self, count: int) -> int:
        return 0


@contextmanager
def skipping(trainer: Any, steps: int, batches: int, epochs: int) -> Iterator[None]:
    """Advance the counters after a round's last batch. The intervals that they pass are due."""
    loop = trainer.fit_loop.epoch_loop
    progress = trainer.fit_loop.epoch_progress.current
    before = _counts(trainer, loop.batch_progress.current.ready)
    for tracker, count in (
        (loop.automatic_optimization.optim_progress.optimizer.step.total, steps),
        (loop.manual_optimization.optim_step_progress.total, steps * len(trainer.optimizers)),
        (loop.batch_progress.total, batches),
        (progress, epochs),
    ):
        vars(tracker).update({name: value + count for name, value in vars(tracker).items()})
    loop._batches_that_stepped += steps
    with ExitStack() as stack:
        for name, last in _counts(trainer, trainer.num_training_batches).items():
            for owner in (trainer, *trainer.checkpoint_callbacks):
                every = vars(owner).get(name)
                if every and last // every > (before[name] - 1) // every:
                    stack.enter_context(replacing(owner, name, _DueInterval(every)))
        yield


def _counts(trainer: Any, batches: int) -> dict[str, int]:
    """Return the count that Lightning divides by each interval, after ``batches`` of the epoch."""
    loop = trainer.fit_loop.epoch_loop
    epochs = trainer.current_epoch + 1
    is_by_epoch = trainer.check_val_every_n_epoch is not None
    return {
        "log_every_n_steps": loop._batches_that_stepped + 1,
        "val_check_batch": batches if is_by_epoch else loop.batch_progress.total.ready,
        "check_val_every_n_epoch": epochs,
        "_every_n_train_steps": trainer.global_step,
        "_every_n_epochs": epochs,
    }
