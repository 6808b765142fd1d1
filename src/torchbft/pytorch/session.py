"""``join`` and ``Swarm``: make a plain training loop a member of a run.

A loop either takes its batches from the swarm, which exchanges updates inside the iterator::

    swarm = torchbft.join("run.toml", model, optimizer, scheduler=scheduler)
    for x, y in swarm.batches(train_set):
        ...  # the loop's body is unchanged

or keeps its own DataLoader and calls ``swarm.step()`` after each optimizer step.

A round is ``inner_steps`` × ``accumulate`` batches. The exchange never runs in an optimizer hook,
so mixed precision (a skipped step counts), gradient accumulation, several optimizers and
``torch.compile`` work unchanged. See ``docs/guides/training-loop.md``.
"""

from __future__ import annotations

import atexit
import logging
import sys
import threading
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import get_worker_info

from torchbft.primitives.errors import MisuseError
from torchbft.primitives.features import parts
from torchbft.primitives.runspec import RunSpec, load_run
from torchbft.primitives.site_metrics import RoundMetrics
from torchbft.pytorch.data import Batch, MapStyle
from torchbft.pytorch.data import check_dataset as check_dataset
from torchbft.pytorch.export.configuration import save_configuration
from torchbft.pytorch.export.model_config import save_model_config
from torchbft.pytorch.features.extension import (
    JoinedMember,
    LoopSource,
    LossFunction,
    LossMeasure,
    TrainerExtension,
    TrainerExtensions,
)
from torchbft.pytorch.features.loop_step import LoopStep, TrainStep
from torchbft.pytorch.features.observed_loop import DataChoice, ObservedLoop
from torchbft.pytorch.joining.offer import check_run, offer_model
from torchbft.pytorch.judging import is_judging
from torchbft.pytorch.links import connect
from torchbft.pytorch.links.base import NodeLink, RunOver, TrainerHook
from torchbft.pytorch.links.client import NodeClient
from torchbft.pytorch.links.ranks import RankClient
from torchbft.pytorch.loading.member_data import MemberData, RoundReader
from torchbft.pytorch.loading.prefetch import GuardedBatches, PrefetchGuard, reject_worker_process
from torchbft.pytorch.loading.sampling import RoundBatchSampler
from torchbft.pytorch.loading.streams import Passes
from torchbft.pytorch.loading.workers import ReadOptions
from torchbft.pytorch.reporting.notices import Notices
from torchbft.pytorch.reporting.progress import Metrics, MetricsSink, ProgressBar
from torchbft.pytorch.round.activity import ActivityHooks, TrainingObserver
from torchbft.pytorch.round.attacker import hooked_batch, intercept_updates
from torchbft.pytorch.round.cycle import Reporters, RoundCycle
from torchbft.pytorch.round.evaluation import Measured
from torchbft.pytorch.round.local_round import LocalRound
from torchbft.pytorch.round.opener import RoundOpener
from torchbft.pytorch.round.script.kept import Stateful
from torchbft.pytorch.round.script.privacy import without_privacy_wrapper
from torchbft.pytorch.round.script.state import ScriptState
from torchbft.pytorch.round.script.visible import script_objects, with_loss_parameters
from torchbft.pytorch.sharding.job_checks import data_share, unwrap
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.runfile.weaknesses import known_weaknesses
from torchbft.storage.retention import Mode, load_policy, update_policy
from torchbft.tensors.files.state_file import START_FILE as START_FILE
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.state import AgreedState

WAIT_SECONDS = 10.0
"""A longer wait for the other members is logged, so that the loop does not seem to hang."""

SCHEDULER_CADENCE_FILE = "schedulers.json"
"""File in the member's directory that records how often each scheduler steps per round."""

_log = logging.getLogger(__name__)


class Swarm:
    """A member's session in a run. Create it with ``torchbft.join``.

    Drive it with either ``batches`` or ``step``. Whenever a loop ends, normally or by an exception,
    the model holds the latest agreed weights. As a context manager, it leaves the run on exit. A
    run that halts raises no exception: the loop ends, a warning is logged, and ``over`` has the
    reason.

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

    _loop_style: Literal["batches", "step"] | None = None
    _has_looped = False
    _sampler: RoundBatchSampler | None = None

    def __init__(
        self,
        run: RunSpec,
        link: NodeLink | Callable[[StateLayout], NodeLink],
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        schedulers: Sequence[LRScheduler] = (),
        *,
        private: bool = False,
        peer: str = "",
        hook: TrainerHook | None = None,
        share: tuple[int, int] = (0, 1),
        folder: Path | None = None,
        progress: bool | None = False,
        metrics: Metrics | None = None,
        replayable: bool = False,
        residual_folder: Path | None = None,
        local_round: Callable[..., LocalRound] = LocalRound,
        member_data: Callable[..., MemberData] = MemberData,
        extensions: Sequence[TrainerExtension] | None = None,
        ranks: Ranks | None = None,
        keep: Mapping[str, Stateful] | None = None,
    ) -> None:
        ranks = ranks or Ranks()
        self.ranks = ranks
        self._step_arguments = (model, optimizers[0] if len(optimizers) == 1 else optimizers)
        if run.format.strips_privacy_wrappers:
            model = without_privacy_wrapper(model)
        self.run = run
        self.model = unwrap(model)
        self.peer = peer
        self.private = private
        self.folder = residual_folder or folder
        self._hook = hook
        self._thread = threading.get_ident()
        self._has_seen_script = replayable
        is_first = ranks.is_first if ranks.size > 1 else share[0] == 0
        self._notices = _open_notices(run, peer, folder, is_first=is_first)

        with ExitStack() as on_failure:
            if not callable(link):
                on_failure.callback(link.leave)
            # Everything that can be checked locally is, before a node starts.
            check_run(run, share, private=private, is_task=replayable)
            self._extensions = _load_extensions(run, extensions, peer, folder, is_task=replayable)
            warn = self._notices.once
            initial = offer_model(model, optimizers, schedulers, run, ranks, folder, warn)
            with ranks.together():
                script = ScriptState(
                    run, self.model, optimizers, schedulers, keep or {}, ranks, warn
                )
            on_failure.callback(script.close)

            # Before LocalRound: the round must open before its optimizer hooks read gradients.
            self._opener = RoundOpener(self._open, self.model, warn)
            self._hooks = ActivityHooks(model, optimizers, self._opener)
            on_failure.callback(self._hooks.remove)

            is_alone = share == (0, 1) and ranks.size == 1
            has_cadence_file = is_alone or ranks.size > 1  # or other processes could not read it
            create_round = self._extensions.round_factory() or local_round
            self._work = create_round(
                self.model,
                optimizers,
                schedulers,
                run,
                start=initial,
                cadence_path=folder / SCHEDULER_CADENCE_FILE
                if folder and has_cadence_file
                else None,
                residual_folder=self.folder,
                **({"ranks": ranks} if ranks.size > 1 else {}),
            )
            intercept_updates(self._work, hook, run)

            with ranks.together():
                sink = MetricsSink(metrics if is_first else None)
                on_failure.callback(sink.close)
                node = self._connect(link, initial.layout, on_failure)
            with self._notices.waiting():
                state = node.start(initial)
            del initial  # it may be a copy of the whole model
            self._work.restore()  # only now, since the node has locked the directory

            bar = ProgressBar(run.training.rounds, progress if is_first else False)
            reporters = Reporters(self._notices, bar, sink)
            self._cycle = RoundCycle(
                run,
                node,
                self._work,
                state,
                reporters,
                script,
                rank=share[0],
                seeded=not replayable,
            )
            script.join(self.folder, state.inner_step, share[0], saves_plateaus=is_alone)
            if keep:  # one of them may hold the model, with this member's own weights
                self._work.load(state)
            if not replayable:
                script.weights.note()
            self._opener.cycle = self._cycle
            on_failure.pop_all()

        self.observed = ObservedLoop(run, model, share[1], keep or {})
        self._attach_extensions(member_data, share)
        self.replays = self._extensions
        self.report_evaluation = self._cycle.report_evaluation
        self.report_measurement = self._cycle.report_measurement
        self.holding_link = self._cycle.holding_link
        atexit.register(self.leave)

    def _attach_extensions(
        self, member_data: Callable[..., MemberData], share: tuple[int, int]
    ) -> None:
        cycle = self._cycle
        create = self._extensions.data_factory() or member_data
        self._data = create(self.run, cycle, self._notices, peer=self.peer, share=share)
        self._data.read_seed = self._extensions.read_seed if self._extensions.is_audited else None
        self._data.ranks = self.ranks
        member = JoinedMember(
            cycle.node,
            self.peer,
            share,
            self._notices.once,
            cycle.script.is_private,
            cycle.awaits_weights,
            self._work.note_overwritten,
            self.observed,
            self.folder,
            lambda: cycle.round,
        )
        self._extensions.on_join(member)

    def _connect(
        self,
        link: NodeLink | Callable[[StateLayout], NodeLink],
        layout: StateLayout,
        on_failure: ExitStack,
    ) -> NodeClient:
        """Open the link on rank 0, and return the interface through which every rank uses it."""
        opened: NodeLink | None = None
        if not callable(link):
            opened = link
        elif self.ranks.is_first:
            opened = link(layout)
            on_failure.callback(opened.leave)
        if self.ranks.size > 1:
            return RankClient(opened, self.ranks, self._work.splits)
        return NodeClient(opened)

    @property
    def state(self) -> AgreedState:
        """The latest agreed state. With a sharded model, only rank 0 can read its tensors."""
        return self._cycle.state

    @property
    def round(self) -> int:
        """The round in progress, from 0. A void round keeps its number."""
        replayed = self._extensions.position
        if replayed is not None:
            return replayed.inner_step // self.run.training.inner_steps
        return self._cycle.round

    @property
    def ledger_round(self) -> int:
        """The ledger's number of the round in progress, which counts void rounds too."""
        return (self._extensions.position or self._cycle).ledger_round

    @property
    def inner_step(self) -> int:
        """The optimizer steps of the run before the round in progress, counting full rounds."""
        return (self._extensions.position or self._cycle).inner_step

    @property
    def over(self) -> RunOver | None:
        """How the run ended, or None while it is in progress."""
        return self._cycle.over

    @property
    def batch_index(self) -> int:
        """The number of batches that the loop has finished in this round."""
        replayed = self._extensions.position
        return self._work.batches if replayed is None else replayed.batch_index

    @property
    def is_replaying(self) -> bool:
        """Whether the step function runs for an audit. The counters are then the replay's."""
        return self._extensions.position is not None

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
        loop early, by ``break`` or an exception, leaves the run and loads the agreed weights.
        ``join`` has an example.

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
        """
        reject_worker_process()
        self._set_loop_style("batches")
        options = ReadOptions(collate_fn, num_workers, worker_init_fn, pin_memory, batched, sharded)
        with self._leaving_on_error():
            self.see_script()
            read = self._data.reader(train_set, batch_size, options)
            self.observed.note_source(train_set, options)
        guard = PrefetchGuard(self.run.training.accumulate, self._thread, self._notices.once)
        rounds = self._rounds(read, guard, LoopSource(train_set, collate_fn))
        return GuardedBatches(rounds, guard, self._cycle.suspend)

    def begin(self) -> bool:
        """Open a round for a ``step`` loop, unless one is open.

        Waits for the round, loads its agreed weights, readies the optimizers and seeds the random
        generators. ``batch_sampler`` and the first forward pass with gradients do this implicitly;
        call it before the first batch so that its loading and augmentation are seeded too.

        Returns:
            False if the run is over or this member has left it.

        Raises:
            MisuseError: The session uses ``batches``.
        """
        self._set_loop_style("step")
        # The script opens its rounds from now on, so ``RoundOpener`` is no longer needed.
        self._hooks.observer = TrainingObserver()
        self._hooks.reduce()
        self._cycle.randomness.resume()
        if self._work.is_set_aside:
            self._cycle.script.weights.check("between two rounds")
        self._work.unsuspend()
        if not self._cycle.phase.has_left:
            with self._leaving_on_error():
                self.see_script()
                self._extensions.start()
        return self._open_for_step()

    def load_agreed(self) -> None:
        """Between two rounds of a ``step`` loop, keep the agreed weights in the model.

        Call ``begin`` before training continues, or the next step is lost. This matters only with
        overlap, the codecs ``mask`` and ``sparseloco``, or an optimizer that has a train mode.
        It does nothing once a step of the round has been counted.
        """
        self._work.unshift()
        if self._work.is_set_aside:
            self._cycle.script.weights.note()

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
            False once the run is over or this member has left it. The model then holds the agreed
            weights, and every further call restores them.

        Raises:
            MisuseError: The session uses ``batches``.
        """
        cycle = self._cycle
        was_open = cycle.phase.is_open
        if not self.begin():
            self._work.load(self.state)
            self._notices.once(
                "the run is over, so this step was undone and the model holds the agreed weights;"
                " end the loop when swarm.step() returns False"
            )
            return False
        if not was_open:
            self._notices.once(
                "the first step ran before its round was open and was undone; call swarm.begin()"
                " before the first batch"
            )
        is_sampled = self._sampler is not None and self._sampler.served == cycle.ledger_round
        if not (self.private or is_sampled):
            self._notices.once(
                "this run assigns samples to members, but the loop does not train on them, so"
                " members may train on the same batches; pass swarm.batch_sampler(dataset) to the"
                " DataLoader as batch_sampler, or create the run with torchbft init --private"
            )
        if loss is not None:
            self.record(loss)
        if self._cycle.script.end_batch():
            return True
        with self._leaving_on_error():
            cycle.advance(self.run.training.accumulate)
        return self._open_for_step()

    def batch_sampler(self, dataset: MapStyle) -> RoundBatchSampler:
        """Return a ``batch_sampler`` for a DataLoader in a ``step`` loop. One pass is one round.

        It yields the indices that ``batches`` would read, so both loops reach the same model.

        Args:
            dataset: The map-style dataset that the DataLoader reads.

        Raises:
            ConfigError: The dataset is empty or is not the run's.
            MisuseError: The dataset is not map-style, or the session uses ``batches``.
        """
        self._set_loop_style("step")
        with self._leaving_on_error():
            feed = self._data.feed(dataset)
        self.observed.note_dataset(DataChoice(dataset))
        self._sampler = RoundBatchSampler(
            self._cycle,
            feed.batch_size,
            begin=self.begin,
            indices=lambda: feed.index_batches(self._data.positions(feed.samples)),
            trained=lambda: self.batch_index,
        )
        return self._sampler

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
        self._cycle.evaluations.on_round.append(function)
        if public:
            self._cycle.evaluations.public.append(function)
        return function

    def on_finish(self, function: Callable[[int], Measured]) -> Callable[[int], Measured]:
        """Register a callback that runs once, with the final model of a finished run.

        Args:
            function: As for ``on_round``. It is not called if the run halts, or if this member
                leaves before the run has ended.

        Returns:
            ``function``, so that this method can be used as a decorator.
        """
        self._cycle.evaluations.on_finish.append(function)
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
        return self._cycle.evaluations.site_metrics(self.peer, round, timeout)

    def keep_best(self, metric: str, mode: Mode = "auto") -> None:
        """Keep the checkpoint with the best value of a metric, for ``torchbft export --best``.

        By default a member keeps the one with the lowest loss. If the run shares metrics, their
        summary decides.

        Args:
            metric: A name that ``on_round`` or a framework's evaluation reports.
            mode: ``"min"`` or ``"max"``. By default losses and errors are minimized.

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
        dataset: MapStyle | None = None,
        *,
        collate_fn: Callable[[list[Any]], Batch] | None = None,
        batch_size: int | None = None,
        public: bool = False,
    ) -> None:
        """Judge the members' updates, for screening, credit or stake. Call it before the loop.

        Between rounds, the model is evaluated on a few random batches with other weights, and then
        put back. A self-test after the first batch warns if that cannot work. In other runs this
        does nothing. In a job of several ranks, call it on all. See ``docs/guides/judging.md``.

        Args:
            loss_fn: Takes the model and a batch, and returns the mean loss.
            dataset: A map-style dataset, such as data that this member holds out. By default, what
                ``batches`` or ``batch_sampler`` gets.
            collate_fn: As for a DataLoader. By default, that of ``batches``.
            batch_size: The samples in each of this process's batches. By default, training's.
            public: ``dataset`` needs no protection. Scores have no noise, so a member that trains
                with differential privacy judges only if this is set.

        Raises:
            MisuseError: ``loss_fn`` is not callable, the dataset is not map-style, ``batch_size``
                is invalid, or ``public`` comes without a dataset.
            ConfigError: The dataset is empty.
        """
        with self._leaving_on_error():
            how = LossMeasure(loss_fn, dataset, collate_fn, batch_size)
            if public and dataset is None:
                raise MisuseError(
                    "public=True needs a dataset, or it would expose the training data",
                    where="swarm.score_with",
                    hint="pass data that needs no protection",
                    code="public-without-dataset",
                )
            if public or not self._cycle.script.is_private:
                self._extensions.use_loss(self.model, how, self.state.initial_values)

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
        with self._leaving_on_error():
            step = LoopStep.of(train_step, self._step_arguments, dataset, collate_fn)
            self._extensions.use_step(step)

    def record(self, loss: Tensor | float) -> None:
        """Record one batch's training loss. The mean over the round is reported.

        Args:
            loss: A number or a scalar tensor. A tensor is copied on its device.
        """
        if not isinstance(loss, Tensor | float) and hasattr(loss, "item"):
            loss = loss.item()
        if isinstance(loss, Tensor):
            loss = loss.detach().clone()  # a CUDA graph reuses the memory of its outputs
        if not (self.is_replaying or is_judging()):
            self._cycle.losses.append(loss)

    def stop(self) -> None:
        """Vote to end the run early; it ends once n - f contributors vote. Does not block.

        Keep looping: every member's loop then ends with the final model. With screening, that model
        gets a trial first. A member that leaves after voting waits up to a minute for the other
        votes and judges in that trial, but trains no round of repair. In a job, call it on all
        ranks.

        Raises:
            MisuseError: This member has left, or the run's format has no stop votes.
        """
        self._cycle.vote_stop()

    def leave(self) -> None:
        """Load the agreed weights and leave the run, which continues without this member.

        Progress in an unfinished round is discarded. Further calls do nothing.
        """
        if get_worker_info() is not None:  # a forked worker must not close its parent's link
            return
        atexit.unregister(self.leave)
        self._extensions.close()
        if self._has_looped:  # its guard may have to reject a later optimizer step
            self._hooks.remove_from_model()
        else:
            self._hooks.remove()
        with closing(self.ranks):
            self._cycle.leave()

    def see_script(self, objects: Mapping[str, Any] | None = None) -> None:
        """For integrations: name the objects to keep or to watch, before the first round opens."""
        if not self._has_seen_script:
            self._has_seen_script = True
            self._cycle.script.see(script_objects() if objects is None else objects)

    def keep_position(self, passes: Passes, source: object) -> None:
        """For integrations: save the position in a loader with each round, if it has one."""
        self._data.keep_position(passes, source)

    def __enter__(self) -> Swarm:
        return self

    def __exit__(self, *exception: object) -> None:
        self.leave()

    @contextmanager
    def _leaving_on_error(self) -> Iterator[None]:
        with ExitStack() as failed:
            failed.callback(self.leave)
            yield
            failed.pop_all()

    def _set_loop_style(self, loop: Literal["batches", "step"]) -> None:
        if self._loop_style not in (None, loop):
            raise MisuseError(
                "swarm.batches() cannot be mixed with swarm.step(), begin() or batch_sampler()",
                where=f"swarm.{loop}",
                hint="batches() exchanges by itself: remove swarm.step(), or keep it and loop over"
                " your own DataLoader",
                code="mixed-loop-styles",
            )
        self._loop_style = loop

    def _open(self) -> bool:
        """Make sure that a round is open; leaves and returns False once the run is over."""
        if self._cycle.phase.is_open:
            return True
        with self._leaving_on_error():
            is_open = self._cycle.open() is not None
        # Without a loop yet, this was only a forward pass, and ``batches`` may still follow.
        if not is_open and self._loop_style is not None:
            self.leave()
        return is_open

    def _open_for_step(self) -> bool:
        is_open = self._open()
        if is_open:
            self._cycle.script.before_batch(self.state.inner_step)
            self._extensions.before_step()
        return is_open

    def _rounds(
        self, read: RoundReader, guard: PrefetchGuard, source: LoopSource
    ) -> Generator[Batch, None, None]:
        """Yield all remaining batches. Only the loop's body is observed by ``guard``."""
        self._check_only_loop()
        cycle = self._cycle
        hooks = self._hooks
        # At exit, ``leave`` has run, and module globals may be gone before the loop is closed.
        is_exiting = sys.is_finalizing
        try:
            hooks.observer = TrainingObserver()  # callbacks and data loading are not training
            # A forward pass or a warm-up step before the loop has opened the first round.
            cycle.rewind(optimizers=self._opener.stepped)
            if not cycle.phase.has_left:
                self._extensions.start(source)
            while self._open():
                for batch in read():
                    self.observed.note_batch(batch, cycle.ledger_round)
                    hooks.observer = guard
                    cycle.script.before_batch(cycle.state.inner_step)
                    self._extensions.before_batch(self.batch_index, batch)
                    yield hooked_batch(batch, self._hook)
                    self._count_batch(guard)
                    if not cycle.phase.is_open:
                        break
                else:
                    cycle.exchange()  # the data ended before the round did
        except GeneratorExit:
            if is_exiting():
                raise
            hooks.observer = TrainingObserver()
            # A loop that counts its own steps breaks after the last, which must still be sent.
            if guard.stepped and cycle.is_at_last_batch():
                self._work.unsuspend()
                cycle.advance(1)
                cycle.open()
            raise
        finally:
            if not is_exiting():
                hooks.observer = guard
                if not guard.close():
                    hooks.remove()
                self.leave()

    def _count_batch(self, guard: PrefetchGuard) -> None:
        """Count the batch that the loop's body has trained on. The round's last one ends it."""
        self._work.unsuspend()
        self._hooks.observer = TrainingObserver()
        if self._cycle.phase.has_left:  # the body called leave()
            return
        if self._cycle.script.end_batch():
            return
        script = self._cycle.script
        accumulate = self.run.training.accumulate
        count = accumulate if script.is_private else 1
        if self.batch_index + count >= self._cycle.round_batches:
            guard.check_round()  # before the update leaves
            script.steps.end_round(self._cycle.round_batches, accumulate)
        if not guard.needs_model_hooks:
            self._hooks.reduce()
        self._cycle.advance(count)

    def _check_only_loop(self) -> None:
        """Reject a second loop, which would wait forever for the first one's batches."""
        if self.over is not None and self._has_looped:
            _log.warning(
                "the run is over: one loop over batches() runs through all rounds. Move per-epoch"
                " work, such as evaluation and scheduler steps, into swarm.on_round"
            )
        elif self.over is None and (self._has_looped or self._cycle.phase.has_left):
            self.leave()
            raise MisuseError(
                "an earlier loop over batches() ended early, so this member has left the run",
                where="swarm.batches",
                hint="one loop runs through all rounds; to continue, call torchbft.join again",
                code="left-run",
            )
        self._has_looped = True


def join(
    run: str | Path | RunSpec,
    model: nn.Module,
    optimizer: Optimizer | Sequence[Optimizer],
    scheduler: LRScheduler | Sequence[LRScheduler] | None = None,
    *,
    private: bool = False,
    process_group: torch.distributed.ProcessGroup | None = None,
    link: NodeLink | None = None,
    folder: str | Path | None = None,
    name: str | None = None,
    progress: bool | None = None,
    metrics: Metrics | None = None,
    data_parallel: tuple[int, int] | None = None,
    keep: Mapping[str, Stateful] | None = None,
    tokenizer: object = None,
) -> Swarm:
    """Join a run: start this member's node and load the agreed weights into ``model``.

    The node is a separate process that holds the keys and talks to the other members. It resumes
    from the member's directory, so after a crash, run the same script again. If joining fails, no
    node is left running.

    Args:
        run: Path of the run file. With ``link``, also a ``RunSpec``.
        model: The model, or its ``DistributedDataParallel`` wrapper. It may be sharded with FSDP2
            or tensor parallelism. Its architecture must be the same at every member. If the run
            pins its initial weights, it may be on the meta device.
        optimizer: The inner optimizer, or several.
        scheduler: A learning-rate scheduler, or several. They are advanced to the agreed step.
        private: Train on this member's own data. Must match the run file's data mode.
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
        keep: Objects with ``state_dict`` and ``load_state_dict`` by name, such as a moving average
            of the weights. They are saved with each round, and restored after a restart.
        tokenizer: A Hugging Face tokenizer or processor. It is compared with the other members',
            as the configuration of a transformers or peft model is.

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
    if not isinstance(model, nn.Module):
        raise MisuseError(
            f"model must be an nn.Module, got a {type(model).__name__}",
            where="join",
            hint="put several modules into one nn.ModuleDict",
            code="not-a-module",
        )
    if process_group is None:
        model = with_loss_parameters(model, _as_tuple(optimizer), script_objects())
    ranks = Ranks(process_group)
    directory: Path | None = None

    def open_link(layout: StateLayout) -> NodeLink:
        """Start the node. ``Swarm`` calls this on rank 0, once the model has passed its checks."""
        if link is not None:
            return link
        assert directory is not None
        connect.check_member(spec, directory)
        save_configuration(unwrap(without_privacy_wrapper(model)), tokenizer, directory)
        node = connect.connect(run, directory)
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
        swarm = Swarm(
            spec,
            open_link,
            model,
            _as_tuple(optimizer),
            _as_tuple(scheduler),
            private=private,
            peer=ranks.broadcast(directory.name if directory is not None else name or ""),
            share=data_parallel or data_share(model, ranks),
            folder=directory,
            progress=progress,
            metrics=metrics,
            ranks=ranks,
            keep=keep,
        )
        on_failure.pop_all()
    if directory is not None:
        save_model_config(swarm.model, directory)
    return swarm


def _open_notices(run: RunSpec, peer: str, folder: Path | None, *, is_first: bool) -> Notices:
    notices = Notices(run, peer, folder, WAIT_SECONDS, quiet=not is_first)
    for weakness in known_weaknesses(run) if is_first else ():
        notices.once(f"warning: {weakness}")
    return notices


def _load_extensions(
    run: RunSpec,
    given: Sequence[TrainerExtension] | None,
    peer: str,
    folder: Path | None,
    *,
    is_task: bool,
) -> TrainerExtensions:
    extensions = given or [create(run) for create in parts("trainer", run)]
    if not is_task:
        extensions = [extension.for_loop(peer, folder) for extension in extensions]
    return TrainerExtensions(run, extensions)


def _as_tuple(value: Any) -> tuple[Any, ...]:
    if value is None:
        return ()
    return tuple(value) if isinstance(value, list | tuple) else (value,)


HABITS = SCHEDULER_CADENCE_FILE  # released name
