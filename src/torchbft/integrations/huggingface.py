"""Train with the Hugging Face ``Trainer`` as a member of a run.

Trainer callbacks can neither replace the DataLoader nor see an exception, so this one also wraps
the ``train`` method of its Trainer instance. See ``docs/guides/integrations.md``.
"""

from __future__ import annotations

import copy
import functools
import inspect
import json
import logging
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from typing import Any

from torch import Tensor

from torchbft.integrations.callback import (
    FP16_HINT,
    RUN_KEY,
    BaseSwarmCallback,
    has_foreign_hook,
    missing_extra,
    reject_conflicts,
)
from torchbft.integrations.patching import replacing
from torchbft.integrations.trainer_step import follow_run, trainer_step
from torchbft.primitives.errors import MisuseError, UnfinishedError
from torchbft.pytorch.export.configuration import tokenizer_of
from torchbft.pytorch.loading.rehearsal import Rehearsal
from torchbft.pytorch.round.script.visible import stateful_attributes
from torchbft.pytorch.session import Swarm

try:
    import accelerate  # noqa: F401
    from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments
    from transformers.trainer_callback import DefaultFlowCallback

    from torchbft.integrations.trainer_state import capture_state, latest_checkpoint, restore_state
except ImportError as error:
    raise missing_extra("huggingface", error) from error

SHARDED_HINT = (
    'use FSDP2: fsdp=True with fsdp_config={"version": 2}, or fsdp_version: 2 in the Accelerate'
    " config"
)

_log = logging.getLogger(__name__)


_BETWEEN_EPOCHS = (
    *("on_step_end", "on_log", "on_epoch_end", "on_epoch_begin", "on_step_begin"),
    *("log", "_maybe_log_save_evaluate"),
)
"""The methods of callbacks, and of the Trainer, that run between two epochs."""
_BLIND = ("transformers.trainer_callback", "transformers.integrations", "transformers.utils")
"""The modules whose callbacks do not read the model then."""


class SwarmCallback(BaseSwarmCallback, TrainerCallback):  # type: ignore[misc]
    """Makes a Hugging Face ``Trainer`` a member of a run.

    ``trainer.train()`` joins the run, exchanges updates every ``inner_steps`` optimizer steps, and
    returns when the run is over. The model then holds the agreed weights, as it does after an
    exception. One epoch is one round, and ``global_step`` follows the agreed step. The run file
    overrides ``max_steps`` and ``num_train_epochs``.

    After a restart, the log history, the best checkpoint and early stopping continue, with or
    without ``resume_from_checkpoint``. ``load_best_model_at_end`` applies once the member has left.

    A job of several processes is one member, with DDP, FSDP2 or tensor parallelism. Every process
    needs the callback, and its data-parallel ranks divide each batch.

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
        ConfigError: The run file is invalid. Also raised by ``train`` if a setting conflicts with
            the run, such as FSDP1, DeepSpeed or a checkpoint from outside the run.

    Example:
        >>> callback = SwarmCallback("run.toml", name="clinic-a")  # doctest: +SKIP
        >>> Trainer(model, args, train_dataset=data, callbacks=[callback]).train()  # doctest: +SKIP
    """

    _state_name = "huggingface.state"
    _trainer: Any = None
    _checkpoint: Any = None
    """The Trainer's state in the latest checkpoint of an earlier process."""
    _handled = 0
    """The step at which the Trainer last ended a round, and evaluated and saved if that was due."""
    _missed = range(0)
    """The steps that passed while the member was down, until the next round ends."""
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
        optimizer = parts["optimizer"]
        scheduler = parts["lr_scheduler"]
        step = functools.partial(trainer_step, self._trainer)
        objects: dict[str, Any] = {}
        trainer = self._trainer
        for owner in (*trainer.callback_handler.callbacks, trainer.accelerator, trainer):
            objects |= stateful_attributes(owner)
        self._options.setdefault("tokenizer", tokenizer_of(trainer))
        swarm = self._join(parts["model"], [optimizer], [scheduler], args.world_size, step, objects)
        state.stateful_callbacks[RUN_KEY] = self.run.run_id.hex()
        self._handled = restore_state(
            self._trainer, self._saved, self._checkpoint, swarm.inner_step
        )
        self._align_intervals(args, state)
        self._missed = range(self._handled + 1, swarm.inner_step + 1)
        self._follow_run(state, control)
        if swarm.over is not None:
            self._catch_up(state, control)

    def _align_intervals(self, args: Any, state: Any) -> None:
        """Evaluate and save between rounds. Inside one, the model has this member's own weights."""
        unit = self.run.training.inner_steps
        for kind in ("eval", "save"):
            interval = getattr(state, f"{kind}_steps")
            if getattr(args, f"{kind}_strategy") != "steps" or interval >= state.max_steps:
                continue
            aligned = math.ceil(interval / unit) * unit
            if aligned != interval:
                setattr(state, f"{kind}_steps", aligned)
                _log.warning(
                    "%s_steps=%d is raised to %d, to get the agreed model at a round's end",
                    kind, interval, aligned,
                )  # fmt: skip
            if args.load_best_model_at_end:  # each checkpoint needs its evaluation
                unit = aligned

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Save the Trainer's state, now that it has evaluated and saved the previous round."""
        self._file.save(capture_state(self._trainer) | {"global_step": self._handled})

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Load the weights that the round starts from."""
        self._before_step()
        self._part = 0

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Count the optimizer step. This runs before the Trainer evaluates or saves."""
        state.epoch = state.global_step / self.run.training.inner_steps
        try:
            if not self._step():
                return
        except UnfinishedError as error:
            # SIGTERM can stop the node before the Trainer's own handler asks for its checkpoint.
            if args.enable_jit_checkpoint and error.over.status == "stopped":
                self._follow_run(state, control)
                self._trainer._save_checkpoint(self._trainer.model, trial=None)
            raise
        self._catch_up(state, control)
        control.should_epoch_stop = True
        if state.global_step >= state.max_steps:
            control.should_training_stop = False  # the last round may have been void
        self._follow_run(state, control)
        self._end_epoch(is_read=self._is_model_read(args, control))

    def _is_model_read(self, args: Any, control: Any) -> bool:
        """Return whether something may read the model before the next step."""
        trainer = self._trainer
        has_epoch_work = "epoch" in (args.eval_strategy, args.save_strategy)
        if has_epoch_work or control.should_evaluate or control.should_save:
            return True
        if control.should_training_stop or args.enable_jit_checkpoint:
            return True
        if has_foreign_hook([trainer], _BETWEEN_EPOCHS, "transformers", "trl"):
            return True
        return has_foreign_hook(trainer.callback_handler.callbacks, _BETWEEN_EPOCHS, *_BLIND)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Do not evaluate a model twice, as after a void round: early stopping would count it."""
        if state.global_step == self._handled:
            control.should_evaluate = control.should_save = False
        self._handled = state.global_step

    def on_evaluate(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        """Report the evaluation's metrics."""
        self._report_evaluation(parts.get("metrics") or {}, parts.get("eval_dataloader"))

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Leave the run."""
        self._finish()

    def _evaluate(self) -> Mapping[str, Any]:
        return {} if self._trainer.eval_dataset is None else self._trainer.evaluate()

    def _finish(self) -> None:
        self._file.save(capture_state(self._trainer))
        self._leave(
            stopped_early=any(
                callback.early_stopping_patience_counter >= callback.early_stopping_patience
                for callback in self._trainer.callback_handler.callbacks
                if isinstance(callback, EarlyStoppingCallback)
            )
        )

    def _load_best(self, load: Callable[[], None]) -> None:
        self._finish()  # first, because leaving loads the agreed weights
        load()

    def _read_state(self, swarm: Swarm) -> None:
        super()._read_state(swarm)
        self._checkpoint = json.loads(swarm.ranks.broadcast(json.dumps(self._checkpoint)))

    def _catch_up(self, state: Any, control: Any) -> None:
        """Log, evaluate and save now if that was due at a step that this member did not take."""
        agreed = self._joined().inner_step
        is_stopping = control.should_training_stop
        probe = copy.copy(state)
        flow = DefaultFlowCallback()
        for step in (*self._missed, *range(state.global_step + 1, agreed + 1)):
            probe.global_step = step
            flow.on_step_end(self._trainer.args, probe, control)
        self._missed = range(0)
        control.should_training_stop = is_stopping
        if agreed == self._handled:
            control.should_evaluate = False

    def _follow_run(self, state: Any, control: Any) -> None:
        """Set the Trainer's counters after a restart, a void round or missed rounds."""
        swarm = self._joined()
        trainer = self._trainer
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
            _check_settings(trainer)
            if Rehearsal.active is not None:
                trainer.args.output_dir = str(Rehearsal.active.output_directory)
            resume = args[0] if args else kwargs.pop("resume_from_checkpoint", None)
            args = args and (None, *args[1:])
            run_id = self.run.run_id.hex()
            self._checkpoint = latest_checkpoint(trainer.args.output_dir, resume, run_id)
            reject_conflicts(
                [(self.run.audit and trainer.args.fp16, "fp16 with audits", FP16_HINT)]
            )
            self._set_length(trainer.args)
            with ExitStack() as stack:
                stack.callback(self._leave)
                load = trainer.get_train_dataloader
                step = trainer.training_step
                load_best = trainer._load_best_model
                for name, method in (
                    ("get_train_dataloader", lambda: self._epochs(load())),
                    ("training_step", functools.partial(self._training_step, step)),
                    ("_load_best_model", lambda: self._load_best(load_best)),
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
        self._batches = batches
        self.dataset = dataset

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


def _check_settings(trainer: Trainer) -> None:
    args = trainer.args
    is_fsdp1 = trainer.is_fsdp_enabled and not getattr(trainer.accelerator, "is_fsdp2", False)
    reject_conflicts(
        [
            (is_fsdp1, "FSDP1", SHARDED_HINT),
            (trainer.is_fsdp_xla_enabled, "FSDP on XLA", SHARDED_HINT),
            (args.deepspeed or trainer.is_deepspeed_enabled, "DeepSpeed", SHARDED_HINT),
            (
                args.auto_find_batch_size,
                "auto_find_batch_size",
                "set a smaller batch size and more gradient_accumulation_steps by hand",
            ),
        ]
    )
