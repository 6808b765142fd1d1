"""``join``: a plain training loop becomes a member of a run. See ``docs/training.md``.

A loop takes its batches from the swarm, and the exchange runs inside the iterator:

    swarm = torchbft.join("run.toml", model, optimizer, scheduler=scheduler)
    for x, y in swarm.batches(train_set):
        ...                                    # the loop's body stays as it is

Or it keeps its own DataLoader, and calls ``swarm.step()`` after each optimizer step.

A round is H × ``accumulate`` batches. The exchange never runs in an optimizer hook, so mixed
precision (a skipped step counts), accumulation, several optimizers and ``torch.compile`` work
unchanged. Such a loop is arbitrary code, so an audit cannot replay it; a ``Task`` can be.
"""

from __future__ import annotations

import atexit
import logging
import threading
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import TracebackType
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import get_worker_info

from torchbft.primitives.errors import ConfigError, MisuseError
from torchbft.primitives.runspec import RunSpec, load_run
from torchbft.pytorch.activity import ActivityHooks, TrainingObserver
from torchbft.pytorch.data import Batch, MapStyle, part_of
from torchbft.pytorch.data import check_dataset as check_dataset
from torchbft.pytorch.links import connect as connection
from torchbft.pytorch.links import ddp as group
from torchbft.pytorch.links.base import NodeLink, RunOver, TrainerHook
from torchbft.pytorch.local_round import LocalRound, initial_state
from torchbft.pytorch.member_data import MemberData, RoundReader
from torchbft.pytorch.model_checks import check_model
from torchbft.pytorch.model_config import save_model_config
from torchbft.pytorch.notices import Notices
from torchbft.pytorch.prefetch import GuardedBatches, PrefetchGuard, reject_worker_process
from torchbft.pytorch.progress import Metrics, MetricsSink, ProgressBar
from torchbft.pytorch.rounds import Measured, Reporters, RoundCycle
from torchbft.pytorch.sampling import RoundBatchSampler
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.state import AgreedState

WAIT_SECONDS = 10.0
"""A plain loop that waits longer for the other members logs a warning, or it would seem to hang."""

SCHEDULER_CADENCE_FILE = "schedulers.json"
"""In the peer's folder: how often each scheduler is stepped in a round."""

_log = logging.getLogger("torchbft")


class Swarm:
    """A member's session in a run. Made by ``join``; as a context manager it leaves on exit.

    Args:
        run: The run.
        link: The node, or a function that connects to it once the model has been validated.
        model: The model, or its DDP wrapper.
        optimizers: The inner optimizers.
        schedulers: Their learning-rate schedulers.
        private: Whether the member trains on its own data.
        peer: The member's name.
        hook: A demonstration's attack.
        share: (rank, world size) of this process within the member.
        folder: The member's directory, if this loop is the only display of how the run goes.
        progress: See ``join``.
        metrics: See ``join``.
        replayable: The loop runs a ``Task``: commit to a trace and leave seeding to the task.
    """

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
    ) -> None:
        self.run, self.peer, self.private = run, peer, private
        self.model = model.module if isinstance(model, DistributedDataParallel) else model
        self._hook, self._share = hook, share
        self._loop: Literal["", "batches", "step"] = ""
        self._looping, self._thread = False, threading.get_ident()
        self._sampler: RoundBatchSampler | None = None
        first = share[0] == 0
        self._notices = Notices(run, peer, folder, WAIT_SECONDS, quiet=not first)
        with ExitStack() as failed:
            if not callable(link):
                failed.callback(link.leave)
            _check_mode(run, private)
            part_of((), run.training.batch_size, *share)  # raises unless ranks share evenly
            check_model(self.model, optimizers, schedulers)
            initial = initial_state(self.model, run, folder if folder and folder.is_dir() else None)
            # Before RoundWork: the round must open before its optimizer hooks read gradients.
            self._opener = _FirstStep(self._open, self.model, self._notices.once)
            self._hooks = ActivityHooks(model, optimizers, self._opener)
            failed.callback(self._hooks.remove)
            self._work = LocalRound(
                self.model,
                optimizers,
                schedulers,
                run,
                start=initial,
                hook=hook,
                traced=replayable,
                # Ranks must take equal scheduler steps, so none may know more than the others.
                habits=folder / SCHEDULER_CADENCE_FILE
                if folder is not None and share == (0, 1)
                else None,
            )
            sink = MetricsSink(metrics if first else None)
            failed.callback(sink.close)
            if callable(link):
                link = link(initial.layout)
                failed.callback(link.leave)
            self._link = link
            with self._notices.waiting():
                state = link.start(initial)
            del initial
            bar = ProgressBar(run.training.rounds, progress if first else False)
            reporters = Reporters(self._notices, bar, sink)
            self._cycle = self._opener.cycle = RoundCycle(
                run, link, self._work, state, reporters, rank=share[0], seeded=not replayable
            )
            failed.pop_all()
        self._data = MemberData(run, self._cycle, self._notices, peer=peer, share=share)
        atexit.register(self.leave)

    @property
    def state(self) -> AgreedState:
        """The latest agreed state."""
        return self._cycle.state

    @property
    def round(self) -> int:
        """The round in progress, from 0. A version 2 run repeats a void round under its number."""
        return self._cycle.round

    @property
    def ledger_round(self) -> int:
        """The ledger's number of the round in progress, which counts void rounds too."""
        return self._cycle.ledger_round

    @property
    def over(self) -> RunOver | None:
        """How the run ended, or None while it goes on."""
        return self._cycle.over

    @property
    def batch_index(self) -> int:
        """Batches of this round that the loop has finished."""
        return self._work.batches

    def batches(
        self,
        train_set: MapStyle | Iterable[Any],
        batch_size: int | None = None,
        *,
        collate_fn: Callable[[list[Any]], Batch] | None = None,
        num_workers: int = 0,
    ) -> Iterator[Batch]:
        """Yield the batches of all remaining rounds, and exchange updates between rounds.

        One loop runs through the whole run, so what belongs to an epoch goes into ``on_round``.
        Leaving the loop (``break`` or an exception) leaves the run and loads the agreed weights.

        Args:
            train_set: A map-style dataset. With private data also a DataLoader, whose batches are
                used as they are, or any re-iterable of samples, such as an ``IterableDataset``.
            batch_size: If given, it must be the run file's.
            collate_fn: As for a DataLoader.
            num_workers: As for a DataLoader.

        Raises:
            ConfigError: The dataset is empty or is not the run's.
            MisuseError: The data has no indices although the run assigns them, the session uses
                ``step``, an earlier loop left the run, or a wrapper reads batches ahead.

        Example:
            >>> for x, y in swarm.batches(train_set, num_workers=2):
            ...     swarm.record(train_step(x, y))
        """
        reject_worker_process()
        self._choose("batches")
        with self._leaving_on_error():
            read = self._data.reader(train_set, batch_size, collate_fn, num_workers)
        guard = PrefetchGuard(self.run.training.accumulate, self._thread, self._notices.once)
        return GuardedBatches(self._rounds(read, guard), guard, self._cycle.suspend)

    def begin(self) -> bool:
        """Open a round for a ``step`` loop, unless one is open.

        Waits for the round, loads its agreed weights, resets the optimizers and seeds the random
        generators. ``batch_sampler`` and the first forward pass with gradients do this implicitly;
        call it before the first batch so that its loading and augmentation are seeded too.

        Returns:
            False if the run is over or this member has left it.

        Raises:
            MisuseError: The session uses ``batches``.
        """
        self._choose("step")
        self._hooks.observer = TrainingObserver()
        self._hooks.reduce()
        self._cycle.randomness.resume()
        return self._open()

    def step(self, loss: Tensor | float | None = None) -> bool:
        """Count one optimizer step. Call it after ``optimizer.step()`` and ``scheduler.step()``.

        Every ``training.inner_steps``-th call exchanges updates with the other members, loads the
        agreed model, runs the ``on_round`` callbacks and opens the next round. Call it also for a
        step that a ``GradScaler`` skipped.

        Args:
            loss: The step's training loss, as for ``record``.

        Returns:
            False once the run is over or this member has left it. The model then holds the agreed
            weights, and every further call restores them.

        Raises:
            MisuseError: The session uses ``batches``.

        Example:
            >>> while not swarm.over:
            ...     for x, y in loader:
            ...         loss = train_step(x, y)
            ...         if not swarm.step(loss):
            ...             break
        """
        cycle = self._cycle
        unopened = cycle.start is None
        if not self.begin():
            self._work.load(self.state)
            self._notices.once(
                "the run is over, so this step was undone and the model holds the agreed weights;"
                " end the loop when swarm.step() returns False"
            )
            return False
        if unopened:
            self._notices.once(
                "the first step ran before its round was open and was undone; call swarm.begin()"
                " before the first batch"
            )
        if not self.private and (not self._sampler or self._sampler.served != cycle.ledger_round):
            self._notices.once(
                "this run assigns samples to members, but the loop does not train on them, so"
                " members may train on the same batches; pass swarm.batch_sampler(dataset) to the"
                " DataLoader as batch_sampler, or create the run with torchbft init --private"
            )
        if loss is not None:
            self.record(loss)
        with self._leaving_on_error():
            cycle.advance(self.run.training.accumulate)
        return self._open()

    def batch_sampler(self, dataset: MapStyle) -> RoundBatchSampler:
        """Return a ``batch_sampler`` for a DataLoader in a ``step`` loop. One pass is one round.

        It yields the indices that ``batches`` would read, so both loops reach the same model.

        Args:
            dataset: The map-style dataset that the DataLoader reads.

        Raises:
            ConfigError: The dataset is empty or is not the run's.
            MisuseError: The dataset is not map-style, or the session uses ``batches``.

        Example:
            >>> loader = DataLoader(data, batch_sampler=swarm.batch_sampler(data), num_workers=2)
        """
        self._choose("step")
        with self._leaving_on_error():
            feed = self._data.feed(dataset)
        self._sampler = RoundBatchSampler(
            self._cycle,
            feed.batch_size,
            begin=self.begin,
            indices=lambda: feed.index_batches(self._data.positions(feed.samples)),
            trained=lambda: self.batch_index,
        )
        return self._sampler

    def on_round(self, function: Callable[[int], Measured]) -> Callable[[int], Measured]:
        """Call ``function(round)`` after each round that counted, with the agreed model loaded.

        Evaluate and save there; a loss, or (loss, accuracy), that it returns goes to the report
        and the metrics. It draws the same random numbers at every member. Usable as a decorator.
        """
        self._cycle.callbacks.append(function)
        return function

    def on_finish(self, function: Callable[[int], Measured]) -> Callable[[int], Measured]:
        """Like ``on_round``, but called once, with the final model of a finished run."""
        self._cycle.final_callbacks.append(function)
        return function

    def record(self, loss: Tensor | float) -> None:
        """Note one batch's training loss; the mean over the round goes to the report."""
        self._cycle.losses.append(loss.detach() if isinstance(loss, Tensor) else loss)

    def stop(self) -> None:
        """Vote to end the run early; it ends once n - f members have voted. Does not block.

        Keep looping: every member's loop then ends with the final model. A member that leaves
        after voting first waits up to a minute for the other votes. Under DDP, call it on all
        ranks.

        Raises:
            MisuseError: The run file has version 1, or this member has left.
        """
        self._cycle.vote_stop()

    def leave(self) -> None:
        """Load the agreed weights and take no further part. May be called more than once."""
        if get_worker_info() is None:  # a forked worker must not close its parent's link
            atexit.unregister(self.leave)
            if self._looping:  # its guard may have to reject a later optimizer step
                self._hooks.remove_from_model()
            else:
                self._hooks.remove()
            self._cycle.leave()

    def __enter__(self) -> Swarm:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.leave()

    @contextmanager
    def _leaving_on_error(self) -> Iterator[None]:
        with ExitStack() as failed:
            failed.callback(self.leave)
            yield
            failed.pop_all()

    def _choose(self, loop: Literal["batches", "step"]) -> None:
        if self._loop not in ("", loop):
            raise MisuseError(
                "swarm.batches() cannot be mixed with swarm.step(), begin() or batch_sampler()",
                where=f"swarm.{loop}",
                hint="batches() exchanges by itself: remove swarm.step(), or keep it and loop over"
                " your own DataLoader",
            )
        self._loop = loop

    def _open(self) -> bool:
        """Make sure that a round is open; leaves and returns False once the run is over."""
        if self._cycle.start is not None:
            return True
        with self._leaving_on_error():
            if self._cycle.open() is not None:
                return True
        if self._loop:
            self.leave()
        return False

    def _rounds(self, read: RoundReader, guard: PrefetchGuard) -> Generator[Batch, None, None]:
        self._check_only_loop()
        cycle, hooks = self._cycle, self._hooks
        try:
            hooks.observer = TrainingObserver()  # callbacks and data loading are not training
            cycle.rewind(optimizers=self._opener.stepped)
            while self._open():
                for batch in read():
                    hooks.observer = guard
                    yield self._seen(batch)
                    self._work.unsuspend()
                    hooks.observer = TrainingObserver()
                    if cycle.left:  # the loop's body called leave()
                        break
                    if self.batch_index + 1 == cycle.round_batches:
                        guard.check_round()
                    if not guard.needs_model_hooks:
                        hooks.reduce()
                    cycle.advance(1)
                    if cycle.start is None:
                        break
                else:
                    cycle.exchange()
        except GeneratorExit:
            hooks.observer = TrainingObserver()
            if guard.stepped and cycle.is_at_last_batch():  # the loop counted the steps itself
                self._work.unsuspend()
                cycle.advance(1)
                cycle.open()
            raise
        finally:
            hooks.observer = guard
            if not guard.close():
                hooks.remove()
            self.leave()

    def _check_only_loop(self) -> None:
        """Two loops would wait for each other's batches."""
        if self.over is not None and self._looping:
            _log.warning(
                "the run is over: one loop over batches() runs through all rounds; evaluate, and"
                " step schedulers by the epoch, in swarm.on_round"
            )
        elif self.over is None and (self._looping or self._cycle.left):
            self.leave()
            raise MisuseError(
                "an earlier loop over batches() was not finished, which left the run",
                where="swarm.batches",
                hint="one loop runs through all rounds; to go on call torchbft.join again",
            )
        self._looping = True

    def _seen(self, batch: Batch) -> Batch:
        if self._hook is not None and isinstance(batch, tuple | list) and len(batch) == 2:
            return self._hook.batch(*batch)
        return batch


class _FirstStep(TrainingObserver):
    """Opens the first round when a loop starts to train without ``Swarm.begin``.

    A forward pass alone may be a shape check before ``random_split``, so the round's generators
    stay in place only once a backward pass follows.
    """

    cycle: RoundCycle

    def __init__(
        self, open_round: Callable[[], bool], model: nn.Module, warn: Callable[[str], None]
    ) -> None:
        self._open, self._model, self._warn = open_round, model, warn
        self._steps = 0
        self._training = self.stepped = False

    def before_forward(self, inputs: object) -> None:
        self._open()
        self.cycle.randomness.resume()

    def after_forward(self) -> None:
        if not self._training:
            self.cycle.randomness.pause()

    def on_backward(self) -> None:
        self._training = True
        self.cycle.randomness.resume()

    def before_step(self, has_closure: bool) -> None:
        self._training = self.stepped = True
        known = self.cycle.state.inner_step
        self._open()
        self.cycle.randomness.resume()
        if self.cycle.state.inner_step != known:
            self._model.zero_grad()  # they belong to the weights that were just replaced
        self._steps += 1
        if self._steps == self.cycle.round_batches + 2:  # a loop may have several optimizers
            self._warn(
                "the optimizer keeps stepping, but nothing is exchanged and these steps will be"
                " discarded; call swarm.step() after each optimizer step, or loop over"
                " swarm.batches()"
            )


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
) -> Swarm:
    """Join a run, start this member's node and load the agreed weights into ``model``.

    The node resumes from what it finds in the member's directory. If joining fails, no node is
    left running.

    Args:
        run: Path of the run file. With ``link``, also a RunSpec.
        model: The model, or its ``DistributedDataParallel`` wrapper.
        optimizer: The inner optimizer, or several.
        scheduler: Learning-rate schedulers; they are set from the agreed step.
        private: Train on this member's own data. Must match the run file's data mode.
        process_group: Makes a DDP job one member. Every rank calls ``join``.
        link: A node that is already running.
        folder: The member's directory; by default the one in ``peers`` beside the run file.
        name: The member's name, if ``peers`` holds several.
        progress: Show a progress bar on stderr. By default only on a terminal.
        metrics: Receives each round's metrics: a TensorBoard ``SummaryWriter``, a log directory,
            or a callable that takes a dict.

    Raises:
        ConfigError: The run file, keys, port, model or optimizer do not fit.
        StorageError: Another node uses the member's directory.

    Example:
        >>> swarm = torchbft.join("run.toml", model, optimizer)
        >>> for x, y in swarm.batches(train_set):
        ...     train_step(x, y)
    """
    if not isinstance(model, nn.Module):
        raise MisuseError(
            f"the model is a {type(model).__name__}, not an nn.Module",
            where="join",
            hint="put several modules into one nn.ModuleDict",
        )
    spec = run if isinstance(run, RunSpec) else load_run(Path(run))
    spawns = link is None and group.is_first(process_group)
    own = connection.member_directory(run, folder, name) if spawns else None

    def connect(layout: StateLayout) -> NodeLink:
        node = link
        if own is not None:
            connection.check_member(spec, own)
            node = connection.connect(run, own)
            failed.callback(connection.stop_node, node)
        if process_group is not None:
            return group.DdpLink(node, process_group, layout)
        assert node is not None
        return node

    with ExitStack() as failed:
        if link is not None:
            failed.callback(link.leave)
        swarm = Swarm(
            spec,
            connect,
            model,
            _several(optimizer),
            _several(scheduler),
            private=private,
            peer=own.name if own is not None else name or "",
            share=(0, 1) if process_group is None else (process_group.rank(), process_group.size()),
            folder=own,
            progress=progress,
            metrics=metrics,
        )
        failed.pop_all()
    if own is not None:
        save_model_config(swarm.model, own)
    return swarm


def _several(one: Any) -> tuple[Any, ...]:
    if one is None:
        return ()
    return tuple(one) if isinstance(one, list | tuple) else (one,)


def _check_mode(run: RunSpec, private: bool) -> None:
    if private != (run.data.mode == "private"):
        raise ConfigError(
            f"the run's data mode is {run.data.mode!r}, but private={private}",
            where="join",
            hint="private=True is for runs in which each peer trains on its own shard",
        )
