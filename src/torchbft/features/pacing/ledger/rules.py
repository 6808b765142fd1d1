"""Unequal steps and overlap, as the ledger sees them."""

from __future__ import annotations

from torchbft.features.pacing.ledger import transition
from torchbft.features.pacing.ledger.records import Paces, PaceSettings
from torchbft.features.pacing.ledger.statements import Pace
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.ledger.rules import (
    FeatureRules,
    Role,
    feature_statement,
)


def _settings(run: RunSpec) -> list[PaceSettings]:
    training = run.training
    samples = training.accumulate * training.batch_size
    return [PaceSettings(samples, training.is_adaptive, training.is_overlapped)]


RULES = FeatureRules(
    settings=(PaceSettings,),
    from_run=_settings,
    extensions=(Paces,),
    statements={
        Pace: feature_statement(Role.CONTRIBUTOR, transition.pace_error, transition.apply_pace)
    },
    follows_secrets=False,
    assign=transition.assign_paced,
    steps=transition.steps_of,
)
