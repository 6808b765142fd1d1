"""The base of the trainer's parts that answer jobs by measuring the user's loss."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import ClassVar

from torch import Tensor, nn

from torchbft.features.scoring.trainer.backoff import Backoff
from torchbft.features.scoring.trainer.probe import LossProbe
from torchbft.features.scoring.trainer.self_test import Inability
from torchbft.primitives.configuration import accept_hint, is_accepted
from torchbft.primitives.errors import MisuseError, StorageError
from torchbft.primitives.printable import printable
from torchbft.protocols.abstentions import AbstentionCause
from torchbft.pytorch.data import Batch, check_indexable
from torchbft.pytorch.extensions.base import (
    JoinedMember,
    LoopSource,
    LossMeasure,
    TrainerExtension,
)
from torchbft.pytorch.extensions.observed_loop import DataChoice
from torchbft.pytorch.links.jobs import JobSteps, run_to_end
from torchbft.pytorch.sharding.job_checks import is_sharded
from torchbft.pytorch.sharding.ranks import Ranks

JUDGING = "judging"
"""The name under which a user accepts that a member does not judge."""


class MeasuringExtension(TrainerExtension):
    """Answers jobs that measure losses: by declining them, until a loss passes the self-test.

    Attributes:
        job_kind: The kind of those jobs.
        probe: Runs them.
        without_loss: Begins the warning of a member that declines.
        consequence: Ends it.
        holds_up_round: The round waits for the job, whose result is of no use afterwards. Such a
            job protects the model, so a script that cannot answer it gets an error.
    """

    job_kind: ClassVar[str]
    probe: ClassVar[type[LossProbe]]
    without_loss: ClassVar[str]
    consequence: ClassVar[str]
    holds_up_round: ClassVar[bool] = False

    _create: Callable[..., LossProbe] | None = None
    _is_sharded = False
    _probe: LossProbe | None = None
    """It has passed the self-test."""
    _is_alone = False
    """Only rank 0 has a loss, and measures without the others."""
    _tested_after = (False, False)
    """The loop's ``progress`` at that test. Before it has trained, its precision is unknown."""
    _cause: AbstentionCause | None = None
    _has_judged = False
    """Some self-test has passed."""
    _has_had_job = False
    _mistake = ""
    """What the script has to correct. It is equal on all ranks."""

    def on_join(self, member: JoinedMember) -> None:
        """Register the job, on every rank."""
        assert member.loop is not None, "a session observes its loop"
        self._member = member
        self._loop = member.loop
        self._varying = Backoff(member.current_round)
        """A loss that varies may change what cannot be put back, so it is seldom called again."""
        if self._expects_jobs():  # by then, training has shown how it calls the model
            member.node.jobs.after_next_batch(self._prepare)
        # With overlap the trainer may never wait, and scores are due within two rounds.
        is_urgent = self.holds_up_round or self._run.training.is_overlapped
        member.node.jobs.register(
            self.job_kind,
            self._run_job,
            self._lending,
            is_urgent=is_urgent,
            expires=self.holds_up_round,
        )

    def _expects_jobs(self) -> bool:
        return True

    @contextmanager
    def _lending(self) -> Iterator[None]:
        self._has_had_job = True
        self._prepare()
        if self._probe is not None:
            self._probe.before_job()
        with self._probe.lending() if self._probe else nullcontext():
            yield

    def use_loss(
        self, model: nn.Module, how: LossMeasure, initial_values: Mapping[str, Tensor]
    ) -> None:
        """Score from now on. Not collective, because a DDP script may call it on rank 0 only."""
        if how.dataset is not None and not how.has_batch_function:
            check_indexable(how.dataset, self._member.name)
        self._loop.choose(DataChoice(how.dataset, how.collate, how.batch_size))
        self._is_sharded = is_sharded(model)
        self._probe = None
        self._varying.reset()
        self._create = partial(
            self.probe, self._run, model, how.loss, initial_values=initial_values
        )
        self._loop.watch()

    def start(self, source: LoopSource | None = None) -> None:
        """Stop a loop without a loss before it waits for others, who may have stopped for that."""
        member = self._member
        is_known = source is not None and member.node.ranks.size == 1 and not member.current_round()
        if is_known and self._create is None and self._must_judge():
            if (missing := self._missing_loss()).cause == "no-loss":
                self._mistake = printable(missing.describe())
            self.before_step()

    def before_batch(self, index: int, batch: Batch = None) -> None:
        """See ``before_step``."""
        self.before_step()

    def before_step(self) -> None:
        """Raise what the self-test has found. That may run in a job, whose errors end nothing."""
        if self._mistake:
            raise MisuseError(
                f"{self.without_loss}, so a harmful update could pass",
                where="swarm.score_with",
                hint=f"{self._mistake}. If you trust every member, create the run with"
                " --no-screening. To leave judging to the other members,"
                f" {accept_hint(JUDGING)}",
                code="cannot-judge",
            )

    def close(self) -> None:
        """Stop observing."""
        self._loop.close()

    def _prepare(self) -> None:
        """Run the self-test, unless it has passed. Collective."""
        self._test_if_due()
        self._mistake = self._member.node.ranks.broadcast(self._mistake)

    def _test_if_due(self) -> None:
        ranks = self._member.node.ranks
        self._is_alone = not all(ranks.gather(self._create is not None))
        if self._is_alone:
            if not ranks.is_first:
                return
            ranks = Ranks()
        has_passed = self._probe is not None and self._tested_after == self._loop.progress
        if all(ranks.gather(has_passed or not self._varying.is_due)):
            return
        self._probe = None
        self._tested_after = self._loop.progress
        inability = self._self_test(ranks)
        if inability is None:
            self._has_judged = True
        elif self._must_judge() and self._is_mistake(inability.cause):
            self._mistake = printable(inability.describe())
        self._report(inability)
        if self._cause == "varies":
            self._varying.note_failure()

    def _must_judge(self) -> bool:
        """Guests and light members may not be judges, so they need a loss only once asked."""
        run = self._run
        is_screened = self.holds_up_round and run.contributor_faults.f > 0
        is_validator = any(member.name == self._member.name for member in run.validators)
        is_judge = is_validator or self._has_had_job
        return is_screened and is_judge and run.format.requires_judging and not is_accepted(JUDGING)

    def _is_mistake(self, cause: AbstentionCause) -> bool:
        """Return whether only the script can be the cause, and neither an attacker nor chance."""
        if cause == "no-loss":
            return True
        if self._has_judged or not self._loop.has_trained:
            return False
        # After round 0, the weights on which a loss fails may be an attacker's work.
        is_initial = self._member.current_round() == 0
        return cause == "no-data" or (is_initial and cause in ("raises", "varies"))

    def _self_test(self, ranks: Ranks) -> Inability | None:
        if self._create is None or (self._is_alone and self._is_sharded):
            return self._missing_loss()
        if not self._is_alone:  # the ranks read a stream together
            self._loop.read_if_needed(self._member.current_round())
        feeds = self._loop.feeds()
        if len(set(ranks.gather(str([*map(type, feeds)])))) > 1:
            return Inability("no-data", "its ranks read their data in different ways")
        if not feeds:
            return Inability("no-data", "the loop reads its own data")
        share = self._member.share if ranks.size > 1 else (0, 1)
        probe = self._create(feeds[0], ranks=ranks, share=share, member=self._member)
        if probe.faults.must_rest:
            return Inability("device", "repeatedly, so it rests for some rounds")
        if (inability := probe.test(feeds)) is None:
            self._probe = probe
        return inability

    def _missing_loss(self) -> Inability:
        if self._member.is_private:
            remedy = "it can judge on other data with score_with(..., public=True)"
            return Inability("private", f"scores would reveal its data without noise, but {remedy}")
        if self._create is not None:
            return Inability("no-loss", "its model is sharded, so call score_with on every rank")
        if why := self._loop.why_no_loss:
            return Inability("no-loss", f"{why}. Pass the callback's score_with a loss of your own")
        where = " on every rank" if self._member.node.ranks.size > 1 else ""
        remedy = (
            f"call swarm.score_with(loss_fn){where} before the loop, or the callback's score_with"
        )
        return Inability("no-loss", remedy)

    def _report(self, inability: Inability | None) -> None:
        """Let the script and the other members know of a change."""
        cause = inability.cause if inability else None
        if cause == self._cause:
            return
        self._cause = cause
        self._member.node.link.announce_judging(cause)
        if inability is not None and not self._mistake:
            text = f"{self.without_loss}, because {inability.describe()}. {self.consequence}"
            self._member.warn(printable(text))

    def _run_job(self, request: bytes) -> JobSteps:
        if (probe := self._probe) is None:
            return b""
        probe.inability = None
        steps = probe.run_job(request)
        try:
            # The other ranks take only one step.
            result = run_to_end(steps) if self._is_alone else (yield from steps)
        except StorageError:  # the node's files say nothing about the loss
            raise
        except Exception as error:
            has_tripped = probe.faults.record_if_tripped()
            self._report(Inability("device") if has_tripped else Inability.of(error))
            raise
        self._report(probe.inability)
        return result
