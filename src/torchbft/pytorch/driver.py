"""The parts behind a ``Swarm``, and how each kind of training loop drives the ``RoundCycle``."""

from __future__ import annotations

import atexit
import logging
import sys
import threading
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Literal

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import get_worker_info

from torchbft.primitives.errors import MisuseError
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.classes.hook import check_priors
from torchbft.pytorch.data import Batch, MapStyle, is_map_style
from torchbft.pytorch.extensions.base import (
    TRAINER_PARTS,
    JoinedMember,
    LoopSource,
    TrainerExtension,
    TrainerExtensions,
)
from torchbft.pytorch.extensions.observed_loop import DataChoice, ObservedLoop
from torchbft.pytorch.joining import notebooks
from torchbft.pytorch.joining.meanings import save_found_lists
from torchbft.pytorch.joining.offer import check_agreed, check_run, offer_model
from torchbft.pytorch.judging import is_judging
from torchbft.pytorch.links import connect
from torchbft.pytorch.links.base import NodeLink, TrainerHook
from torchbft.pytorch.links.client import NodeClient
from torchbft.pytorch.links.ranks import RankClient
from torchbft.pytorch.loading.member_data import MemberData, RoundReader
from torchbft.pytorch.loading.prefetch import GuardedBatches, PrefetchGuard
from torchbft.pytorch.loading.rehearsal import Rehearsal, own_data
from torchbft.pytorch.loading.sampling import RoundBatchSampler
from torchbft.pytorch.loading.streams import Passes
from torchbft.pytorch.loading.workers import ReadOptions
from torchbft.pytorch.reporting.notices import Notices
from torchbft.pytorch.reporting.progress import Metrics, MetricsSink, ProgressBar
from torchbft.pytorch.round.activity import ActivityHooks, TrainingObserver
from torchbft.pytorch.round.attacker import hooked_batch, intercept_updates
from torchbft.pytorch.round.cycle import RoundCycle
from torchbft.pytorch.round.local_round import LocalRound
from torchbft.pytorch.round.opener import RoundOpener, uncounted_steps_error
from torchbft.pytorch.round.optimizers.peak_rates import PeakRates
from torchbft.pytorch.round.reports import Reporters
from torchbft.pytorch.round.script.kept import Stateful
from torchbft.pytorch.round.script.privacy import without_privacy_wrapper
from torchbft.pytorch.round.script.state import ScriptState
from torchbft.pytorch.round.script.visible import script_objects
from torchbft.pytorch.round.step_hooks import StepHooks
from torchbft.pytorch.sharding.job_checks import unwrap
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.pytorch.unfinished import fail_at_exit, too_few_epochs_error, unfinished_error
from torchbft.runfile.weaknesses import known_weaknesses
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.state import AgreedState

WAIT_SECONDS = 10.0
"""A longer wait for the other members is logged, so that the loop does not seem to hang."""

SCHEDULER_CADENCE_FILE = "schedulers.json"
"""File in the member's directory that records how often each scheduler steps per round."""

_log = logging.getLogger("torchbft.pytorch.session")


@dataclass(frozen=True, kw_only=True)
class LoopOptions:
    """The keyword arguments of ``Swarm``, which documents them."""

    private: bool = False
    peer: str = ""
    hook: TrainerHook | None = None
    share: tuple[int, int] = (0, 1)
    folder: Path | None = None
    progress: bool | None = False
    metrics: Metrics | None = None
    replayable: bool = False
    residual_folder: Path | None = None
    local_round: Callable[..., LocalRound] = LocalRound
    member_data: Callable[..., MemberData] = MemberData
    extensions: Sequence[TrainerExtension] | None = None
    ranks: Ranks | None = None
    keep: Mapping[str, Stateful] | None = None


class LoopDriver:
    """One stay of a member in a run, from joining to leaving. ``Swarm`` documents the arguments.

    Attributes:
        cycle: The rounds.
        work: Turns a round's steps into an update.
        optimizers: The script's.
        rates: Their highest learning rates so far.
        held_in_eval: The modules that the script keeps in evaluation mode while it trains.
        extensions: The features' parts.
        data: Reads a round's batches.
        notices: Logs what the user should know.
        was_interrupted: An exception has made the member leave before the run's end.
        checks_step_count: ``step`` is not the script's own call, so it warns if no optimizer steps.
        is_between_epochs: A pass of ``Swarm.epoch`` has used up its loader, and no step followed.
    """

    was_interrupted = False
    checks_step_count = False
    is_between_epochs = False
    _deferred: Exception | None = None
    """An error from a loop's finalizer, which the script has not seen yet."""
    _loop_style: Literal["batches", "step"] | None = None
    _has_looped = False
    _is_guarded = False
    """The guard of a loop over ``batches`` may still have to reject an optimizer step."""
    _sampler: RoundBatchSampler | None = None

    def __init__(
        self,
        run: RunSpec,
        link: NodeLink | Callable[[StateLayout], NodeLink],
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        schedulers: Sequence[LRScheduler],
        options: LoopOptions,
    ) -> None:
        ranks = options.ranks or Ranks()
        peer = options.peer
        folder = options.folder
        share = options.share
        keep = options.keep or {}
        self.ranks = ranks
        self.step_arguments = (model, optimizers[0] if len(optimizers) == 1 else optimizers)
        if run.format.strips_privacy_wrappers:
            model = without_privacy_wrapper(model)
        self.run = run
        self.model = unwrap(model)
        self.peer = peer
        self.private = options.private
        self.folder = options.residual_folder or folder
        self._hook = options.hook
        self.optimizers = optimizers
        self._thread = threading.get_ident()
        self._has_seen_script = options.replayable
        is_first = ranks.is_first if ranks.size > 1 else share[0] == 0
        self.notices = _open_notices(run, peer, folder, is_first=is_first)

        with ExitStack() as on_failure:
            if not callable(link):
                on_failure.callback(link.leave)
            # Everything that can be checked locally is, before a node starts.
            check_run(run, share, private=options.private, is_task=options.replayable)
            self.extensions = _load_extensions(
                run, options.extensions, peer, folder, is_task=options.replayable
            )
            warn = self.notices.once
            hooks = self._step_hooks = StepHooks()
            on_failure.callback(hooks.close)
            initial = offer_model(model, optimizers, schedulers, run, ranks, folder, warn, hooks)
            self.rates = PeakRates(optimizers, self.folder)
            self.held_in_eval: list[nn.Module] = []
            with ranks.together():
                script = ScriptState(
                    run, self.model, optimizers, schedulers, keep, ranks, warn, hooks
                )
            on_failure.callback(script.close)

            self._opener = RoundOpener(self._open, self.model, len(optimizers))
            self._hooks = ActivityHooks(model, optimizers, self._opener)
            on_failure.callback(self._hooks.remove)

            is_alone = share == (0, 1) and ranks.size == 1
            self.work = self._create_work(schedulers, initial, options, is_alone=is_alone)
            on_failure.callback(self.work.hooks.close)
            self.work.averages = script.averages
            script.averages.ignore_while(lambda: self.extensions.position is not None)
            intercept_updates(self.work, options.hook, run)

            with ranks.together():
                sink = MetricsSink(options.metrics if is_first else None)
                on_failure.callback(sink.close)
                node = self._connect(link, initial.layout, on_failure)
            with self.notices.waiting():
                state = node.start(initial)
            del initial  # it may be a copy of the whole model
            check_agreed(self.model, state, run, ranks)
            self.work.feedback.restore()  # only now, since the node has locked the directory

            bar = ProgressBar(run.training.rounds, options.progress if is_first else False)
            reporters = Reporters(self.notices, bar, sink)
            self.cycle = RoundCycle(
                run,
                node,
                self.work,
                state,
                reporters,
                script,
                rank=share[0],
                seeded=not options.replayable,
            )
            script.join(self.folder, state.inner_step, share[0], saves_plateaus=is_alone)
            if keep:  # one of them may hold the model, with this member's own weights
                self.work.load(state)
            if not options.replayable:
                script.weights.note()
            self._opener.cycle = self.cycle
            on_failure.pop_all()

        own = {name: value for name, value in keep.items() if value not in script.averages}
        self.observed = ObservedLoop(
            run, model, share[1], own, self._batches_left, self._announce_lists
        )
        self._attach_extensions(options.member_data, share)
        atexit.register(self._on_exit)

    def _create_work(
        self,
        schedulers: Sequence[LRScheduler],
        initial: AgreedState,
        options: LoopOptions,
        *,
        is_alone: bool,
    ) -> LocalRound:
        cadence_path = None
        is_sharded = self.ranks.size > 1
        if options.folder and (is_alone or is_sharded):  # or other processes could not read it
            cadence_path = options.folder / SCHEDULER_CADENCE_FILE
        create = self.extensions.round_factory() or options.local_round
        return create(
            self.model,
            self.optimizers,
            schedulers,
            self.run,
            start=initial,
            cadence_path=cadence_path,
            residual_folder=self.folder,
            **({"ranks": self.ranks} if is_sharded else {}),
        )

    def _attach_extensions(
        self, member_data: Callable[..., MemberData], share: tuple[int, int]
    ) -> None:
        cycle = self.cycle
        create = self.extensions.data_factory() or member_data
        self.data = create(self.run, cycle, self.notices, peer=self.peer, share=share)
        self.data.read_seed = self.extensions.read_seed if self.extensions.is_audited else None
        self.data.ranks = self.ranks
        member = JoinedMember(
            cycle.node,
            self.peer,
            share,
            self.notices.once,
            cycle.script.is_private,
            cycle.awaits_weights,
            self.work.sync.note_overwritten,
            self.observed,
            self.folder,
            lambda: cycle.position.round,
        )
        self.extensions.on_join(member)

    def _announce_lists(self, source: object) -> None:
        node = self.cycle.node
        if not self.cycle.script.may_announce_data():
            return
        if self.folder and node.link.compares_setup and save_found_lists(self.folder, source):
            node.link.announce_lists()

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
            return RankClient(opened, self.ranks, self.work.splits)
        return NodeClient(opened)

    @property
    def batch_index(self) -> int:
        """See ``Swarm.batch_index``."""
        replayed = self.extensions.position
        return self.work.batches if replayed is None else replayed.batch_index

    @property
    def inner_step(self) -> int:
        """See ``Swarm.inner_step``."""
        if (replayed := self.extensions.position) is not None:
            return replayed.inner_step
        self.cycle.script.rates.note_read(self._position)
        return self.cycle.inner_step

    @property
    def _position(self) -> int:
        """The run's batches before the one in progress."""
        return self.cycle.inner_step * self.run.training.accumulate + self.work.batches

    def _advance(self, batches: int) -> None:
        self.cycle.script.rates.end_batches(
            self._position, batches, begins_round=not self.work.batches
        )
        ends_round = batches >= self._batches_left()
        self.rates.note(ends_round=ends_round)
        if ends_round:
            check_priors(self.model)
            if self.model.training:
                self.held_in_eval = [each for each in self.model.modules() if not each.training]
        self.cycle.advance(batches)

    def _batches_left(self) -> int:
        return self.cycle.position.round_batches - self.work.batches

    @property
    def can_loop_no_more(self) -> bool:
        """Whether the run goes on, but a loop over ``batches`` would be rejected."""
        return self.cycle.over is None and (self._has_looped or self.cycle.phase.has_left)

    def batches(
        self, train_set: MapStyle | Iterable[Any], batch_size: int | None, options: ReadOptions
    ) -> Iterator[Batch]:
        """See ``Swarm.batches``."""
        self._set_loop_style("batches")
        with self.leaving_on_error():
            self.see_script()
            train_set = own_data(train_set)
            read = self.data.reader(train_set, batch_size, options)
            self.observed.note_source(train_set, options)
            self.observed.preview = self.data.preview
        guard = PrefetchGuard(self.run.training.accumulate, self._thread, self.notices.once)
        rounds = self._rounds(read, guard, LoopSource(train_set, options.collate))
        return GuardedBatches(rounds, guard, self.cycle.suspend)

    def begin(self) -> bool:
        """See ``Swarm.begin``."""
        self._set_loop_style("step")
        self.is_between_epochs = False
        # The script opens its rounds from now on, so ``RoundOpener`` is no longer needed.
        self._hooks.observer = TrainingObserver()
        self._hooks.reduce()
        self.cycle.randomness.resume()
        if self.work.weights.is_set_aside:
            with self.leaving_on_error():
                self.cycle.script.weights.check("between two rounds")
        self.work.weights.unsuspend()
        if not self.cycle.phase.has_left:
            with self.leaving_on_error():
                self.see_script()
                self.extensions.start()
        return self._open_for_step()

    def load_agreed(self) -> None:
        """See ``Swarm.load_agreed``."""
        if not self.work.batches:
            self.work.weights.unshift()
        if self.work.weights.is_set_aside:
            self.cycle.script.weights.note()

    def step(self, loss: Tensor | float | None) -> bool:
        """See ``Swarm.step``."""
        cycle = self.cycle
        was_open = cycle.phase.is_open
        if cycle.over is not None or cycle.phase.has_left:  # first, since ``begin`` may raise
            self.work.load(cycle.position.state)
        if not self.begin():
            self.notices.once(
                "the run is over, so this step was undone and the model holds the agreed weights;"
                " end the loop when swarm.step() returns False"
            )
            return False
        if not was_open:
            self.notices.once(
                "the first step ran before its round was open and was undone; call swarm.begin()"
                " before the first batch"
            )
        is_sampled = (
            self._sampler is not None and self._sampler.served == cycle.position.ledger_round
        )
        if not (self.private or is_sampled):
            self.notices.once(
                "this run assigns samples to members, but the loop does not train on them, so"
                " members may train on the same batches; pass swarm.batch_sampler(dataset) to the"
                " DataLoader as batch_sampler, or create the run with torchbft init --private"
            )
        if loss is not None:
            self.record(loss)
        self.observed.end_batch()
        with self.leaving_on_error():
            if self.cycle.script.end_batch():
                return True
        accumulate = self.run.training.accumulate
        with self.leaving_on_error():
            if cycle.ends_round(accumulate) and self.checks_step_count:
                cycle.script.steps.end_round(cycle.position.round_batches, accumulate)
            if Rehearsal.active is not None:
                Rehearsal.active.on_batch()
            self._advance(accumulate)
        return self._open_for_step()

    def use_loader(self, loader: Iterable[Batch]) -> Iterable[Batch]:
        """Return what a loop over epochs reads, and let the judges and private sampling see it."""
        with self.leaving_on_error():
            own: Iterable[Batch] = own_data(loader)
        if self._sampler is None:
            passes = Passes.of(own, self.cycle.position.round)
            self.data.check_sampling(own)
            is_first = self.observed.training.dataset is None
            self.observed.note_epoch(own)
            dataset = self.observed.training.dataset
            if is_first and not self.private and dataset is not None and is_map_style(dataset):
                self.data.announce(dataset)
            self.observed.preview = partial(passes.preview, lambda: passes)
        return own

    def hand_out(self, batch: Batch) -> Batch:
        """Return a batch of the open round as the loop gets it."""
        self.observed.note_batch(batch, self.cycle.position.ledger_round)
        return hooked_batch(batch, self._hook)

    def feed(self, sampler: RoundBatchSampler, dataset: MapStyle) -> None:
        """Let a sampler yield this member's indices into a dataset."""
        self._set_loop_style("step")
        with self.leaving_on_error():
            own = own_data(dataset)
            feed = self.data.feed(own)

        def indices() -> list[list[int]]:
            positions = self.data.positions(feed.samples)
            if own is not dataset:  # the script's DataLoader reads the whole dataset
                positions = [own.indices[position] for position in positions]
            return feed.index_batches(positions)

        self.observed.note_dataset(DataChoice(own))
        self._sampler = sampler
        sampler.attach(
            self.cycle,
            feed.batch_size,
            indices=indices,
            trained=lambda: self.batch_index,
        )

    def record(self, loss: Tensor | float) -> None:
        """See ``Swarm.record``."""
        if not isinstance(loss, Tensor | float) and hasattr(loss, "item"):
            loss = loss.item()
        if isinstance(loss, Tensor):
            loss = loss.detach().clone()  # a CUDA graph reuses the memory of its outputs
        if self.extensions.position is None and not is_judging():
            self.cycle.position.losses.append(loss)

    def leave(self) -> None:
        """See ``Swarm.leave``."""
        if get_worker_info() is not None:  # a forked worker must not close its parent's link
            return
        if self._deferred is None:
            atexit.unregister(self._on_exit)
        self.extensions.close()
        self._step_hooks.close()
        self.work.hooks.close()
        if self._is_guarded:
            self._hooks.remove_from_model()
        else:
            self._hooks.remove()
        with closing(self.ranks), ExitStack() as cleanup:
            cleanup.callback(self.extensions.end_jobs)
            self.cycle.leave()

    def close(self, *, is_deliberate: bool) -> Exception | None:
        """Leave for the script, and return the error that its loop could not raise, if any.

        Args:
            is_deliberate: The script has called ``leave``, or is failing. Otherwise it has only
                reached the end of its ``with`` block, or its own end.
        """
        cycle = self.cycle
        error, self._deferred = self._deferred, None
        is_running = cycle.over is None and not cycle.phase.has_left
        is_short = is_running and self.is_between_epochs and not cycle.stop_vote.is_cast
        is_alone = is_running and self._opener.stepped and self._loop_style is None
        self.leave()
        if is_alone and not is_deliberate:
            return uncounted_steps_error()
        if is_short and not is_deliberate:
            cycle.open()  # sets ``over``
            assert cycle.over is not None, "this member has left"
            return too_few_epochs_error(self.run, cycle.over)
        return error

    def _on_exit(self) -> None:
        has_failed = hasattr(sys, "last_value")  # Python has printed an uncaught exception
        error = self.close(is_deliberate=has_failed or notebooks.is_interactive())
        if error is None or has_failed:
            return
        if Rehearsal.active is None:
            fail_at_exit(error)
        else:  # ``torchbft up`` reads from the nodes how the run has ended
            _log.error("%s", error)

    @contextmanager
    def deferring_errors(self) -> Iterator[None]:
        """Keep an error for ``close``. Python would ignore it in the finalizer of a generator."""
        try:
            yield
        except Exception as error:  # noqa: BLE001
            _log.error("the last round failed after the loop's break: %s", error)
            self._deferred = error
            atexit.unregister(self._on_exit)
            atexit.register(self._on_exit)

    def finish(self) -> None:
        """Leave, and stop watching the model and the optimizers."""
        self.leave()
        self._hooks.remove()

    def make_way(self) -> None:
        """Leave, and free the model and the member's directory for another ``join``."""
        self.finish()
        connect.stop_node(self.cycle.node.link)

    def see_script(self, objects: Mapping[str, Any] | None = None) -> None:
        """See ``Swarm.see_script``."""
        if not self._has_seen_script:
            self._has_seen_script = True
            self.cycle.script.see(script_objects() if objects is None else objects)

    @contextmanager
    def leaving_on_error(self) -> Iterator[None]:
        """Leave the run if the block raises."""
        try:
            yield
        except BaseException:
            self.was_interrupted = self.cycle.over is None
            self.leave()
            raise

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
        """Make sure that a round is open; leaves and returns False once the run is over.

        Every kind of loop asks for its next step here, so this is where they all fail.

        Raises:
            UnfinishedError: The run has not finished, and the script has not left it.
        """
        if self.cycle.phase.is_open:
            return True
        with self.leaving_on_error():
            is_open = self.cycle.open() is not None
            over = None if self.cycle.is_abandoned else self.cycle.over
            if over is not None and (error := unfinished_error(self.run, over)):
                self._deferred = None
                raise error
        # Without a loop yet, this was only a forward pass, and ``batches`` may still follow.
        if not is_open and self._loop_style is not None:
            self.leave()
        return is_open

    def _open_for_step(self) -> bool:
        is_open = self._open()
        if is_open:
            with self.leaving_on_error():
                self.cycle.script.before_batch()
                self.extensions.before_step()
        return is_open

    def _rounds(
        self, read: RoundReader, guard: PrefetchGuard, source: LoopSource
    ) -> Generator[Batch]:
        """Yield all remaining batches. Only the loop's body is observed by ``guard``."""
        self._check_only_loop()
        cycle = self.cycle
        hooks = self._hooks
        self._is_guarded = True
        # At exit, ``leave`` has run, and module globals may be gone before the loop is closed.
        is_exiting = sys.is_finalizing
        try:
            hooks.observer = TrainingObserver()  # callbacks and data loading are not training
            # A forward pass or a warm-up step before the loop has opened the first round.
            cycle.rewind(optimizers=self._opener.stepped)
            if not cycle.phase.has_left:
                self.extensions.start(source)
            while self._open():
                for batch in read():
                    self.observed.note_batch(batch, cycle.position.ledger_round)
                    hooks.observer = guard
                    cycle.script.before_batch()
                    self.extensions.before_batch(self.batch_index, batch)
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
                self.work.weights.unsuspend()
                with self.deferring_errors():
                    cycle.advance(1)
                    self._open()
            raise
        finally:
            if not is_exiting():
                hooks.observer = guard
                self._is_guarded = guard.close()
                self.leave()

    def _count_batch(self, guard: PrefetchGuard) -> None:
        """Count the batch that the loop's body has trained on. The round's last one ends it."""
        self.work.weights.unsuspend()
        self._hooks.observer = TrainingObserver()
        if self.cycle.phase.has_left:  # the body called leave()
            return
        self.observed.end_batch()
        if self.cycle.script.end_batch():
            return
        script = self.cycle.script
        accumulate = self.run.training.accumulate
        count = accumulate if script.is_private else 1
        if self.cycle.ends_round(count):
            guard.check_round()  # before the update leaves
            script.steps.end_round(self.cycle.position.round_batches, accumulate)
        if not guard.needs_model_hooks:
            self._hooks.reduce()
        self._advance(count)

    def _check_only_loop(self) -> None:
        """Reject a second loop, which would wait forever for the first one's batches."""
        if self.cycle.over is not None and self._has_looped:
            self._open()  # raises unless the run has finished
            _log.warning(
                "the run is over: one loop over batches() runs through all rounds. Move per-epoch"
                " work, such as evaluation and scheduler steps, into swarm.on_round"
            )
        elif self.can_loop_no_more:
            self.leave()
            raise MisuseError(
                "an earlier loop over batches() ended early, so this member has left the run",
                where="swarm.batches",
                hint="one loop runs through all rounds; to continue, call torchbft.join again",
                code="left-run",
            )
        self._has_looped = True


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
    extensions = given or [create(run) for create in TRAINER_PARTS.parts(run)]
    if not is_task:
        extensions = [extension.for_loop(peer, folder) for extension in extensions]
    return TrainerExtensions(run, extensions)
