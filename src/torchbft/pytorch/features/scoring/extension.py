"""The trainer's part in a run with credit or stake, which screening shares."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import ClassVar

from torch import Tensor, nn

from torchbft.node.features.credit import SCORE_JOB
from torchbft.pytorch.data import Feed
from torchbft.pytorch.features.extension import JoinedMember, LossMeasure, TrainerExtension
from torchbft.pytorch.features.scoring.probe import LossProbe
from torchbft.pytorch.features.scoring.scorer import UpdateScorer
from torchbft.pytorch.links.jobs import JobSteps, run_to_end
from torchbft.pytorch.sharding.job_checks import is_sharded


class MeasuringExtension(TrainerExtension):
    """Answers jobs that measure losses: by declining them, until ``use_loss`` has been called.

    Attributes:
        job_kind: The kind of those jobs.
        probe: Runs them.
        without_loss: Begins the warning of a member that declines.
        consequence: Ends it.
        holds_up_round: The round waits for the job, whose result is of no use afterwards.
    """

    job_kind: ClassVar[str]
    probe: ClassVar[type[LossProbe]]
    without_loss: ClassVar[str]
    consequence: ClassVar[str]
    holds_up_round: ClassVar[bool] = False

    _together: LossProbe | None = None
    """The probe of all ranks."""
    _alone: LossProbe | None = None
    """That of rank 0 alone, unless the model is sharded."""

    def on_join(self, member: JoinedMember) -> None:
        """Register the job, on every rank."""
        self._member = member
        # With overlap the trainer may never wait, and scores are due within two rounds.
        is_urgent = self.holds_up_round or self._run.training.is_overlapped
        member.node.jobs.register(
            self.job_kind,
            self._run_job,
            self._lending,
            is_urgent=is_urgent,
            expires=self.holds_up_round,
        )

    def _lending(self) -> AbstractContextManager[object]:
        return self._together.lending() if self._together else nullcontext()

    def use_loss(
        self, model: nn.Module, how: LossMeasure, initial_values: Mapping[str, Tensor]
    ) -> None:
        """Score from now on. Not collective, because a DDP script may call it on rank 0 only."""
        member = self._member
        ranks = member.node.ranks
        batch_size = self._run.training.batch_size // member.share[1]
        feed = Feed(how.dataset, batch_size, how.collate, peer=member.name)
        create = partial(
            self.probe, self._run, model, how.loss, feed, initial_values, member=member
        )
        self._together = create(ranks, member.share) if ranks.size > 1 else create()
        self._alone = None if is_sharded(model) else create()

    def _run_job(self, request: bytes) -> JobSteps:
        ranks = self._member.node.ranks
        if all(ranks.gather(self._together is not None)) and self._together:
            return (yield from self._together.run_job(request))
        if not ranks.is_first:
            return b""
        if self._alone:  # in one step, which is all that the other ranks take
            with self._alone.lending():
                return run_to_end(self._alone.run_job(request))
        if self._member.is_private:
            self._member.warn(
                f"{self.without_loss}, because scores would reveal its data without noise; it can"
                f" judge on other data with score_with(..., public=True). {self.consequence}"
            )
            return b""
        cause = ""
        if self._together:
            cause = "its model is sharded, and some rank has no loss function; "
        where = " on every rank" if ranks.size > 1 else ""
        self._member.warn(
            f"{self.without_loss}; {cause}call swarm.score_with(loss_fn, dataset){where} before the"
            f" loop, or the callback's score_with. {self.consequence}"
        )
        return b""


class ScoringExtension(MeasuringExtension):
    """Answers the node's scoring jobs."""

    job_kind = SCORE_JOB
    probe = UpdateScorer
    without_loss = "this run gives credit, but this member scores no updates"
    consequence = "A round with fewer than 2f+1 scorers earns nothing"
