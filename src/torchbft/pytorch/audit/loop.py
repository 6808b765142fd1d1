"""The audits of a member that trains in its own loop, or in a framework's."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import ConfigError, MisuseError
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.features.audit.records import AuditSettings, Claim
from torchbft.pytorch.audit.fingerprints import describe_setup
from torchbft.pytorch.audit.generators import check_generator
from torchbft.pytorch.audit.loop_replica import LoopReplica, ModelFlags, batch_seed, trying
from torchbft.pytorch.audit.loop_watch import LoopWatch, Signature
from torchbft.pytorch.audit.member import AuditDuties
from torchbft.pytorch.audit.opening import RoundNotes
from torchbft.pytorch.audit.own_rounds import MemberRound, OwnRounds
from torchbft.pytorch.audit.replica import Subject, run_to_end
from torchbft.pytorch.audit.schedule import Schedule
from torchbft.pytorch.audit.trial import check_replayable
from torchbft.pytorch.data import Batch, check_dataset
from torchbft.pytorch.jobs import JobLink
from torchbft.pytorch.links.base import NodeLink, RoundStart
from torchbft.pytorch.links.ranks import RankLink
from torchbft.pytorch.replays import LoopReplays, LoopStep, ReplayPosition
from torchbft.pytorch.round.local_round import Contribution
from torchbft.pytorch.round.randomness import seed_all
from torchbft.storage.audit_files import JOB_KIND, AuditFiles
from torchbft.tensors.state_file import START_FILE

MAX_SIGNATURES = 16
"""After this many have passed, in-place changes no longer make a signature new."""

MAX_FAULTY_ROUNDS = 3
"""A member abstains from a round that it cannot replay, and stops after this many in a row."""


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
        self._passed: set[Signature] = set()
        self._unchecked: set[Signature] = set()
        self._armed_at: tuple[int, int] | None = None
        """In a loop that calls ``Swarm.step``: the round and the batch that it is ready for."""
        self._is_announced = self._has_submitted = False
        self._faulty_rounds = 0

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
        check_dataset(step.dataset, samples=self._run.data.samples, digest="")
        self._step = step

    def start(self) -> None:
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
        run, link, work, flags = self._run, self._link, self._work, ModelFlags(self._work.model)
        parts = (work, self._schedulers, self._schedule, step, self._share, flags)
        # A check may come between two steps of a job.
        self._checker, replica = LoopReplica(*parts), LoopReplica(*parts)
        self._replica = replica
        self._watch = LoopWatch(work.optimizers, flags, self._schedule, step.function)
        with trying(self._checker):
            check_replayable(self._checker, run)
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
            self._note(self._watch.end())
        is_due = is_boundary and work.batches and not (work.is_ahead or work.fault)
        if is_due and work.wholes.ranks.any([bool(self._unchecked)])[0]:
            self._check_own_round()
        if is_finishing:
            self._faulty_rounds = (self._faulty_rounds + 1) * bool(work.fault)
            self._has_submitted |= not work.fault

    def _note(self, signature: Signature) -> None:
        self._armed_at = self._armed_at and (-1, -1)
        if self._work.steps_done == 1:  # those of a dropped round have not been replayed
            self._unchecked = set()
        if len(self._passed) >= MAX_SIGNATURES:
            signature = signature._replace(writes=())
        if self._work.steps_done == 2 and not self._has_submitted:  # the optimizer has state now
            self._passed.discard(signature)
        if signature not in self._passed:
            self._unchecked.add(signature)
        if not self._is_announced:
            self._is_announced = True
            self._learn_strides()
            self._announce()

    def _learn_strides(self) -> None:
        """A member that joins late has assumed how often its schedulers step."""
        schedule, assumed = self._schedule, self._schedule.at(self._base)[0]
        schedule.set_strides(
            [now - x for now, x in zip(schedule.counts(), self._counts, strict=True)]
        )
        if schedule.at(self._base)[0] != assumed:
            self._work.fault = "the learning rate was a guess, which the next round corrects"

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

    def _check_own_round(self) -> None:
        """Replay the open round so far. If that gives another state, withhold the round."""
        work, replica, start = self._work, self._checker, self._work.start
        found, self._unchecked = self._unchecked, set()
        positions, own = start.positions or (), work.wholes.digest(work.snapshot())
        claim = Claim(start.round, self._peer, bytes(32), bytes(32), b"", (), work.steps, ())
        subject = Subject(claim, start.state, work.carried(), RoundNotes(work.ahead), positions)
        with trying(replica):
            replica.begin(subject)
            for _ in range(work.steps_done):
                run_to_end(replica.step())
            replica.work.merge_if_due()
            is_equal = work.wholes.digest(replica.work.snapshot()) == own
        if is_equal:
            self._passed |= found
            return
        work.fault = (
            f"a replay of this member's first {work.steps_done} step(s) gives another model"
        )
        if not self._has_submitted or self._faulty_rounds + 1 >= MAX_FAULTY_ROUNDS:
            what = f"the loop does something that its step function does not: {work.fault}"
            raise ConfigError(
                what, where="[audit]", hint=_remedy(found), code="loop-not-replayable"
            )
        work.fault += f"; {_remedy(found)}"


def _remedy(signatures: set[Signature]) -> str:
    if any(not step[1] for each in signatures for step in each.steps):
        return "keep the train modes and requires_grad as they were in the first step"
    if any(not x[-1] for each in signatures for x in each.entries or [y[:1] for y in each.steps]):
        return (
            "set the learning rate only in that function, or with a scheduler that join gets and"
            " that steps once after each optimizer step or each round"
        )
    return (
        "call that function once for each batch, with the batch as it is read, and move into it"
        " everything that changes the batch, the gradients or the weights"
    )
