"""What the callbacks of all frameworks share: joining, batch settings and one epoch per round."""

from __future__ import annotations

import inspect
import logging
import re
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from torchbft.integrations import loaders
from torchbft.integrations.state_file import FrameworkStateFile, decode_state
from torchbft.primitives.errors import ConfigError, MisuseError
from torchbft.primitives.metric_names import validation_metric
from torchbft.primitives.runspec import RunSpec, load_run
from torchbft.pytorch.classes.prior import ClassPrior
from torchbft.pytorch.data import MapStyle
from torchbft.pytorch.extensions.base import LossFunction
from torchbft.pytorch.extensions.loop_step import LoopStep
from torchbft.pytorch.loading.loader_parts import loader_batch_size
from torchbft.pytorch.loading.rehearsal import Rehearsal, own_data
from torchbft.pytorch.round.measurement import Measured, Measurement, numbers_in
from torchbft.pytorch.round.script.visible import with_loss_parameters
from torchbft.pytorch.session import Swarm, join
from torchbft.pytorch.tuning.own_model import OwnModel
from torchbft.pytorch.tuning.search import MAX_STEPS

RESUME_HINT = (
    "remove it: a member resumes from the agreed model in its own directory. To start a new run"
    " from a checkpoint, load its weights into the model first"
)

RUN_KEY = "torchbft_run_id"
"""The entry that marks a framework's checkpoint as written in a run."""

FP16_HINT = "its loss scale is state that an audit cannot replay: use bfloat16, or float32"

_BOOKKEEPING = re.compile(r"^(epoch|step)$|_(runtime|per_second|time)$")
"""The entries of a framework's metrics that do not describe the model."""

_log = logging.getLogger(__name__)


def missing_extra(extra: str, error: ImportError) -> ImportError:
    """Return the error for an integration whose framework is not installed."""
    return ImportError(
        f"torchbft.integrations.{extra} needs the {extra!r} extra ({error}). Install it with"
        f" pip install '.[{extra}]' in a checkout of torchbft",
        name=error.name,
    )


def reject_conflicts(conflicts: Sequence[tuple[object, str, str]]) -> None:
    """Raise ConfigError for the first (is set, setting, hint) whose setting is in use."""
    for is_set, setting, hint in conflicts:
        if is_set:
            raise ConfigError(
                f"{setting} cannot be used in a torchbft run",
                where="SwarmCallback",
                hint=hint,
                code="conflicting-setting",
            )


def check_checkpoint(setting: str, *, is_own: bool) -> None:
    """Raise ConfigError for a checkpoint from outside the run, whose weights would be dropped."""
    what = f"{setting}, which names no checkpoint of this run,"
    reject_conflicts([(not is_own, what, RESUME_HINT)])


def has_foreign_hook(objects: Iterable[object], hooks: Sequence[str], *known: str) -> bool:
    """Return whether code outside torchbft and some modules defines one of an object's hooks."""
    prefixes = tuple(f"{name}." for name in (*known, "torchbft"))
    methods = (getattr(one, hook, None) for one in objects for hook in hooks)
    modules = (getattr(method, "__module__", None) or "" for method in methods if method)
    return not all(f"{module}.".startswith(prefixes) for module in modules)


def _judge_with_training_loss(swarm: Swarm, step: LoopStep) -> None:
    swarm.observed.why_no_loss = step.why_no_loss
    if (loss := step.loss) is None:
        return
    swarm.observed.objects += step.owners

    def quiet_loss(model: nn.Module, batch: Any) -> Any:
        with step.quiet():
            return loss(batch)

    swarm.score_with(quiet_loss)


class BaseSwarmCallback:
    """The framework-independent half of a ``SwarmCallback``.

    Args:
        run: Path of the run file. With ``link``, also a RunSpec.
        class_prior: The labels of this site's training samples, for a ``torchbft.ClassPrior``.
        **options: Keyword arguments of ``torchbft.join``, such as ``name`` and ``metrics``.
            ``private`` defaults to the run file's data mode, ``process_group`` to all processes
            of the job, and ``data_parallel`` to how the framework divides a batch among them.

    Attributes:
        run: The run.
        swarm: The member's session; None until training starts.
        prior: The ``ClassPrior`` of ``class_prior``; None until training starts.
    """

    _state_name: str
    """The file in the member's directory that keeps the framework's state."""

    def __init__(
        self, run: str | Path | RunSpec, *, class_prior: Iterable[Any] | None = None, **options: Any
    ) -> None:
        inspect.signature(join).bind(run, None, None, None, **options)  # fail on a typo now
        if Rehearsal.active is not None:
            run = Rehearsal.active.run_file
        self.run = run if isinstance(run, RunSpec) else load_run(Path(run))
        self.swarm: Swarm | None = None
        self.prior: ClassPrior | None = None
        self._labels = class_prior
        self._source = run
        self._private = self.run.data.mode == "private"
        self._options = {"private": self._private, **options}
        self._round_callbacks: list[tuple[Callable[[int], Measured], bool]] = []
        self._link = ExitStack()
        self._scoring: Callable[[Swarm], None] | None = None
        self._loader: Any = None
        self._holds_agreed = False
        self._repeated: Generator[Any] | None = None
        self._batch_size = 0
        self._accumulate = 1
        self._share = (0, 1)

    def on_round(
        self, function: Callable[[int], Measured], *, public: bool = False
    ) -> Callable[[int], Measured]:
        """Register a callback for the end of each round. May be called before training starts.

        Args:
            function: As for ``Swarm.on_round``.
            public: As for ``Swarm.on_round``.

        Returns:
            ``function``, so that this method can be used as a decorator.
        """
        self._round_callbacks.append((function, public))
        if self.swarm is not None:
            self.swarm.on_round(function, public=public)
        return function

    def score_with(
        self,
        loss_fn: LossFunction,
        dataset: MapStyle | Callable[[], Any] | None = None,
        *,
        collate_fn: Callable[[list[Any]], Any] | None = None,
        batch_size: int | None = None,
        public: bool = False,
    ) -> None:
        """Judge the updates, for screening or credit. May be called before training starts.

        In a run with screening, the default is the framework's training loss on the train set.

        Args:
            loss_fn: As for ``Swarm.score_with``.
            dataset: As for ``Swarm.score_with``. By default, the framework's training data.
            collate_fn: As for a DataLoader. By default, the framework's.
            batch_size: As for ``Swarm.score_with``.
            public: As for ``Swarm.score_with``.
        """
        self._scoring = lambda swarm: swarm.score_with(
            loss_fn, dataset, collate_fn=collate_fn, batch_size=batch_size, public=public
        )
        if self.swarm is not None:
            self._scoring(self.swarm)

    def tune(
        self,
        train_set: MapStyle | None = None,
        held_out: MapStyle | None = None,
        *,
        max_steps: int = MAX_STEPS,
    ) -> OwnModel:
        """After training, return this site's own model, as ``Swarm.tune`` does.

        The default loss is the framework's.

        Args:
            train_set: As for ``Swarm.tune``.
            held_out: As for ``Swarm.tune``.
            max_steps: As for ``Swarm.tune``.
        """
        swarm = self._joined()
        if self._scoring is None:
            _judge_with_training_loss(swarm, self._describe_step())
        return swarm.tune(train_set, held_out, max_steps=max_steps)

    def stop(self) -> None:
        """Vote to end the run early, as ``Swarm.stop`` does. Training continues until it ends.

        Raises:
            MisuseError: Training has not started, this member has left, or the run file has version
                1.
        """
        self._joined().stop()

    @property
    def _total_steps(self) -> int:
        return self.run.training.rounds * self.run.training.inner_steps

    @property
    def _round_length(self) -> int:
        """Batches in a round."""
        return self.run.training.inner_steps * self._accumulate

    def _joined(self) -> Swarm:
        if self.swarm is None:
            raise MisuseError(
                "training has not started, so this member has not joined the run yet",
                where="SwarmCallback",
                hint="call this during training, for example in an on_round function",
                code="not-started",
            )
        return self.swarm

    def _report_length(self, setting: str) -> None:
        training = self.run.training
        _log.warning(
            "%s is ignored: the run file sets the length of training, %d rounds of %d optimizer"
            " steps, and one epoch is one round",
            setting, training.rounds, training.inner_steps,
        )  # fmt: skip

    def _use_loader(self, loader: Any, accumulate: int, share: tuple[int, int]) -> None:
        """Choose the batch size and the accumulation for the user's loader and settings.

        ``share`` is this process's (index, count) among those that train on different samples.
        """
        self._share = self._options.get("data_parallel") or share
        ranks = self._share[1]
        loader = own_data(loader)
        if not self._private:
            loaders.check_assignable(loader)
        training = self.run.training
        size = loader_batch_size(loader)
        self._loader = loader
        self._batch_size = size or 0
        self._accumulate = accumulate
        wanted = training.batch_size * training.accumulate
        if self.run.audit and accumulate != training.accumulate:  # each batch has its own seed
            self._batch_size = training.batch_size // ranks
            self._accumulate = training.accumulate
        if size is None or (samples := size * accumulate * ranks) == wanted:
            return
        if self._private:
            outcome = "With private data, this member keeps its own settings"
        else:
            self._batch_size = training.batch_size // ranks
            self._accumulate = training.accumulate
            outcome = "Using the run's settings; any others with the same product are kept"
        _log.warning(
            "an optimizer step takes %d samples (batch size %d x accumulation %d x %d data-parallel"
            " ranks), but the run file has %d (batch_size %d x accumulate %d). %s",
            samples, size, accumulate, ranks, wanted, training.batch_size, training.accumulate,
            outcome,
        )  # fmt: skip

    def _join(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        schedulers: Sequence[LRScheduler],
        world_size: int,
        step: Callable[[Swarm, Any], LoopStep],
        objects: Mapping[str, Any],
    ) -> Swarm:
        """Join the run and open the first round, if there is one left.

        ``step`` takes the session and the user's loader, and describes the framework's step.
        ``objects`` are the framework's that have a ``state_dict``, such as its loss and its scaler.
        """
        if self._labels is not None and self.prior is None:
            self.prior = ClassPrior(model, self._labels)
        group = dist.group.WORLD if world_size > 1 else None
        options = {"process_group": group, **self._options, "data_parallel": self._share}
        if group is None:
            model = with_loss_parameters(model, optimizers, objects)
        swarm = self.swarm = join(self._source, model, optimizers, schedulers, **options)
        self._link.enter_context(swarm.holding_link())
        if (rehearsal := Rehearsal.active) is not None:
            rehearsal.tune = self.tune
            rehearsal.evaluate = lambda: numbers_in(self._evaluate())
        for function, public in self._round_callbacks:
            swarm.on_round(function, public=public)
        self._describe_step = partial(step, swarm, self._loader)
        if self._scoring is not None:
            self._scoring(swarm)
        elif self.run.screening:
            _judge_with_training_loss(swarm, self._describe_step())
        self._read_state(swarm)
        if swarm.replays.is_audited:
            swarm.replays.use_step(self._describe_step())
        if not self._private:
            self._loader = loaders.assigned_loader(swarm, self._loader, self._batch_size)
        else:
            self._repeated = loaders.repeat_loader(swarm, self._loader)
        swarm.see_script(objects)
        self._holds_agreed = not swarm.begin()
        return swarm

    def _read_state(self, swarm: Swarm) -> None:
        """Give all ranks the saved state. In a finished run they disconnect at ``Swarm.begin``."""
        self._file = FrameworkStateFile(swarm.folder / self._state_name if swarm.folder else None)
        self._saved = decode_state(swarm.ranks.broadcast_bytes(self._file.read()))

    def _evaluate(self) -> Mapping[str, Any]:
        """After training, return the framework's metrics of the model, if it has any."""
        return {}

    def _report_evaluation(self, metrics: Mapping[str, Any], loader: Any = None) -> None:
        """Pass an evaluation during training on to the node, if it is of the agreed model."""
        values = {k: v for k, v in numbers_in(metrics).items() if not _BOOKKEEPING.search(k)}
        if self.swarm is None or not self._holds_agreed:
            return
        for kind in ("loss", "accuracy"):  # in Lightning, the bare name is usually of training
            if validation_metric(values, kind) or kind == "loss":
                values.pop(kind, None)
        samples = 0
        with suppress(AttributeError, TypeError):  # several loaders, or a stream
            samples = len(loader.dataset)
        self.swarm.report_measurement(Measurement(values, samples))

    def _step(self) -> bool:
        """Count an optimizer step, and return whether it ends the epoch."""
        swarm = self._joined()
        return not (swarm.step() and swarm.batch_index)

    def _end_epoch(self, *, is_read: bool) -> None:
        """Load the agreed model if something may read it. With overlap, that takes three copies."""
        swarm = self._joined()
        if is_read or swarm.over is not None:
            swarm.load_agreed()
            self._holds_agreed = True

    def _before_step(self) -> None:
        """Undo ``Swarm.load_agreed``, which lets an epoch end with the agreed model."""
        swarm = self._joined()
        self._holds_agreed = False
        if swarm.over is None and not swarm.batch_index:
            swarm.begin()

    def _before_batch(self, index: int) -> None:
        """Take note that the framework has read a batch of the open round."""

    def _round_batches(self) -> Iterator[Any]:
        """Yield the open round's batches. Lazy, since frameworks iterate before training starts."""
        swarm = self._joined()
        if swarm.over is not None:
            return
        if swarm.batch_index:
            raise MisuseError(
                "an epoch was cut short, but one epoch must be one whole round",
                where="SwarmCallback",
                hint="do not skip the rest of an epoch; to end the run, call the callback's stop()",
                code="epoch-cut-short",
            )
        training = self.run.training
        stream = self._repeated
        can_end_early = training.has_unequal_steps or training.is_overlapped
        batches = self._loader if stream is None else islice(stream, self._round_length)
        for count, batch in enumerate(batches, 1):
            swarm.observed.note_batch(batch, swarm.ledger_round)
            self._before_batch(count - 1)
            yield batch
            if can_end_early and count % self._accumulate == 0 and not swarm.batch_index:
                return

    def _leave(self, *, stopped_early: bool = False) -> None:
        """Leave with the agreed weights loaded; after early stopping, vote to end the run first."""
        if self.swarm is not None:
            if stopped_early:
                with suppress(MisuseError):  # version 1 runs have no such vote
                    self.swarm.stop()
            self.swarm.leave()
            self._link.close()
        if self._repeated is not None:
            self._repeated.close()
        self._loader = self._repeated = None
        self._holds_agreed = False
