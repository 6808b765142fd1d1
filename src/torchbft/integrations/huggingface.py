"""Train with the Hugging Face ``Trainer`` as a member of a run.

Trainer callbacks can neither replace the DataLoader nor see an exception, so this one also wraps
the ``train`` method of its Trainer instance. See ``docs/guides/integrations.md``.
"""

from __future__ import annotations

import functools
import inspect
import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

from torch import Tensor

from torchbft.integrations.callback import (
    FP16_HINT,
    RESUME_HINT,
    BaseSwarmCallback,
    missing_extra,
    reject_conflicts,
)
from torchbft.integrations.patching import replacing
from torchbft.integrations.trainer_step import follow_run, trainer_step
from torchbft.primitives.errors import MisuseError

try:
    import accelerate  # noqa: F401
    from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments
except ImportError as error:
    raise missing_extra("huggingface", error) from error

SHARDED_HINT = (
    'use FSDP2: fsdp=True with fsdp_config={"version": 2}, or fsdp_version: 2 in the Accelerate'
    " config"
)

_log = logging.getLogger(__name__)


class SwarmCallback(BaseSwarmCallback, TrainerCallback):  # type: ignore[misc]
    """Makes a Hugging Face ``Trainer`` a member of a run.

    ``trainer.train()`` joins the run, exchanges updates every ``inner_steps`` optimizer steps, and
    returns when the run is over. The model then holds the agreed weights, as it does after an
    exception. One epoch is one round, and ``global_step`` follows the agreed step. The run file
    overrides ``max_steps`` and ``num_train_epochs``.

    A job of several processes is one member, with DDP, FSDP2 or tensor parallelism. Every process
    needs the callback, and its data-parallel ranks divide each batch.

    Args:
        run: Path of the run file. With ``link``, also a ``RunSpec``.
        **options: Keyword arguments of ``torchbft.join``, such as ``name`` and ``metrics``.
            ``private`` defaults to the run file's data mode, ``process_group`` to all processes of
            the job, and ``data_parallel`` to how the Trainer divides a batch among them.

    Attributes:
        run: The run's settings.
        swarm: The member's session; None until training starts.

    Raises:
        TypeError: An option is not an argument of ``join``.
        ConfigError: The run file is invalid. Also raised by ``train`` if a setting conflicts with
            the run, such as FSDP1, DeepSpeed, ``resume_from_checkpoint`` or
            ``load_best_model_at_end``.

    Example:
        >>> callback = SwarmCallback("run.toml", name="clinic-a")  # doctest: +SKIP
        >>> Trainer(model, args, train_dataset=data, callbacks=[callback]).train()  # doctest: +SKIP
    """

    _trainer: Any = None
    _part = 0
    """The batches of the step in progress that have been trained."""

    def attach(self, trainer: Trainer) -> None:
        """Add this callback to a Trainer that already exists, in place of ``add_callback``."""
        if self not in trainer.callback_handler.callbacks:
            trainer.add_callback(self)
        if trainer is not self._trainer:
            self._trainer = trainer
            trainer.train = self._wrap_train(trainer, trainer.train)

    def on_init_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Attach to the Trainer under construction, which only the call stack gives access to."""
        frame = inspect.currentframe()
        while frame is not None:
            owner = frame.f_locals.get("self")
            if isinstance(owner, Trainer) and getattr(owner, "args", None) is args:
                self.attach(owner)
                return
            frame = frame.f_back

    def on_train_begin(
        self, args: Any, state: Any, control: Any, *, train_dataloader: Any, **parts: Any
    ) -> None:
        """Join the run."""
        if not isinstance(train_dataloader, _RoundEpochs):
            raise MisuseError(
                "the callback was added too late to set up the Trainer's data and length",
                where="SwarmCallback",
                hint="pass it as Trainer(..., callbacks=[callback]), or call"
                " callback.attach(trainer) instead of trainer.add_callback(callback)",
                code="callback-not-attached",
            )
        optimizer, scheduler = parts["optimizer"], parts["lr_scheduler"]
        step = functools.partial(trainer_step, self._trainer)
        self._join(parts["model"], [optimizer], [scheduler], args.world_size, step)
        self._follow_run(state, control)
        steps = self.run.training.inner_steps
        for kind in ("eval", "save"):
            interval = getattr(state, f"{kind}_steps")
            is_used = getattr(args, f"{kind}_strategy") == "steps" and interval < state.max_steps
            if is_used and interval % steps:
                _log.warning(
                    "%s_steps=%d is not a multiple of the run's inner_steps (%d), so it will use"
                    ' local weights instead of the agreed model. %s_strategy="epoch" runs after'
                    " every round",
                    kind, interval, steps, kind,
                )  # fmt: skip

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Load the weights that the round starts from."""
        self._before_step()
        self._part = 0

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Count the optimizer step. This runs before the Trainer evaluates or saves."""
        swarm = self._joined()
        if swarm.step() and swarm.batch_index:
            return
        swarm.load_agreed()
        control.should_epoch_stop = True
        if state.global_step >= state.max_steps:
            control.should_training_stop = False  # the last round may have been void
        self._follow_run(state, control)

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Leave the run."""
        self._leave(
            stopped_early=any(
                each.early_stopping_patience_counter >= each.early_stopping_patience
                for each in self._trainer.callback_handler.callbacks
                if isinstance(each, EarlyStoppingCallback)
            )
        )

    def _follow_run(self, state: Any, control: Any) -> None:
        """Set the Trainer's counters after a restart, a void round or missed rounds."""
        swarm, trainer = self._joined(), self._trainer
        shift = swarm.inner_step - state.global_step
        state.global_step += shift
        state.epoch = state.global_step / self.run.training.inner_steps
        # The Trainer divides its summed losses by the steps since these two.
        for counter in ("_globalstep_last_logged", "_initial_global_step"):
            setattr(trainer, counter, getattr(trainer, counter, 0) + shift)
        if swarm.over is not None:
            control.should_training_stop = True

    def _wrap_train(self, trainer: Trainer, train: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(train)
        def wrapped(*args: Any, **kwargs: Any) -> Any:
            if self not in trainer.callback_handler.callbacks:
                return train(*args, **kwargs)
            _check_settings(trainer, args[0] if args else kwargs.get("resume_from_checkpoint"))
            reject_conflicts(
                [(self.run.audit and trainer.args.fp16, "fp16 with audits", FP16_HINT)]
            )
            self._set_length(trainer.args)
            with ExitStack() as stack:
                stack.callback(self._leave)
                load, step = trainer.get_train_dataloader, trainer.training_step
                for name, method in (
                    ("get_train_dataloader", lambda: self._epochs(load())),
                    ("training_step", functools.partial(self._training_step, step)),
                ):
                    stack.enter_context(replacing(trainer, name, method))
                return train(*args, **kwargs)

        return wrapped

    def _set_length(self, args: Any) -> None:
        usual_epochs = (TrainingArguments.num_train_epochs, self.run.training.rounds)
        if args.max_steps > 0 and args.max_steps != self._total_steps:
            self._report_length(f"max_steps={args.max_steps}")
        elif args.max_steps <= 0 and args.num_train_epochs not in usual_epochs:
            self._report_length(f"num_train_epochs={args.num_train_epochs}")
        args.max_steps = self._total_steps

    def _epochs(self, loader: Any) -> _RoundEpochs:
        args = self._trainer.args
        self._use_loader(loader, args.gradient_accumulation_steps, _data_share(self._trainer))
        args.gradient_accumulation_steps = self._accumulate
        return _RoundEpochs(self._round_batches, getattr(loader, "dataset", None))

    def _training_step(self, step: Callable[..., Tensor], *args: Any, **kwargs: Any) -> Tensor:
        swarm = self._joined()
        if not swarm.is_replaying:
            swarm.replays.before_batch(swarm.batch_index + self._part)
            if swarm.replays.is_audited:
                follow_run(self._trainer.state, swarm)
            self._part += 1
        loss = step(*args, **kwargs)
        swarm.record(loss * self._accumulate)  # the Trainer returns a batch's share
        return loss


class _RoundEpochs:
    """One pass is one round. Without a length, the Trainer runs as many epochs as are needed."""

    def __init__(self, batches: Callable[[], Iterator[Any]], dataset: object) -> None:
        self._batches, self.dataset = batches, dataset

    def __iter__(self) -> Iterator[Any]:
        return self._batches()


def _data_share(trainer: Trainer) -> tuple[int, int]:
    """Return this process's (index, count) among the ranks that train on different samples.

    Tensor-, context- and sequence-parallel ranks need the same samples. They are the innermost
    dimensions of Accelerate's mesh. FSDP2's own mesh would count the context-parallel ranks too.
    """
    config = getattr(trainer.accelerator, "parallelism_config", None)  # absent in older versions
    alike = 1 if config is None else config.non_data_parallel_size
    return trainer.args.process_index // alike, trainer.args.world_size // alike


def _check_settings(trainer: Trainer, checkpoint: object) -> None:
    args = trainer.args
    is_fsdp1 = trainer.is_fsdp_enabled and not getattr(trainer.accelerator, "is_fsdp2", False)
    reject_conflicts(
        [
            (checkpoint, "resume_from_checkpoint", RESUME_HINT),
            (is_fsdp1, "FSDP1", SHARDED_HINT),
            (trainer.is_fsdp_xla_enabled, "FSDP on XLA", SHARDED_HINT),
            (args.deepspeed or trainer.is_deepspeed_enabled, "DeepSpeed", SHARDED_HINT),
            (
                args.load_best_model_at_end,
                "load_best_model_at_end",
                "it would replace the agreed model: turn it off, and load"
                " trainer.state.best_model_checkpoint yourself if you want that one",
            ),
            (
                args.auto_find_batch_size,
                "auto_find_batch_size",
                "set a smaller batch size and more gradient_accumulation_steps by hand",
            ),
        ]
    )
