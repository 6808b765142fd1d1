"""Unequal steps and overlap, as the ledger sees them."""

from __future__ import annotations

from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.features.pacing import ledger
from torchbft.protocols.round.features.pacing.records import Paces, PaceSettings
from torchbft.protocols.round.features.pacing.statements import Pace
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
    statements={Pace: feature_statement(Role.CONTRIBUTOR, ledger.pace_error, ledger.apply_pace)},
    follows_secrets=False,
    assign=ledger.assign_paced,
    steps=ledger.steps_of,
)
