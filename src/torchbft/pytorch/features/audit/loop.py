"""The audits of a member that trains in its own loop, or in a framework's."""

from __future__ import annotations

import dataclasses
import tempfile
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import MisuseError
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.features.audit.records import AuditSettings
from torchbft.pytorch.data import Batch, check_dataset
from torchbft.pytorch.features.audit.fingerprints import describe_setup
from torchbft.pytorch.features.audit.generators import check_generator
from torchbft.pytorch.features.audit.loop_replica import LoopReplica, ModelFlags, batch_seed, trying
from torchbft.pytorch.features.audit.loop_watch import LoopWatch
from torchbft.pytorch.features.audit.member import AuditDuties
from torchbft.pytorch.features.audit.own_rounds import MemberRound, OwnRounds
from torchbft.pytorch.features.audit.schedule import Schedule
from torchbft.pytorch.features.audit.self_check import SelfCheck, loop_error
from torchbft.pytorch.features.loop_step import LoopReplays, LoopStep, ReplayPosition
from torchbft.pytorch.links.base import NodeLink, RoundStart
from torchbft.pytorch.links.jobs import JobLink
from torchbft.pytorch.links.ranks import RankLink
from torchbft.pytorch.randomness import seed_all
from torchbft.pytorch.round.local_round import Contribution
from torchbft.storage.audit_files import JOB_KIND, AuditFiles
from torchbft.tensors.files.state_file import START_FILE


class LoopRound(MemberRound):
    """A member's round that reports the end of each step, and may be withheld.

    Attributes:
        on_step: Called after each optimizer step, and once more before the round is finished.
        fault: Why the member abstains from the open round.
    """

    on_step: Callable[[bool], None]
    fault = ""

    def _prepare(self, start: RoundStart, carry: Any) -> Any:
        self.fault = ""
        return super()._prepare(start, carry)

    def batch_done(self) -> None:
        """Count a batch."""
        super().batch_done()
        self.on_step(False)

    def finish(self) -> Contribution:
        """Return the round's contribution, unless the member could not replay it."""
        self.on_step(True)
        return Contribution(b"", fault=self.fault) if self.fault else super().finish()

    @property
    def is_ahead(self) -> bool:
        """Whether the round's agreed model has yet to arrive."""
        return self._ahead is not None


class LoopAudits(LoopReplays):
    """Seeds a loop's batches, checks that its steps can be replayed, and does its audit jobs."""

    is_audited = True

    def __init__(self, run: RunSpec, peer: str, folder: Path | None) -> None:
        self._run, self._peer = run, peer or run.members[0].name
        if folder is None:  # a member without a node, or a rank other than 0
            self._scratch = tempfile.TemporaryDirectory()
        self._folder = folder or Path(self._scratch.name)
        self._step: LoopStep | None = None
        self._replica: LoopReplica | None = None
        self._armed_at: tuple[int, int] | None = None
        """In a loop that calls ``Swarm.step``: the round and the batch that it is ready for."""
        self._is_announced = False

    def local_round(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        schedulers: Sequence[LRScheduler],
        run: RunSpec,
        **options: Any,
    ) -> LoopRound:
        """Create the member's ``LocalRound``."""
        check_generator(run, model)
        steps, settings = run.training.inner_steps, AuditSettings.from_run(run)
        assert settings is not None, "the run has audits"
        self._schedulers, self._schedule = schedulers, Schedule(optimizers, schedulers, steps)
        work = self._work = LoopRound(model, optimizers, run, schedulers, is_task=False, **options)
        self._schedule.set_strides([cadence // steps for cadence in work.cadences])
        work.member, work.carries, work.on_step = self._peer, settings.carries, self._on_step
        work.own = OwnRounds(AuditFiles(self._folder), steps)
        return work

    def attach(self, link: NodeLink, share: tuple[int, int]) -> None:
        """See ``LoopReplays``."""
        self._link, self._share = link, share

    def use(self, step: LoopStep) -> None:
        """See ``LoopReplays``."""
        if self._replica is not None:
            what, hint = "training has already begun", "call it once, before the loop"
            raise MisuseError(what, where="swarm.audit_with", hint=hint, code="audit-needs-step")
        if hasattr(step.function, "_torchdynamo_orig_callable"):
            what = "a compiled optimizer step rounds differently whenever it is compiled again"
            raise loop_error(what, "compile the model or the loss, and not the whole step function")
        check_dataset(step.dataset, samples=self._run.data.samples, digest="")
        self._step = step

    def start(self, source: tuple[Any, Any] | None = None) -> None:
        """Audit two trial steps, and take audit jobs from now on."""
        if self._replica is not None:
            return
        if (step := self._step) is None:
            raise MisuseError(
                "this run has audits, so members must be able to replay each other's steps",
                where="the training loop",
                hint="move the loop's body into train_step(model, optimizer, batch), and call"
                " swarm.audit_with(train_step, train_set) before the loop",
                code="audit-needs-step",
            )
        if source is not None:
            step = self._step = dataclasses.replace(step, dataset=source[0], collate=source[1])
        run, link, work = self._run, self._link, self._work
        flags = self._flags = ModelFlags(work.model)
        parts = (work, self._schedulers, self._schedule, step, self._share, flags)
        # A check may come between two steps of a job.
        self._checker, replica = LoopReplica(*parts), LoopReplica(*parts)
        self._replica = replica
        self._watch = LoopWatch(work.optimizers, flags, self._schedule, step.function)
        self._check = SelfCheck(work, self._checker, step)
        share_state = link.share_state if isinstance(link, RankLink) else None
        duties = self._duties = AuditDuties(replica, run, self._folder, None, share_state)
        if isinstance(link, JobLink):
            link.jobs.register(JOB_KIND, lambda x: replica.busy_with(duties.run_job(x)), self._lend)

    def _lend(self) -> AbstractContextManager[None]:
        assert self._replica is not None, "start has been called"
        self._watch.disarm()
        return self._replica.borrowed()

    @property
    def position(self) -> ReplayPosition | None:
        """See ``LoopReplays``."""
        return (self._replica.position or self._checker.position) if self._replica else None

    def read_seed(self, index: int) -> int:
        """See ``LoopReplays``."""
        return self._seed("read", index)

    def _seed(self, purpose: str, index: int) -> int:
        round = self._work.start.round
        return batch_seed(self._run, purpose, self._peer, round, index, self._share[0])

    def before_batch(self, index: int, batch: Batch = None) -> None:
        """See ``LoopReplays``."""
        work, training = self._work, self._run.training
        step, part = divmod(index, training.accumulate)
        if not part:
            base = work.start.state.inner_step + training.inner_steps * work.is_ahead
            is_last = step + 1 == work.steps
            self._base, self._counts = base, self._schedule.counts()
            self._watch.begin(self._schedule.at(base)[step], is_last=is_last)
        seed_all(self._seed("train", index))
        self._watch.expect(batch, lambda: self._enter(index))

    def before_step(self) -> None:
        """See ``LoopReplays``."""
        at = self._work.start.round, self._work.batches
        if self._step and self._step.function and at != self._armed_at:
            self._armed_at = at
            self.before_batch(self._work.batches)

    def _enter(self, index: int) -> None:
        """Seed again when the step function begins, since the loop may draw before it."""
        seed_all(self._seed("train", index))
        if self._armed_at and (index + 1) % self._run.training.accumulate:
            self._watch.expect(None, lambda: self._enter(index + 1))

    def close(self) -> None:
        """See ``LoopReplays``."""
        if self._replica is not None:
            self._watch.disarm()

    def _on_step(self, is_finishing: bool) -> None:
        work = self._work
        is_boundary = not work.batches % self._run.training.accumulate
        if isinstance(self._link, JobLink):
            self._link.jobs.is_paused = not is_boundary
        if is_boundary and not is_finishing:
            self._on_own_step()
        if is_boundary and work.batches and not (work.is_ahead or work.fault):
            work.fault = self._check.round_fault()
        if is_finishing:
            self._check.finish(work.fault)

    def _on_own_step(self) -> None:
        self._armed_at, signature = self._armed_at and (-1, -1), self._watch.end()
        if not self._flags.are_trained_alike():
            hint = "set it before the loop; to keep a layer fixed for a while, set its grad to None"
            raise loop_error("requires_grad has changed", f"{hint} within the step")
        if not self._is_announced:
            self._is_announced = True
            self._learn_strides()
            self._announce()
        self._check.note(signature)

    def _learn_strides(self) -> None:
        """A member that joins late has assumed how often its schedulers step."""
        schedule, assumed = self._schedule, self._schedule.at(self._base)[0]
        schedule.set_strides(
            [now - x for now, x in zip(schedule.counts(), self._counts, strict=True)]
        )
        if schedule.at(self._base)[0] != assumed:
            self._work.fault = "a replay would have another learning rate, until the next round"

    def _announce(self) -> None:
        assert self._step is not None, "start has been called"
        if (announce := getattr(self._link, "announce_setup", None)) is None:
            return
        if not self._work.wholes.decide((self._folder / START_FILE).exists):
            return
        with trying(self._checker):
            start = self._duties.agreed_state(b"")
            found = describe_setup(self._checker, self._schedule, self._run, start, self._share[0])
        announce(found | {"source": sha256("audit/source", self._step.source.encode())})
