"""``join`` and ``Swarm``: make a plain training loop a member of a run.

A loop either takes its batches from the swarm, which exchanges updates inside the iterator::

    swarm = torchbft.join("run.toml", model, optimizer, scheduler=scheduler)
    for x, y in swarm.batches(train_set):
        ...  # the loop's body is unchanged

or reads its own data, and calls ``swarm.step()`` after each optimizer step. ``swarm.steps()`` and
``swarm.epoch(loader)`` make that call for a loop over a counter or over epochs.

A round is ``inner_steps`` × ``accumulate`` batches. The exchange never runs in an optimizer hook,
so mixed precision (a skipped step counts), gradient accumulation, several optimizers and
``torch.compile`` work unchanged. See ``docs/guides/training-loop.md``.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from torchbft.primitives.errors import MisuseError
from torchbft.primitives.metric_names import Mode
from torchbft.primitives.runspec import RunSpec, load_run
from torchbft.primitives.site_metrics import RoundMetrics
from torchbft.pytorch.counted_loops import CountedLoops
from torchbft.pytorch.data import Batch, MapStyle
from torchbft.pytorch.driver import LoopDriver, LoopOptions
from torchbft.pytorch.export.configuration import save_configuration, tokenizer_of
from torchbft.pytorch.export.model_config import update_model_config
from torchbft.pytorch.extensions.base import (
    LossFunction,
    LossMeasure,
)
from torchbft.pytorch.extensions.loop_step import LoopStep, TrainStep
from torchbft.pytorch.joining import notebooks
from torchbft.pytorch.joining.meanings import declared_lists
from torchbft.pytorch.links import connect
from torchbft.pytorch.links.base import NodeLink, RunOver
from torchbft.pytorch.loading.prefetch import reject_worker_process
from torchbft.pytorch.loading.rehearsal import Rehearsal
from torchbft.pytorch.loading.sampling import RoundBatchSampler
from torchbft.pytorch.loading.streams import Passes
from torchbft.pytorch.loading.workers import ReadOptions, reject_importing_worker
from torchbft.pytorch.reporting.progress import Metrics
from torchbft.pytorch.round.measurement import Measured
from torchbft.pytorch.round.optimizers.kind import optimizer_profile, report_optimizers
from torchbft.pytorch.round.script.kept import Stateful
from torchbft.pytorch.round.script.privacy import without_privacy_wrapper
from torchbft.pytorch.round.script.visible import (
    script_objects,
    script_schedulers,
    with_loss_parameters,
)
from torchbft.pytorch.sharding.job_checks import data_share, unwrap
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.pytorch.tuning.own_model import OwnModel, tune
from torchbft.pytorch.tuning.rehearsed import measure_site
from torchbft.pytorch.tuning.search import MAX_STEPS
from torchbft.storage.retention import load_policy, update_policy
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.state import AgreedState

_log = logging.getLogger(__name__)


class Swarm:
    """A member's session in a run. Create it with ``torchbft.join``.

    Drive it with ``batches``, ``steps``, ``epoch`` or ``step``. Whenever the member leaves or the
    run ends, the model holds the latest agreed weights. As a context manager, it leaves the run on
    exit. If the run halts, the node stops or the member is removed, every kind of loop raises
    ``UnfinishedError`` on all ranks. The script's own ``break`` or ``leave`` is no error.

    Args:
        run: The run's settings.
        link: The connection to the node, or a function that opens it once the model is validated.
        model: The model, or its DDP wrapper.
        optimizers: The inner optimizers.
        schedulers: Their learning-rate schedulers.
        private: Whether the member trains on its own data. Must match the run's data mode.
        peer: The member's name.
        hook: Alters batches and updates, to simulate an attacker.
        share: (index, count) of this process among the member's that train on different samples.
        folder: The member's directory, where scheduler state is saved. If it is None, waits and the
            end of the run are not logged, since the caller is assumed to display them.
        progress: As for ``join``.
        metrics: As for ``join``.
        replayable: The loop runs a ``Task``, which seeds its own batches.
        residual_folder: Where the error-feedback residual and the optimizers' state are saved.
            Defaults to ``folder``.
        local_round: Creates the object that turns a round's steps into an update.
        member_data: Creates the object that reads a round's batches.
        extensions: The features' parts. By default they are created from the run.
        ranks: The member's processes, if it has several. Only rank 0 opens ``link``.
        keep: As for ``join``.

    Attributes:
        run: The run's settings.
        model: The model, without its DDP wrapper.
        peer: The member's name.
        private: Whether the member trains on its own data.
        replays: Where an integration describes its framework's step.
        observed: Where it describes the framework's data, for judging.
        report_evaluation: Takes the loss and accuracy that a framework found for the agreed model.
        report_measurement: Takes all metrics that a framework found for it.
        holding_link: A context in which the link outlasts the run, for a last evaluation.
        ends_round: Returns whether so many batches in progress are the last of their round.
        folder: The directory for local state. None with a ``link``, and on ranks other than 0.
        ranks: The member's processes.

    Raises:
        ConfigError: The model, optimizers or data mode do not fit the run.
        MisuseError: The model has lazy, meta or unsupported tensors.

    Example:
        A loop that keeps its own DataLoader, in a run of one member inside this process:

        >>> import torch, torchbft
        >>> from torch.utils.data import DataLoader, TensorDataset
        >>> from torchbft.pytorch.solo import SoloNode, local_run
        >>> data = TensorDataset(torch.randn(64, 4), torch.randn(64, 1))
        >>> run = local_run(training={"rounds": 2, "inner_steps": 3}, data={"samples": 64})
        >>> model = torch.nn.Linear(4, 1)
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> with torchbft.join(run, model, optimizer, link=SoloNode(run)) as swarm:
        ...     _ = swarm.on_round(lambda round: print("agreed on round", round))
        ...     loader = DataLoader(data, batch_sampler=swarm.batch_sampler(data))
        ...     while not swarm.over:
        ...         for x, y in loader:
        ...             optimizer.zero_grad()
        ...             loss = torch.nn.functional.mse_loss(model(x), y)
        ...             loss.backward()
        ...             optimizer.step()
        ...             if not swarm.step(loss):
        ...                 break
        agreed on round 0
        agreed on round 1
    """

    def __init__(
        self,
        run: RunSpec,
        link: NodeLink | Callable[[StateLayout], NodeLink],
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        schedulers: Sequence[LRScheduler] = (),
        **options: Any,
    ) -> None:
        driver = LoopDriver(run, link, model, optimizers, schedulers, LoopOptions(**options))
        report_optimizers(run, optimizers, driver.cycle.node)
        self._registered: dict[str, Callable[[LoopDriver], None]] = {}
        self._loss: LossMeasure | None = None
        self._join_again: Callable[[], Swarm] | None = None
        self._adopt(driver)

    @property
    def state(self) -> AgreedState:
        """The latest agreed state. With a sharded model, only rank 0 can read its tensors."""
        return self._driver.cycle.position.state

    @property
    def round(self) -> int:
        """The round in progress, from 0. A void round keeps its number."""
        replayed = self._driver.extensions.position
        if replayed is not None:
            return replayed.inner_step // self.run.training.inner_steps
        return self._driver.cycle.position.round

    @property
    def ledger_round(self) -> int:
        """The ledger's number of the round in progress, which counts void rounds too."""
        return (self._driver.extensions.position or self._driver.cycle.position).ledger_round

    @property
    def inner_step(self) -> int:
        """The optimizer steps of the run before the round in progress, counting full rounds."""
        return self._driver.inner_step

    @property
    def over(self) -> RunOver | None:
        """How the run ended, or None while it is in progress."""
        return self._driver.cycle.over

    @property
    def batch_index(self) -> int:
        """The number of batches that the loop has finished in this round."""
        return self._driver.batch_index

    @property
    def is_replaying(self) -> bool:
        """Whether the step function runs for an audit. The counters are then the replay's."""
        return self._driver.extensions.position is not None

    def batches(
        self,
        train_set: MapStyle | Iterable[Any],
        batch_size: int | None = None,
        *,
        collate_fn: Callable[[list[Any]], Batch] | None = None,
        num_workers: int = 0,
        worker_init_fn: Callable[[int], None] | None = None,
        pin_memory: bool = False,
        batched: bool | None = None,
        sharded: bool | None = None,
    ) -> Iterator[Batch]:
        """Yield the batches of all remaining rounds, and exchange updates between rounds.

        A single loop covers the whole run, so put per-epoch work into ``on_round``. Leaving the
        loop early, by ``break`` or an exception, leaves the run and loads the agreed weights. In
        a notebook, another loop then joins again. ``join`` has an example.

        Args:
            train_set: A map-style dataset. With private data also a DataLoader, whose batches are
                used as they are, or any re-iterable of samples, such as an ``IterableDataset``.
            batch_size: If given, it must equal the run file's.
            collate_fn: As for a DataLoader.
            num_workers: As for a DataLoader. The workers stay alive from round to round.
            worker_init_fn: As for a DataLoader. By default, each worker reseeds the random
                generators that a map-style dataset and its transforms hold.
            pin_memory: As for a DataLoader.
            batched: Whether private data yields batches instead of samples. By default, anything
                that looks like a DataLoader does.
            sharded: Whether each rank's stream already has its own data. By default a loader has,
                and a stream of samples has if the ranks' first samples differ.

        Returns:
            An iterator of batches. Do not wrap it in anything that prefetches.

        Raises:
            ConfigError: The dataset is empty, or the dataset or batch size is not the run's.
            MisuseError: The data has no indices although the run assigns them, the session uses
                ``step``, an earlier loop left the run, or a wrapper reads batches ahead.
            UnfinishedError: The run has ended for this member without finishing.
        """
        reject_worker_process()
        self._rejoin_if(self._driver.can_loop_no_more)
        options = ReadOptions(collate_fn, num_workers, worker_init_fn, pin_memory, batched, sharded)
        return self._driver.batches(train_set, batch_size, options)

    def steps(self) -> Iterator[int]:
        """Yield the number of each remaining optimizer step, in place of ``range(max_steps)``.

        The loop reads its own data, and its body takes one optimizer step. The numbers are the
        run's, so a learning rate that is computed from them stays right after a restart, a void
        round or skipped steps. Leaving the loop early leaves the run, as with ``batches``.

        Raises:
            MisuseError: The session uses ``batches``, or the body calls ``step``.
            UnfinishedError: The run has ended for this member without finishing.

        Example:
            >>> import torch, torchbft
            >>> from torchbft.pytorch.solo import SoloNode, local_run
            >>> run = local_run(training={"rounds": 2, "inner_steps": 2}, data={"mode": "private"})
            >>> model = torch.nn.Linear(4, 1)
            >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
            >>> swarm = torchbft.join(run, model, optimizer, link=SoloNode(run), private=True)
            >>> for step in swarm.steps():
            ...     optimizer.param_groups[0]["lr"] = 0.1 / (step + 1)
            ...     optimizer.zero_grad()
            ...     model(torch.randn(8, 4)).square().mean().backward()
            ...     optimizer.step()
            >>> step, swarm.over.status
            (3, 'finished')
        """
        self._rejoin_if(self._driver.cycle.phase.has_left and self.over is None)
        return self._loops.steps()

    def epoch(self, loader: Iterable[Batch]) -> Iterator[Batch]:
        """Yield one pass over your own DataLoader, inside a loop over epochs.

        It counts the steps and exchanges updates, and the member judges on the loader's data. A
        round may span two epochs. The pass ends with the run, and later ones are empty. The epoch
        that reaches the run's number of steps goes on through any repeated rounds, except under
        differential privacy. If the epochs run out first, the ``with`` block raises at its end, or
        else the script exits with an error. To end early on purpose, call ``stop`` or ``leave``.

        Args:
            loader: Any re-iterable of batches. The run should have private data.

        Raises:
            MisuseError: The session uses ``batches``, or the body calls ``step``.
            UnfinishedError: The run has ended for this member without finishing.
        """
        self._rejoin_if(self._driver.was_interrupted)
        return self._loops.epoch(loader)

    def begin(self) -> bool:
        """Open a round for a ``step`` loop, unless one is open.

        Waits for the round, loads its agreed weights, readies the optimizers and seeds the random
        generators. ``batch_sampler`` and the first forward pass with gradients do this implicitly;
        call it before the first batch so that its loading and augmentation are seeded too.

        Returns:
            False if the run has finished or this member has left it.

        Raises:
            MisuseError: The session uses ``batches``.
            UnfinishedError: The run has ended for this member without finishing.
        """
        self._rejoin_if(self._driver.was_interrupted)
        return self._driver.begin()

    def load_agreed(self) -> None:
        """Between two rounds of a ``step`` loop, keep the agreed weights in the model.

        Call ``begin`` before training continues, or the next step is lost. This matters only with
        overlap, the codecs ``mask`` and ``sparseloco``, or an optimizer that has a train mode.
        It does nothing once a step of the round has been counted.
        """
        self._driver.load_agreed()

    def step(self, loss: Tensor | float | None = None) -> bool:
        """Count one optimizer step. Call it after ``optimizer.step()`` and ``scheduler.step()``.

        A round's last call exchanges updates, loads the agreed model, runs ``on_round`` and opens
        the next round. With overlap, the model is loaded and ``on_round`` runs in a later call.
        Call it also for a step that a ``GradScaler`` skipped. ``Swarm`` has an example.

        With the codecs ``mask`` and ``sparseloco``, a round opens with some of this member's unsent
        progress in the model. To evaluate or save the agreed model, use ``on_round`` or
        ``load_agreed``.

        Args:
            loss: The step's training loss, as for ``record``.

        Returns:
            False once the run has finished or this member has left it. The model then holds the
            agreed weights, and every further call restores them.

        Raises:
            MisuseError: The session uses ``batches``.
            UnfinishedError: The run has ended for this member without finishing.
        """
        self._rejoin_if(self._driver.was_interrupted)
        self._loops.check_not_counting()
        return self._driver.step(loss)

    def batch_sampler(self, dataset: MapStyle) -> RoundBatchSampler:
        """Return a ``batch_sampler`` for a DataLoader in a ``step`` loop. One pass is one round.

        It yields the indices that ``batches`` would read, so both loops reach the same model.

        Args:
            dataset: The map-style dataset that the DataLoader reads.

        Raises:
            ConfigError: The dataset is empty or is not the run's.
            MisuseError: The dataset is not map-style, or the session uses ``batches``.
        """
        self._rejoin_if(self._driver.was_interrupted)
        sampler = RoundBatchSampler(self.begin)
        self._register("batch_sampler", lambda driver: driver.feed(sampler, dataset))
        return sampler

    def on_round(
        self, function: Callable[[int], Measured], *, public: bool = False
    ) -> Callable[[int], Measured]:
        """Register a callback for the end of each round that is not void.

        It runs with the agreed model loaded, so it is the place to evaluate and save. It draws the
        same random numbers at every member, and the model's train or eval mode is restored
        afterwards.

        Args:
            function: Takes the round's number, from 0. It may return a loss, (loss, accuracy), a
                dict of up to 32 numbers by name, (dict, samples), or (loss, samples, dict). That
                goes to ``status``, the report and the metrics, and to the other members if the run
                shares metrics.
            public: The evaluation's data needs no protection. A member that trains with
                differential privacy shares the result only if this is set.

        Returns:
            ``function``, so that this method can be used as a decorator.
        """
        self._driver.cycle.evaluations.on_round.append(function)
        if public:
            self._driver.cycle.evaluations.public.append(function)
        return function

    def on_finish(self, function: Callable[[int], Measured]) -> Callable[[int], Measured]:
        """Register a callback that runs once, with the final model of a finished run.

        Args:
            function: As for ``on_round``. It is not called if the run halts, or if this member
                leaves before the run has ended.

        Returns:
            ``function``, so that this method can be used as a decorator.
        """
        self._driver.cycle.evaluations.on_finish.append(function)
        return function

    def site_metrics(self, round: int | None = None, timeout: float = 0.0) -> RoundMetrics | None:
        """Return every site's metrics of one agreed model, and their summary. Works after the loop.

        Unless the run shares metrics, there are only this member's own.

        Args:
            round: The round as ``torchbft status`` numbers it. By default the last one that this
                member has evaluated, which inside ``on_round`` is the one before.
            timeout: Seconds to wait for the sites that have not reported yet.

        Returns:
            The metrics, or None if there are none. In a job, only rank 0 gets them.
        """
        return self._driver.cycle.evaluations.site_metrics(self.peer, round, timeout)

    def keep_best(self, metric: str, mode: Mode = "auto") -> None:
        """Keep the checkpoint with the best value of a metric, for ``torchbft export --best``.

        By default a member keeps the one with the lowest loss. If the run shares metrics, their
        summary decides.

        Args:
            metric: A name that ``on_round`` or a framework's evaluation reports.
            mode: ``"min"`` or ``"max"``. By default the name decides, as for ``hd95`` or ``dice``.
                For any other name, both extremes are kept, and ``export`` asks which is best.

        Raises:
            ConfigError: An argument is invalid.
        """
        if self.folder is not None:
            update_policy(self.folder, self.run, best=metric, mode=mode)

    def keep_round(self) -> None:
        """Keep the checkpoint of the latest agreed model, for ``torchbft export --round``."""
        if self.folder is not None and self.state.inner_step:
            rounds = (*load_policy(self.folder, self.run).rounds, self.state.round - 1)
            update_policy(self.folder, self.run, rounds=sorted(set(rounds)))

    def score_with(
        self,
        loss_fn: LossFunction,
        dataset: MapStyle | Callable[[], Batch] | None = None,
        *,
        collate_fn: Callable[[list[Any]], Batch] | None = None,
        batch_size: int | None = None,
        public: bool = False,
    ) -> None:
        """Judge the members' updates, for screening, credit or stake. Call it before the loop.

        Between rounds, the model is evaluated on a few random batches with other weights, and then
        put back. In a screened run of four or more members, the loop raises after its first batch
        if the loss is missing or cannot work. In other runs only ``tune`` uses it. In a job of
        several ranks, call it on all. See ``docs/guides/screening.md``.

        Args:
            loss_fn: Takes the model and a batch, and returns the mean loss.
            dataset: A map-style dataset, such as data that this member holds out, or a function
                without arguments that returns a random batch. By default, what ``batches``,
                ``epoch`` or ``batch_sampler`` gets.
            collate_fn: As for a DataLoader. By default, that of ``batches``.
            batch_size: The samples in each of this process's batches. By default, training's.
            public: ``dataset`` needs no protection. Scores have no noise, so a member that trains
                with differential privacy judges only if this is set.

        Raises:
            MisuseError: ``loss_fn`` is not callable, ``dataset`` is neither of those,
                ``batch_size`` is invalid, or ``public`` comes without a dataset.
            ConfigError: The dataset is empty.
        """
        self._rejoin_if(self._driver.cycle.phase.has_left and self.over is None)
        with self._driver.leaving_on_error():
            how = LossMeasure(loss_fn, dataset, collate_fn, batch_size)
            if public and dataset is None:
                raise MisuseError(
                    "public=True needs a dataset, or it would expose the training data",
                    where="swarm.score_with",
                    hint="pass data that needs no protection",
                    code="public-without-dataset",
                )
            self._loss = how
            if public or not self._driver.cycle.script.is_private:
                values = _InitialValues(self)
                self._register(
                    "loss", lambda driver: driver.extensions.use_loss(driver.model, how, values)
                )

    def tune(
        self,
        train_set: MapStyle | None = None,
        held_out: MapStyle | None = None,
        *,
        max_steps: int = MAX_STEPS,
    ) -> OwnModel:
        """Return this site's own model: a copy of the agreed one, tuned on its data.

        Call it after the loop. It trains with the loss of ``score_with`` and the run's optimizer,
        and stops when the held-out loss no longer falls. Unless that loss is clearly lower, the
        copy keeps the agreed weights. It logs which, with both losses. The agreed model stays as
        it is, and ``torchbft export --tuned`` writes the tuned one.

        Args:
            train_set: A map-style dataset. By default, the one that the loop has read.
            held_out: Samples to stop by, in the same form. By default a fifth of ``train_set``,
                which is weaker evidence because the agreed model has trained on it.
            max_steps: The most optimizer steps.

        Raises:
            MisuseError: The run is in progress, there is no loss or no dataset, or the member has
                several processes or differential privacy.
        """
        return tune(self._driver, self._loss, train_set, held_out, max_steps)

    def audit_with(
        self,
        train_step: TrainStep,
        dataset: MapStyle,
        *,
        collate_fn: Callable[[list[Any]], Batch] | None = None,
    ) -> None:
        """Let this member take part in a run with audits. Call it before the loop.

        The loop must call ``train_step`` once for each batch, and may step its schedulers. Other
        members' rounds are replayed with the same function, on this model, which is then restored.
        In other runs this does nothing. ``docs/guides/audits.md`` has an example.

        Args:
            train_step: Takes the model and the optimizer that ``join`` got, and a batch. It does
                everything that changes the model, and logs nothing while ``is_replaying``.
            dataset: The map-style train set.
            collate_fn: That of the loop's own DataLoader. A loop over ``batches`` is replayed with
                the dataset and the ``collate_fn`` that it passes there.

        Raises:
            MisuseError: ``train_step`` takes other arguments, or the loop has begun.
            ConfigError: The dataset is not the run's.
        """
        self._rejoin_if(self._driver.can_loop_no_more)
        with self._driver.leaving_on_error():
            step = LoopStep.of(train_step, self._driver.step_arguments, dataset, collate_fn)
            self._register("step", lambda driver: driver.extensions.use_step(step))

    def record(self, loss: Tensor | float) -> None:
        """Record one batch's training loss. The mean over the round is reported.

        Args:
            loss: A number or a scalar tensor. A tensor is copied on its device.
        """
        self._driver.record(loss)

    def stop(self) -> None:
        """Vote to end the run early; it ends once n - f contributors vote. Does not block.

        Keep looping: every member's loop then ends with the final model. With screening, that model
        gets a trial first. A member that leaves after voting waits up to a minute for the other
        votes and judges in that trial, but trains no round of repair. If the vote passes, it also
        waits for the last audits. In a job, call it on all ranks.

        Raises:
            MisuseError: This member has left, or the run's format has no stop votes.
        """
        cycle = self._driver.cycle
        cycle.stop_vote.cast(cycle.phase)

    def leave(self) -> None:
        """Load the agreed weights and leave the run, which continues without this member.

        Progress in an unfinished round is discarded. Further calls do nothing.

        Raises:
            UnfinishedError: The loop ended with a ``break`` after the run's last step, and the run
                then failed to finish.
        """
        if (error := self._driver.close(is_deliberate=True)) is not None:
            raise error

    def see_script(self, objects: Mapping[str, Any] | None = None) -> None:
        """For integrations: name the objects to keep or to watch, before the first round opens."""
        self._driver.see_script(objects)

    def keep_position(self, passes: Passes, source: object) -> None:
        """For integrations: save the position in a loader with each round, if it has one."""
        self._driver.data.keep_position(passes, source)

    def __enter__(self) -> Swarm:
        return self

    def __exit__(self, kind: type[BaseException] | None, *details: object) -> None:
        error = self._driver.close(is_deliberate=kind is not None)
        if error is not None and kind is None:
            raise error

    def _adopt(self, driver: LoopDriver) -> None:
        self._driver = driver
        self._loops = CountedLoops(driver)
        self.run = driver.run
        self.model = driver.model
        self.peer = driver.peer
        self.private = driver.private
        self.folder = driver.folder
        self.ranks = driver.ranks
        self.observed = driver.observed
        self.replays = driver.extensions
        self.report_evaluation = driver.cycle.reports.report_evaluation
        self.report_measurement = driver.cycle.reports.report_measurement
        self.holding_link = driver.cycle.holding_link
        self.ends_round = driver.cycle.ends_round

    def _register(self, name: str, apply: Callable[[LoopDriver], None]) -> None:
        """Pass a setting to the driver, and to any that replaces it."""
        apply(self._driver)
        self._registered[name] = apply

    def _rejoin_if(self, is_needed: bool) -> None:
        """In a notebook, join again. In a script, a second loop is a mistake, and is rejected."""
        if not (is_needed and self._join_again and notebooks.is_interactive()):
            return
        before = self._driver.cycle.evaluations
        self._adopt(self._join_again()._driver)
        self._driver.cycle.evaluations.take_callbacks(before)
        for apply in self._registered.values():
            apply(self._driver)


class _InitialValues(Mapping[str, Tensor]):
    """Those of a session's latest state. It may adopt other members' before the first round."""

    def __init__(self, swarm: Swarm) -> None:
        self._swarm = swarm

    def __getitem__(self, name: str) -> Tensor:
        return self._swarm.state.initial_values[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._swarm.state.initial_values)

    def __len__(self) -> int:
        return len(self._swarm.state.initial_values)


def join(
    run: str | Path | RunSpec,
    model: nn.Module,
    optimizer: Optimizer | Sequence[Optimizer],
    scheduler: LRScheduler | Sequence[LRScheduler] | None = None,
    *,
    private: bool | None = None,
    process_group: torch.distributed.ProcessGroup | None = None,
    link: NodeLink | None = None,
    folder: str | Path | None = None,
    name: str | None = None,
    progress: bool | None = None,
    metrics: Metrics | None = None,
    data_parallel: tuple[int, int] | None = None,
    keep: Mapping[str, Stateful] | None = None,
    tokenizer: object = None,
    listen: str = "",
    same: Mapping[str, object] | None = None,
) -> Swarm:
    """Join a run: start this member's node and load the agreed weights into ``model``.

    The node is a separate process that holds the keys and talks to the other members. It resumes
    from the member's directory, so after a crash, run the same script again. If joining fails, no
    node is left running. Calling it again, as in a notebook, ends the member's earlier session.

    Args:
        run: Path of the run file. With ``link``, also a ``RunSpec``.
        model: The model, or its ``DistributedDataParallel`` wrapper. It may be sharded with FSDP2
            or tensor parallelism. Its architecture must be the same at every member. If the run
            pins its initial weights, it may be on the meta device.
        optimizer: The inner optimizer, or several.
        scheduler: A learning-rate scheduler, or several. They are advanced to the agreed step. By
            default, the optimizer's torch schedulers among the caller's variables.
        private: Train on this member's own data. By default, the run file's data mode decides.
            If it is given, it must match that.
        process_group: Makes a DDP or sharded job one member. Every rank calls ``join``, and only
            rank 0 needs the member's directory.
        link: A node to use instead of starting one, such as a ``SoloNode``.
        folder: The member's directory; by default the one in ``peers`` beside the run file.
        name: The member's name, if ``peers`` holds several.
        progress: Show a progress bar on stderr. By default only on a terminal.
        metrics: Receives each round's metrics: a TensorBoard ``SummaryWriter``, a log directory, or
            a callable that takes a dict.
        data_parallel: (index, count) of this process among those that train on different samples.
            By default they are the ranks of DDP or of FSDP2's mesh.
        keep: Objects with ``state_dict`` and ``load_state_dict`` by name. They are saved with each
            round, and restored after a restart. A moving average of the weights, such as torch's
            ``AveragedModel``, becomes the same at every member, and ``export`` can write it.
        tokenizer: A Hugging Face tokenizer or processor. It is compared with the other members',
            as the configuration of a transformers or peft model is, and exported with the model.
        listen: ``HOST:PORT`` for the node to bind, and after a comma CometBFT's, if the others dial
            another address. By default the environment variable ``TORCHBFT_LISTEN``.
        same: What else must be equal at every member, by name: a unit, a list of classes or
            columns, an array or a tokenizer. A member that differs gets an error before it trains.
            The others see these values, except that they get only a digest of ``bytes``.

    Returns:
        The session. Loop over ``Swarm.batches``, or call ``Swarm.step`` from your own loop.

    Raises:
        ConfigError: The run file, keys, port, model or optimizer do not fit.
        MisuseError: ``model`` is not a module, or has lazy, meta or unsupported tensors.
        StorageError: Another node uses the member's directory.
        HaltError: The node exited before it joined, or another rank did.

    Example:
        This runs one member inside the process. In a real run, pass ``"run.toml"`` and no ``link``.

        >>> import torch, torchbft
        >>> from torchbft.pytorch.solo import SoloNode, local_run
        >>> data = torch.utils.data.TensorDataset(torch.randn(64, 4), torch.randn(64, 1))
        >>> run = local_run(training={"rounds": 2, "inner_steps": 3}, data={"samples": 64})
        >>> model = torch.nn.Linear(4, 1)
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> swarm = torchbft.join(run, model, optimizer, link=SoloNode(run))
        >>> for x, y in swarm.batches(data):
        ...     optimizer.zero_grad()
        ...     torch.nn.functional.mse_loss(model(x), y).backward()
        ...     optimizer.step()
        >>> swarm.over.status, swarm.state.inner_step
        ('finished', 6)
    """
    arguments = dict(locals())
    reject_importing_worker()
    if not isinstance(model, nn.Module):
        raise MisuseError(
            f"model must be an nn.Module, got a {type(model).__name__}",
            where="join",
            hint="put several modules into one nn.ModuleDict",
            code="not-a-module",
        )
    declared = declared_lists(same)
    if (rehearsal := Rehearsal.active) is not None:
        rehearsal.on_join(model, private=private)
        run = rehearsal.run_file
        name = rehearsal.name
        link = folder = private = None
    if process_group is None:
        model = with_loss_parameters(model, _as_tuple(optimizer), script_objects())
    if scheduler is None:
        scheduler = script_schedulers(_as_tuple(optimizer), script_objects(), (keep or {}).values())
    ranks = Ranks(process_group)
    directory: Path | None = None

    def open_link(layout: StateLayout) -> NodeLink:
        """Start the node. ``Swarm`` calls this on rank 0, once the model has passed its checks."""
        if link is not None:
            return link
        assert directory is not None
        connect.check_member(spec, directory)
        if rehearsal is not None:
            rehearsal.layout = layout
        plain = unwrap(without_privacy_wrapper(model))
        save_configuration(plain, tokenizer, directory, spec.format, declared)
        node = connect.connect(run, directory, listen)
        on_failure.callback(connect.stop_node, node)
        return node

    with ExitStack() as on_failure:
        on_failure.callback(ranks.close)
        if link is not None:
            on_failure.callback(link.leave)
        with ranks.together():
            spec = run if isinstance(run, RunSpec) else load_run(Path(run))
            if link is not None and not ranks.is_first:
                raise MisuseError(
                    "pass link= on rank 0 and on no other rank", where="process_group"
                )
            if link is None and ranks.is_first:
                directory = connect.member_directory(run, folder, name)
            if directory is not None:
                notebooks.end_earlier_session(directory)
        swarm = Swarm(
            spec,
            open_link,
            model,
            _as_tuple(optimizer),
            _as_tuple(scheduler),
            private=spec.data.mode == "private" if private is None else private,
            peer=ranks.broadcast(directory.name if directory is not None else name or ""),
            share=data_parallel or data_share(model, ranks),
            folder=directory,
            hook=rehearsal.hook if rehearsal else None,
            progress=progress,
            metrics=metrics,
            ranks=ranks,
            keep=keep,
        )
        on_failure.pop_all()
    if rehearsal is not None:
        rehearsal.optimizer = optimizer_profile(_as_tuple(optimizer)).name
        rehearsal.position = swarm._driver.cycle.describe_position
        rehearsal.tune = swarm.tune
        rehearsal.measure = partial(measure_site, rehearsal, swarm._driver)
        if len(spec.members) == 1:
            swarm.on_round(partial(rehearsal.note_rate, _as_tuple(optimizer)))
    if directory is not None:
        known = tokenizer_of(swarm.model) if tokenizer is None else tokenizer
        update_model_config(swarm.model, directory, spec, known)
    if directory is not None and process_group is None:
        notebooks.remember_session(directory, swarm._driver)
        swarm._join_again = partial(join, **arguments)
    return swarm


def _as_tuple(value: Any) -> tuple[Any, ...]:
    if value is None:
        return ()
    return tuple(value) if isinstance(value, list | tuple) else (value,)
