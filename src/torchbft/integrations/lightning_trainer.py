"""Reach into a Lightning ``Trainer``: its step, its counters and its callbacks' state."""

from __future__ import annotations

import copy
import math
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import replace
from typing import Any

from lightning.pytorch.callbacks import Timer
from lightning.pytorch.loggers.logger import DummyLogger
from lightning.pytorch.utilities import rank_zero_warn

from torchbft.integrations.patching import replacing
from torchbft.integrations.state_file import is_storable
from torchbft.pytorch.data import Batch
from torchbft.pytorch.extensions.loop_step import LoopStep, source_of
from torchbft.pytorch.loading.loader_parts import dataset_and_collate
from torchbft.pytorch.session import Swarm


def follow_run(trainer: Any, swarm: Swarm, index: int) -> None:
    """Make ``current_epoch`` and ``global_step`` depend only on the place in the run."""
    fit = trainer.fit_loop
    step = swarm.inner_step + index // swarm.run.training.accumulate
    fit.epoch_progress.current.processed = fit.epoch_progress.current.completed = swarm.round
    fit.epoch_loop.automatic_optimization.optim_progress.optimizer.step.total.completed = step
    manual = fit.epoch_loop.manual_optimization.optim_step_progress
    manual.total.completed = step * len(trainer.optimizers)


def lightning_step(trainer: Any, swarm: Swarm, loader: Any) -> LoopStep:
    """Return the step that Lightning takes, without its callbacks and logging."""
    module = trainer.lightning_module
    fit = trainer.fit_loop
    loop = fit.epoch_loop
    automatic = loop.automatic_optimization
    manual = loop.manual_optimization

    def step_arguments(given: Batch, index: int) -> Any:
        batch = trainer.precision_plugin.convert_input(given)
        batch = module._on_before_batch_transfer(batch, dataloader_idx=0)
        batch = trainer.strategy.batch_to_device(batch, dataloader_idx=0)
        return loop._build_kwargs(OrderedDict(), batch, index)

    def take(batches: Sequence[Batch], enter: Callable[[int], None]) -> None:
        for number, given in enumerate(batches):
            enter(number)
            index = swarm.batch_index
            loop.batch_progress.current.ready = index + 1
            loop.batch_progress.is_last_batch = index + 1 == trainer.num_training_batches
            follow_run(trainer, swarm, index)
            arguments = step_arguments(given, index)
            if module.automatic_optimization:
                automatic.run(trainer.optimizers[0], index, arguments)
            else:
                manual.run(arguments)

    def loss(batch: Batch) -> Any:
        arguments = step_arguments(batch, 1)  # index 0 often triggers extra logging
        with trainer.precision_plugin.train_step_context():
            output = module.training_step(*arguments.values())
        if output is None:  # the step skips this batch
            return math.nan
        return output["loss"] if isinstance(output, Mapping) else output

    @contextmanager
    def quiet() -> Iterator[None]:
        counters = (
            *((loop, "batch_progress"), (fit, "epoch_progress")),
            *((automatic, "optim_progress"), (manual, "optim_step_progress")),
        )
        with ExitStack() as stack:
            for owner, name in counters:
                stack.enter_context(replacing(owner, name, copy.deepcopy(getattr(owner, name))))
            for name in ("log", "log_dict", "print"):
                stack.enter_context(replacing(module, name, lambda *_, **__: None))
            stack.enter_context(replacing(trainer, "callbacks", []))
            stack.enter_context(replacing(trainer, "_loggers", [DummyLogger()]))
            yield

    settings = (trainer.gradient_clip_val, trainer.gradient_clip_algorithm, trainer.precision)
    source = repr([source_of(type(module).training_step), *map(str, settings)])
    step = LoopStep(take, *dataset_and_collate(loader), source, quiet=quiet)
    if module.automatic_optimization:
        return replace(step, loss=loss)
    return replace(step, why_no_loss="with manual optimization, training_step also trains")


class _DueInterval(int):
    """Divides every count. It keeps its value, which is part of a callback's ``state_key``."""

    def __rmod__(self, count: int) -> int:
        return 0


def align_checkpoints(trainer: Any, steps: int) -> None:
    """Save only after whole rounds of so many steps. Inside one, the weights are not agreed."""
    for checkpoint in trainer.checkpoint_callbacks:
        if getattr(checkpoint, "_train_time_interval", None):
            vars(checkpoint).update(_train_time_interval=None, _every_n_train_steps=steps)
            rank_zero_warn("train_time_interval is replaced by a checkpoint after every round")
        _round_up(checkpoint, "_every_n_train_steps", steps, "every_n_train_steps")


def align_validation(trainer: Any, batches: int) -> None:
    """Validate only after whole rounds of so many batches."""
    _round_up(trainer, "val_check_batch", batches, "val_check_interval")


def _round_up(owner: object, attribute: str, unit: int, name: str) -> None:
    every = vars(owner).get(attribute)
    if isinstance(every, int) and every % unit:
        aligned = math.ceil(every / unit) * unit
        setattr(owner, attribute, aligned)
        rank_zero_warn(f"{name}={every} is raised to {aligned}, to get the agreed model")


def end_epoch_early(trainer: Any) -> None:
    """Make the batch that has just ended its epoch's last, so that per-epoch schedulers step."""
    loop = trainer.fit_loop.epoch_loop
    if not loop._num_ready_batches_reached():
        loop.batch_progress.is_last_batch = True
        loop.update_lr_schedulers("epoch", update_plateau_schedulers=False)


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


def capture_callbacks(callbacks: Iterable[Any]) -> dict[str, Any]:
    """Return the callbacks' states, except that of ``max_time``, which limits one process."""
    states = {x.state_key: x.state_dict() for x in callbacks if not isinstance(x, Timer)}
    for key in [key for key, state in states.items() if not is_storable(state)]:
        rank_zero_warn(f"the state of {key} survives a restart only with fit(ckpt_path=...)")
        del states[key]
    return states


def restore_callbacks(callbacks: Iterable[Any], states: dict[str, Any], movable: list[Any]) -> None:
    """Load ``states``. The ``movable`` checkpoint callbacks return to their earlier directory.

    By default each process gets a new one, in which Lightning would forget the best checkpoint.
    """
    for callback in callbacks:
        if state := states.get(callback.state_key):
            if callback in movable:
                callback.dirpath = state.get("dirpath", callback.dirpath)
            callback.load_state_dict(state)


def sparing_optimizers(strategy: Any) -> AbstractContextManager[None]:
    """Keep a sharded strategy from loading the optimizers while it reads a checkpoint."""
    load = strategy.load_checkpoint

    def load_rest(*args: Any, **kwargs: Any) -> Any:
        with replacing(strategy, "_optimizers", []):
            return load(*args, **kwargs)

    return replacing(strategy, "load_checkpoint", load_rest)
