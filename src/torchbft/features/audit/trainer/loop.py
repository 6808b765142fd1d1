"""The audits of a member that trains in its own loop, or in a framework's."""

from __future__ import annotations

import dataclasses
import tempfile
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from torchbft.features.audit.ledger.records import AuditSettings
from torchbft.features.audit.storage import JOB_KIND, AuditFiles
from torchbft.features.audit.trainer.fingerprints import describe_setup
from torchbft.features.audit.trainer.generators import check_generator
from torchbft.features.audit.trainer.loop_replica import LoopReplica, ModelFlags, batch_seed, trying
from torchbft.features.audit.trainer.loop_watch import LoopWatch
from torchbft.features.audit.trainer.member import AuditDuties
from torchbft.features.audit.trainer.own_rounds import MemberRound, OwnRounds
from torchbft.features.audit.trainer.schedule import Schedule
from torchbft.features.audit.trainer.self_check import SelfCheck, loop_error
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import MisuseError
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.data import Batch, check_dataset
from torchbft.pytorch.extensions.base import JoinedMember, LoopSource, TrainerExtension
from torchbft.pytorch.extensions.loop_step import LoopStep, ReplayPosition
from torchbft.pytorch.links.base import RoundStart
from torchbft.pytorch.links.jobs import JobSteps
from torchbft.pytorch.randomness import seed_all
from torchbft.pytorch.round.local_round import Contribution
from torchbft.tensors.files.state_file import START_FILE


class _BatchPlace(NamedTuple):
    """A batch of the member's own training."""

    round: int
    batch: int


class LoopRound(MemberRound):
    """A member's round that reports the end of each step, and may be withheld.

    Attributes:
        on_batch: Called after each batch.
        on_finish: Called before the round is finished.
        fault: Why the member abstains from the open round.
    """

    on_batch: Callable[[], None]
    on_finish: Callable[[], None]
    fault = ""

    def _prepare(self, start: RoundStart, carry: Any) -> Any:
        self.fault = ""
        return super()._prepare(start, carry)

    def batch_done(self) -> None:
        """Count a batch."""
        super().batch_done()
        self.on_batch()

    def finish(self) -> Contribution:
        """Return the round's contribution, unless the member could not replay it."""
        self.on_finish()
        return Contribution(b"", fault=self.fault) if self.fault else super().finish()

    @property
    def is_ahead(self) -> bool:
        """Whether the round's agreed model has yet to arrive."""
        return self.weights.is_ahead


class LoopAudits(TrainerExtension):
    """Seeds a loop's batches, checks that its steps can be replayed, and does its audit jobs."""

    is_audited = True

    def __init__(self, run: RunSpec, peer: str, folder: Path | None) -> None:
        super().__init__(run)
        self._peer = peer or run.members[0].name
        if folder is None:  # a member without a node, or a rank other than 0
            self._scratch = tempfile.TemporaryDirectory()
            folder = Path(self._scratch.name)
        self._folder = folder
        self._step: LoopStep | None = None
        self._replica: LoopReplica | None = None
        self._is_step_loop = False
        """The script calls ``Swarm.step``, and so reports only the first batch of each step."""
        self._prepared: _BatchPlace | None = None
        """In such a loop, the batch that ``before_step`` has prepared for."""
        self._is_announced = False

    def round_factory(self) -> Callable[..., LoopRound]:
        """Train in rounds that keep a transcript."""
        return self._create_round

    def _create_round(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        schedulers: Sequence[LRScheduler],
        run: RunSpec,
        **options: Any,
    ) -> LoopRound:
        check_generator(run, model)
        steps = run.training.inner_steps
        settings = AuditSettings.from_run(run)
        assert settings is not None, "the run has audits"
        self._schedulers = schedulers
        self._schedule = Schedule(optimizers, schedulers, steps)
        work = LoopRound(model, optimizers, run, schedulers, is_task=False, **options)
        self._schedule.set_strides([cadence // steps for cadence in work.cadences])
        work.member = self._peer
        work.carries = settings.carries
        work.own = OwnRounds(AuditFiles(self._folder), steps)
        work.on_batch = self._after_batch
        work.on_finish = self._before_finish
        self._work = work
        return work

    def on_join(self, member: JoinedMember) -> None:
        """Keep the node, and this process's place among the ranks."""
        self._node = member.node
        self._share = member.share

    def use_step(self, step: LoopStep) -> None:
        """Keep the step for replays. Raises if it cannot be replayed, or training has begun."""
        if self._replica is not None:
            raise MisuseError(
                "training has already begun",
                where="swarm.audit_with",
                hint="call it once, before the loop",
                code="audit-needs-step",
            )
        if hasattr(step.function, "_torchdynamo_orig_callable"):
            raise loop_error(
                "a compiled optimizer step rounds differently whenever it is compiled again",
                "compile the model or the loss, and not the whole step function",
            )
        check_dataset(step.dataset, samples=self._run.data.samples, digest="")
        self._step = step

    def start(self, source: LoopSource | None = None) -> None:
        """Audit two trial steps, and take audit jobs from now on."""
        if self._replica is not None:
            return
        if self._step is None:
            raise MisuseError(
                "this run has audits, so members must be able to replay each other's steps",
                where="the training loop",
                hint="move the loop's body into train_step(model, optimizer, batch), and call"
                " swarm.audit_with(train_step, train_set) before the loop",
                code="audit-needs-step",
            )
        if source is not None:
            self._step = dataclasses.replace(
                self._step, dataset=source.dataset, collate=source.collate
            )
        step = self._step
        work = self._work
        self._flags = ModelFlags(work.model)
        create_replica = partial(
            LoopReplica, work, self._schedulers, self._schedule, step, self._share, self._flags
        )
        # The member checks itself with a second replica, since that may happen during a job.
        self._checker = create_replica()
        self._replica = create_replica()
        self._watch = LoopWatch(
            work.optimizers, work.hooks, self._flags, self._schedule, step.function
        )
        self._check = SelfCheck(work, self._checker, step)
        share_state = self._node.share_state if self._node.ranks.size > 1 else None
        self._duties = AuditDuties(self._replica, self._run, self._folder, None, share_state)
        self._node.jobs.register(JOB_KIND, self._run_job, self._lend_model)

    def _run_job(self, request: bytes) -> JobSteps:
        assert self._replica is not None, "start has been called"
        return self._replica.busy_with(self._duties.run_job(request))

    def _lend_model(self) -> AbstractContextManager[None]:
        assert self._replica is not None, "start has been called"
        self._watch.disarm()  # or it would take a replayed step for the member's own
        return self._replica.borrowed()

    @property
    def position(self) -> ReplayPosition | None:
        """The batch that a job or a check of this member's own round is replaying."""
        if self._replica is None:
            return None
        return self._replica.position or self._checker.position

    def read_seed(self, index: int) -> int:
        """Return the public seed with which a batch is read."""
        return self._seed("read", index)

    def _seed(self, purpose: str, index: int) -> int:
        round = self._work.start.round
        return batch_seed(self._run, purpose, self._peer, round, index, self._share[0])

    def before_batch(self, index: int, batch: Batch = None) -> None:
        """Seed the generators as a replay will, and watch the step."""
        step, part = divmod(index, self._run.training.accumulate)
        if part == 0:
            self._watch_step(step)
        seed_all(self._seed("train", index))
        self._watch.expect(batch, lambda: self._on_step_function(index))

    def _watch_step(self, step: int) -> None:
        work = self._work
        self._base_step = work.start.state.inner_step
        if work.is_ahead:  # the agreed state is one round behind
            self._base_step += self._run.training.inner_steps
        self._counts_before = self._schedule.counts()
        options = self._schedule.at(self._base_step)[step]
        self._watch.begin(options, is_last=step + 1 == work.steps)

    def before_step(self) -> None:
        """Call ``before_batch`` once for the step's first batch. A framework does that itself."""
        if self._step is None or self._step.function is None:
            return
        place = _BatchPlace(self._work.start.round, self._work.batches)
        if place != self._prepared:
            self._is_step_loop = True
            self._prepared = place
            self.before_batch(place.batch)

    def _on_step_function(self, index: int) -> None:
        """Seed again when the step function begins, since the loop may draw before it."""
        seed_all(self._seed("train", index))
        is_last_of_step = (index + 1) % self._run.training.accumulate == 0
        if self._is_step_loop and not is_last_of_step:
            self._watch.expect(None, lambda: self._on_step_function(index + 1))

    def close(self) -> None:
        """Stop watching the loop."""
        if self._replica is not None:
            self._watch.disarm()

    def end_jobs(self) -> None:
        """Remove the replicas' hooks, without which a replay sees no gradients."""
        if self._replica is not None:
            self._replica.work.hooks.close()
            self._checker.work.hooks.close()

    def _is_between_steps(self) -> bool:
        return self._work.batches % self._run.training.accumulate == 0

    def _after_batch(self) -> None:
        # A job borrows the model, which must not happen while gradients accumulate.
        self._node.jobs.is_paused = not self._is_between_steps()
        if self._is_between_steps():
            self._after_step()
        self._check_round()

    def _before_finish(self) -> None:
        self._node.jobs.is_paused = not self._is_between_steps()
        self._check_round()
        self._check.finish(self._work.fault)

    def _check_round(self) -> None:
        """Find out whether a replay of the round so far would fail, once it can be replayed."""
        work = self._work
        if self._is_between_steps() and work.batches and not (work.is_ahead or work.fault):
            work.fault = self._check.round_fault()

    def _after_step(self) -> None:
        self._prepared = None
        signature = self._watch.end()
        if not self._flags.are_trained_alike():
            raise loop_error(
                "requires_grad has changed",
                "set it before the loop; to keep a layer fixed for a while, set its grad to None"
                " within the step",
            )
        if not self._is_announced:
            # The setup includes the schedule, which only the first step reveals.
            self._is_announced = True
            self._learn_strides()
            self._announce()
        self._check.note(signature)

    def _learn_strides(self) -> None:
        """A member that joins late has assumed how often its schedulers step."""
        schedule = self._schedule
        assumed = schedule.at(self._base_step)[0]
        counts = zip(schedule.counts(), self._counts_before, strict=True)
        schedule.set_strides([now - before for now, before in counts])
        if schedule.at(self._base_step)[0] != assumed:
            self._work.fault = "a replay would have another learning rate, until the next round"

    def _announce(self) -> None:
        assert self._step is not None, "start has been called"
        if not self._node.compares_setup:
            return
        if not self._work.collectives.decide((self._folder / START_FILE).exists):
            return
        with trying(self._checker):
            start = self._duties.agreed_state(b"")
            found = describe_setup(self._checker, self._schedule, self._run, start, self._share[0])
        source = sha256("audit/source", self._step.source.encode())
        self._node.link.announce_setup(found | {"source": source})
