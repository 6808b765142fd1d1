"""One optimizer step of a Lightning ``Trainer``, as audits replay it, and its loss."""

from __future__ import annotations

import copy
import math
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any

from lightning.pytorch.loggers.logger import DummyLogger

from torchbft.integrations.patching import replacing
from torchbft.pytorch.data import Batch
from torchbft.pytorch.features.loop_step import LoopStep, source_of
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
