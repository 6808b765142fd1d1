"""The trainer's part in a run with credit or stake."""

from __future__ import annotations

from torchbft.features.credit.jobs import SCORE_JOB
from torchbft.features.credit.trainer.scorer import UpdateScorer
from torchbft.features.scoring.trainer.extension import MeasuringExtension


class ScoringExtension(MeasuringExtension):
    """Answers the node's scoring jobs."""

    job_kind = SCORE_JOB
    probe = UpdateScorer
    without_loss = "this run gives credit, but this member scores no updates"
    consequence = "A round with fewer than 2f+1 scorers earns nothing"
