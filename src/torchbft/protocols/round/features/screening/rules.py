"""Screening, as the ledger sees it."""

from __future__ import annotations

from msgspec import UNSET

from torchbft.primitives.formats import Format
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.features.credit.scores import UNIT
from torchbft.protocols.round.features.screening import ledger, summary
from torchbft.protocols.round.features.screening.records import (
    Screenings,
    ScreeningSettings,
    ScreenScores,
    ScreenTimeout,
)
from torchbft.protocols.round.ledger.rules import FeatureRules, Role, feature_statement


def settings_of(run: RunSpec) -> ScreeningSettings:
    """Return the genesis settings of a run with screening."""
    assert run.screening is not UNSET, "the run has screening"
    return ScreeningSettings(round(run.screening.margin * UNIT))


RULES = FeatureRules(
    settings=(ScreeningSettings,),
    from_run=lambda run: [settings_of(run)],
    extensions=(Screenings,),
    statements={
        ScreenScores: feature_statement(
            Role.CONTRIBUTOR, ledger.scores_error, needs=Format.has_screening, tracked=True
        ),
        ScreenTimeout: feature_statement(
            Role.VALIDATOR, ledger.timeout_error, needs=Format.has_screening, allows_convicted=True
        ),
    },
    follows_secrets=False,
    on_events=ledger.on_events,
    awaited=ledger.awaited,
    dropped=ledger.dropped_authors,
    summary=lambda state: {"screening": summary.summarize(state)},
    notice=summary.notice,
)
