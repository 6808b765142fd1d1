"""Screening, as the ledger sees it."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import UNSET
from msgspec.structs import replace

from torchbft.features.scoring.ledger import UNIT
from torchbft.features.screening.ledger import checks, review, summary, transition
from torchbft.features.screening.ledger.draws import Draws
from torchbft.features.screening.ledger.earlier import single_tally
from torchbft.features.screening.ledger.history import InheritedExclusions
from torchbft.features.screening.ledger.records import (
    AttemptScores,
    AttemptTimeout,
    Checks,
    Screenings,
    ScreeningSettings,
    ScreenScores,
    ScreenTimeout,
    StopNow,
)
from torchbft.features.screening.ledger.schedule import TrialBudget, budget_of
from torchbft.primitives.formats import Format
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.wire import Wire
from torchbft.protocols.round.ledger.events import Event, RoundDecided
from torchbft.protocols.round.ledger.rules import FeatureRules, Role, Step, feature_statement
from torchbft.protocols.round.ledger.state import LedgerState, extension, with_extension


def settings_of(run: RunSpec) -> ScreeningSettings:
    """Return the genesis settings of a run with screening."""
    assert run.screening is not UNSET, "the run has screening"
    return ScreeningSettings(round(run.screening.margin * UNIT))


def _genesis_of(run: RunSpec) -> list[Wire]:
    excluded = run.screening and run.screening.excluded
    inherited = InheritedExclusions.of(excluded) if excluded else None
    return [one for one in (settings_of(run), budget_of(run), inherited) if one is not None]


def _on_events(state: LedgerState, events: Sequence[Event]) -> Step:
    """Open the screening of a round that was just decided, and advance one that is open."""
    tally = checks if state.genesis.format.checks_candidates else single_tally
    if any(isinstance(event, RoundDecided) for event in events):
        state = tally.begin(state, state.unsigned_round)
    state = review.begin_if_due(state)
    if (found := transition.open_screening(state)) is not None:
        step: Step = (review if transition.is_reviewing(state) else tally).advance(state, *found)
        return step
    held = extension(state, Screenings)
    if held.open is not None:  # votes have made its round void, or have cut its review short
        state = with_extension(state, replace(held, open=None))
    return state, []


RULES = FeatureRules(
    settings=(ScreeningSettings, TrialBudget, InheritedExclusions),
    from_run=_genesis_of,
    extensions=(Screenings, Checks, Draws),
    statements={
        ScreenScores: feature_statement(
            Role.CONTRIBUTOR, transition.scores_error, needs=Format.has_screening, tracked=True
        ),
        ScreenTimeout: feature_statement(
            Role.VALIDATOR,
            transition.timeout_error,
            needs=Format.has_screening,
            allows_convicted=True,
        ),
        AttemptScores: feature_statement(
            Role.CONTRIBUTOR, transition.scores_error, needs=Format.checks_candidates, tracked=True
        ),
        AttemptTimeout: feature_statement(
            Role.VALIDATOR,
            transition.timeout_error,
            needs=Format.checks_candidates,
            allows_convicted=True,
        ),
        StopNow: feature_statement(
            Role.CONTRIBUTOR, review.stop_now_error, needs=Format.checks_candidates
        ),
    },
    follows_secrets=False,
    on_events=_on_events,
    delays_stop=review.delays_stop,
    awaited=transition.awaited,
    dropped=transition.dropped_authors,
    summary=lambda state: {"screening": summary.summarize(state)},
    notice=summary.notice,
)
