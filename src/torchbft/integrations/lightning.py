"""Train with Lightning as a member of a run. See ``docs/guides/integrations.md``."""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from typing import Any

from torchbft.integrations.callback import (
    FP16_HINT,
    RUN_KEY,
    BaseSwarmCallback,
    check_checkpoint,
    has_foreign_hook,
    missing_extra,
    reject_conflicts,
)
from torchbft.pytorch.loading.rehearsal import Rehearsal
from torchbft.pytorch.round.script.visible import stateful_attributes

try:
    from lightning.pytorch import Callback, LightningModule, Trainer, strategies
    from lightning.pytorch.trainer.states import RunningStage
    from lightning.pytorch.utilities import CombinedLoader

    from torchbft.integrations.lightning_trainer import (
        align_checkpoints,
        align_validation,
        capture_callbacks,
        end_epoch_early,
        follow_run,
        lightning_step,
        restore_callbacks,
        skipping,
        sparing_optimizers,
    )
except ImportError as error:
    raise missing_extra("lightning", error) from error

SHARDED_HINT = "use DDP, or FSDP2: ModelParallelStrategy, with fully_shard in configure_model"

_UNSET_EPOCHS = (-1, 1000)
"""What Lightning sets ``max_epochs`` to when the user did not."""

_CONFLICTING_CALLBACKS = {
    "StochasticWeightAveraging": "it would replace the agreed model with a local average",
    "WeightAveraging": "it would replace the agreed model with a local average",
    "GradientAccumulationScheduler": "every round has the same number of batches",
    "BatchSizeFinder": "tune with a Trainer that has no SwarmCallback",
    "LearningRateFinder": "tune with a Trainer that has no SwarmCallback",
}


class SwarmCallback(BaseSwarmCallback, Callback):  # type: ignore[misc]
    """Makes a Lightning ``Trainer`` a member of a run.

    ``trainer.fit()`` joins the run, exchanges updates every ``inner_steps`` optimizer steps, and
    returns when the run is over. The module then holds the agreed weights, as it does after an
    exception. One epoch is one round, so validation and checkpoints at the end of an epoch use the
    agreed model. The run file overrides ``max_steps`` and ``max_epochs``.

    After a restart, the best checkpoint and early stopping continue, with or without ``ckpt_path``.

    A job of several processes is one member, with DDP or with ``ModelParallelStrategy`` (FSDP2,
    tensor parallelism or both). Its data-parallel ranks divide each batch.

    Args:
        run: Path of the run file. With ``link``, also a ``RunSpec``.
        class_prior: The labels of this site's training samples, for a ``torchbft.ClassPrior``.
        **options: Keyword arguments of ``torchbft.join``, such as ``name`` and ``metrics``.
            ``private`` defaults to the run file's data mode, ``process_group`` to all processes of
            the job, and ``data_parallel`` to how the Trainer divides a batch among them.

    Attributes:
        run: The run's settings.
        swarm: The member's session; None until training starts.
        prior: The ``ClassPrior`` of ``class_prior``; None until training starts.

    Raises:
        TypeError: An option is not an argument of ``join``.
        ConfigError: The run file is invalid. Also raised by ``fit`` if a setting conflicts with the
            run, such as ``FSDPStrategy``, DeepSpeed, ``limit_train_batches``, weight averaging or a
            checkpoint from outside the run.

    Example:
        >>> callback = SwarmCallback("run.toml", name="clinic-a")  # doctest: +SKIP
        >>> Trainer(callbacks=[callback]).fit(module, loader)  # doctest: +SKIP
    """

    _state_name = "lightning.state"
    _has_checkpointed = False
    """Whether Lightning has written a checkpoint since the callbacks' states were saved."""

    @functools.cached_property
    def _patches(self) -> ExitStack:
        """Changes to the Trainer that last until the next epoch."""
        return ExitStack()

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Set the length of training before ``configure_optimizers`` reads it, and the data."""
        if stage != "fit":
            return
        _check_settings(trainer)
        # Before Lightning restores a callback's state, whose key includes the interval.
        align_checkpoints(trainer, self.run.training.inner_steps)
        if Rehearsal.active is not None:
            for checkpoint in trainer.checkpoint_callbacks:
                vars(checkpoint)["dirpath"] = str(Rehearsal.active.output_directory)
        self._trainer = trainer
        self._checkpoint_step = -1
        self._movable = [x for x in trainer.checkpoint_callbacks if not getattr(x, "dirpath", True)]
        self._patches.enter_context(sparing_optimizers(trainer.strategy))
        rounds = self.run.training.rounds
        loop = trainer.fit_loop
        if trainer.max_steps not in (-1, self._total_steps):
            self._report_length(f"max_steps={trainer.max_steps}")
        if trainer.max_epochs not in (*_UNSET_EPOCHS, rounds):
            self._report_length(f"max_epochs={trainer.max_epochs}")
        loop.min_epochs = 0
        loop.epoch_loop.min_steps = None
        loop.max_epochs = rounds
        # Under manual optimization, global_step counts the steps of every optimizer.
        loop.epoch_loop.max_steps = self._total_steps if pl_module.automatic_optimization else -1
        source = copy.copy(loop._data_source)
        loop._data_source.instance = _RoundEpochs(
            lambda: self._load_data(trainer, source), self._round_batches
        )

    def on_save_checkpoint(self, trainer: Trainer, pl_module: Any, checkpoint: Any) -> None:
        """Mark the checkpoint as this run's."""
        checkpoint[RUN_KEY] = self.run.run_id.hex()
        self._has_checkpointed = True

    def on_load_checkpoint(self, trainer: Trainer, *rest: Any) -> None:
        """Leave out the counters, optimizers and schedulers, which follow the agreed step."""
        if trainer.state.fn == "fit":
            _, checkpoint = rest
            is_own = checkpoint.get(RUN_KEY) == self.run.run_id.hex()
            check_checkpoint(f"ckpt_path={trainer.ckpt_path}", is_own=is_own)
            checkpoint.update(loops=None, optimizer_states=[], lr_schedulers=[])
            self._checkpoint_step = checkpoint["global_step"]
            restore_callbacks(self._movable, checkpoint["callbacks"], self._movable)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Join the run, and continue the Trainer's counters from the agreed step."""
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        per_epoch = any(config.interval == "epoch" for config in trainer.lr_scheduler_configs)
        training = self.run.training
        is_skipped = per_epoch and training.is_adaptive and not training.has_short_rounds
        hint = 'use "interval": "step", or a run with short_rounds'
        reject_conflicts([(is_skipped, "a per-epoch scheduler with adaptive_steps", hint)])
        is_scaled = self.run.audit and trainer.precision == "16-mixed"
        reject_conflicts([(is_scaled, 'precision="16-mixed" with audits', FP16_HINT)])
        step = functools.partial(lightning_step, trainer)
        objects = stateful_attributes(trainer.precision_plugin)
        swarm = self._join(
            pl_module, trainer.optimizers, schedulers, trainer.world_size, step, objects
        )
        align_validation(trainer, self._round_length)
        if not pl_module.automatic_optimization:  # global_step counts the steps of every optimizer
            align_checkpoints(trainer, training.inner_steps * len(trainer.optimizers))
        loop = trainer.fit_loop
        epochs = loop.epoch_progress.current
        epochs.ready = epochs.started = epochs.processed = epochs.completed = swarm.round
        loop.epoch_loop._batches_that_stepped = swarm.state.inner_step
        steps = loop.epoch_loop.automatic_optimization.optim_progress.optimizer.step.total
        steps.ready = steps.completed = swarm.state.inner_step
        follow_run(trainer, swarm, 0)
        loop.epoch_loop.batch_progress.total.ready = swarm.inner_step * self._accumulate
        trainer.should_stop = swarm.over is not None
        if (saved := self._saved) and saved["global_step"] >= self._checkpoint_step:
            restore_callbacks(trainer.callbacks, saved["callbacks"], self._movable)
        self._states: dict[str, Any] = {}

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Save the callbacks' states, now that they have seen the previous round."""
        self._patches.close()
        self._first_step = self._joined().inner_step
        self._save_states(trainer.callbacks)

    def on_train_batch_start(self, *_: Any) -> None:
        """Load the weights that the round starts from."""
        if self._has_checkpointed:  # a restart repeats the round, but finds these files
            self._save_states(self._trainer.checkpoint_callbacks)
        self._before_step()

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, index: int
    ) -> None:
        """Count the optimizer step, if this batch ended with one."""
        swarm = self._joined()
        if isinstance(outputs, Mapping) and outputs.get("loss") is not None:
            swarm.record(outputs["loss"] * trainer.accumulate_grad_batches)
        if (index + 1) % self._accumulate:
            return  # gradients are still accumulating
        if swarm.ends_round(self.run.training.accumulate):
            end_epoch_early(trainer)
        has_round_ended = self._step()
        if not has_round_ended:
            return
        self._end_epoch(is_read=_is_model_read(trainer))
        passed = swarm.inner_step - self._first_step
        skipped = max(passed - (index + 1) // self._accumulate, 0)
        missed = max(passed // self.run.training.inner_steps - 1, 0)
        self._patches.enter_context(skipping(trainer, skipped, skipped * self._accumulate, missed))
        if swarm.over is not None:
            trainer.should_stop = True
        else:  # a void round takes an epoch of its own
            left = self.run.training.rounds - swarm.round
            loop = trainer.fit_loop
            loop.max_epochs = max(loop.max_epochs, trainer.current_epoch + 1 + left)
            if pl_module.automatic_optimization:
                steps = trainer.global_step + left * self.run.training.inner_steps
                loop.epoch_loop.max_steps = max(trainer.max_steps, steps)

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Report the logged metrics."""
        self._report_evaluation(trainer.callback_metrics, trainer.val_dataloaders)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Leave the run."""
        self._patches.close()
        self._save_states(trainer.callbacks)
        self._leave(
            stopped_early=any(
                callback.stopped_epoch for callback in trainer.early_stopping_callbacks
            )
        )

    def on_exception(self, trainer: Trainer, *_: Any) -> None:
        """Leave the run."""
        self._patches.close()
        self._leave()

    def _evaluate(self) -> Mapping[str, Any]:
        trainer = self._trainer
        if trainer.val_dataloaders is None:
            return {}
        trainer.validate(trainer.lightning_module, trainer.val_dataloaders, verbose=False)
        return dict(trainer.callback_metrics)

    def _save_states(self, callbacks: list[Any]) -> None:
        self._states |= copy.deepcopy(capture_callbacks(callbacks))
        self._file.save({"global_step": self._trainer.global_step, "callbacks": self._states})
        self._has_checkpointed = False

    def _before_batch(self, index: int) -> None:
        """Seed now, since moving a batch to its device may augment it."""
        if (swarm := self._joined()).replays.is_audited:
            self._before_step()
            follow_run(self._trainer, swarm, index)
            swarm.replays.before_batch(index)

    def _load_data(self, trainer: Trainer, source: Any) -> tuple[Any, int]:
        """Request the user's loader; returns it and the number of batches in a round."""
        loader = source.dataloader()
        if self._private:
            loader = _prepare_private(trainer, loader)
        automatic = trainer.lightning_module.automatic_optimization
        accumulate = trainer.accumulate_grad_batches if automatic else self.run.training.accumulate
        sampling = trainer.distributed_sampler_kwargs or {"rank": 0, "num_replicas": 1}
        self._use_loader(loader, accumulate, (sampling["rank"], sampling["num_replicas"]))
        if automatic:
            trainer.accumulate_grad_batches = self._accumulate
        return loader, self._round_length


class _RoundEpochs:
    """One pass is one round. The user's loader is requested once all ``setup`` hooks have run."""

    def __init__(
        self, load: Callable[[], tuple[Any, int]], batches: Callable[[], Iterator[Any]]
    ) -> None:
        self._load = functools.cache(load)
        self._batches = batches

    @property
    def dataset(self) -> Any:
        return self._load()[0].dataset

    def __len__(self) -> int:
        return self._load()[1]

    def __iter__(self) -> Iterator[Any]:
        return self._batches()


class _CombinedBatches:
    """The batches of a ``CombinedLoader``, without the indices that it yields beside them."""

    def __init__(self, loader: CombinedLoader) -> None:
        self._loader = loader

    def __iter__(self) -> Iterator[Any]:
        return (batch for batch, _, _ in self._loader)


def _is_model_read(trainer: Trainer) -> bool:
    """Return whether something may read the model between two epochs."""
    if trainer.enable_validation or trainer.checkpoint_callbacks or trainer.should_stop:
        return True
    events = ("batch_end", "epoch_end", "epoch_start", "batch_start", "end")
    hooks = [f"on_train_{event}" for event in events]
    kinds = ("callback", "progress", "lr_monitor", "device_stats_monitor")
    blind = ["lightning.pytorch.core", *(f"lightning.pytorch.callbacks.{kind}" for kind in kinds)]
    return has_foreign_hook((trainer.lightning_module, *trainer.callbacks), hooks, *blind)


def _prepare_private(trainer: Trainer, loader: Any) -> Any:
    """Do what Lightning does with training data: combine several loaders, and shard the samples."""
    is_combined = isinstance(loader, CombinedLoader)
    combined = loader if is_combined else CombinedLoader(loader, "max_size_cycle")
    combined.flattened = [
        trainer._data_connector._prepare_dataloader(
            loader, shuffle=True, mode=RunningStage.TRAINING
        )
        for loader in combined.flattened
    ]
    is_single = combined.iterables is combined.flattened[0]
    return combined.iterables if is_single else _CombinedBatches(combined)


def _check_settings(trainer: Trainer) -> None:
    supported = (
        strategies.SingleDeviceStrategy | strategies.DDPStrategy | strategies.ModelParallelStrategy
    )
    strategy = trainer.strategy
    limit = trainer.limit_train_batches
    is_deepspeed = isinstance(strategy, strategies.DeepSpeedStrategy)  # a DDPStrategy
    one_epoch = "remove it: one epoch is one round, whose length the run file sets"
    kinds = {kind.__name__ for callback in trainer.callbacks for kind in type(callback).__mro__}
    reject_conflicts(
        [
            (
                is_deepspeed or not isinstance(strategy, supported),
                type(strategy).__name__,
                SHARDED_HINT,
            ),
            (
                trainer.fast_dev_run,
                "fast_dev_run",
                "debug with a Trainer that has no SwarmCallback",
            ),
            (trainer.overfit_batches, "overfit_batches", one_epoch),
            (limit != 1 or isinstance(limit, int), f"limit_train_batches={limit}", one_epoch),
            (
                trainer.reload_dataloaders_every_n_epochs,
                "reload_dataloaders_every_n_epochs",
                "remove it: one loader supplies all rounds",
            ),
            *((name in kinds, name, hint) for name, hint in _CONFLICTING_CALLBACKS.items()),
        ]
    )
