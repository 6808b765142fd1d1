"""The trainer's part in a run with screening."""

from __future__ import annotations

from torchbft.features.scoring.trainer.extension import MeasuringExtension
from torchbft.features.screening.jobs import SCREEN_JOB
from torchbft.features.screening.trainer.judge import UpdateJudge


class ScreeningExtension(MeasuringExtension):
    """Answers the node's screening jobs. Every round waits for them."""

    job_kind = SCREEN_JOB
    probe = UpdateJudge
    without_loss = "this run screens updates, but this member judges none"
    consequence = "With fewer than 2f+1 judges, the aggregation rule runs alone"
    holds_up_round = True

    def _expects_jobs(self) -> bool:
        return self._run.contributor_faults.f > 0
