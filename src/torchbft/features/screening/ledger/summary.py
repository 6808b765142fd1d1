"""What users are shown of screening."""

from __future__ import annotations

from collections import Counter

from torchbft.features.scoring.ledger import decode_scores
from torchbft.features.screening.ledger.history import term_of
from torchbft.features.screening.ledger.records import (
    SCORES_SLOT,
    Checks,
    ModelReviewed,
    RoundScreened,
    Screenings,
    ScreenScores,
    attempt_slot,
)
from torchbft.features.screening.ledger.review import is_unconfirmed
from torchbft.features.screening.ledger.rows import CheckScores
from torchbft.features.screening.ledger.transition import TOO_FEW_JUDGES, TOO_SLOW, UNSETTLED
from torchbft.primitives.screening_counts import ScreeningSummary
from torchbft.protocols.round.ledger.progress import rounds_used
from torchbft.protocols.round.ledger.state import LedgerState, extension


def suspects(state: LedgerState, event: RoundScreened) -> tuple[str, ...] | None:
    """Return the members that a round's screening speaks against, or None if it was not judged.

    An update that the rule already ignores is never dropped, so the judges' suspicions count too.
    A positive one puts an update among that judge's f worst. That is common in a single round.
    """
    decided = state.round_of(event.round)
    if decided is None or event.is_rejected or (event.why_unscreened and not event.dropped):
        return None
    authors = [item.author for item in decided.accepted]
    votes = Counter[str]()
    for slot in decided.of_kind(attempt_slot(SCORES_SLOT, 0)):
        if isinstance(statement := slot.statement, ScreenScores):
            row = decode_scores(statement.scores) or (0,)  # an abstention has no suspicions
            scores = zip(authors, CheckScores.from_row(row).suspicions, strict=False)
            votes.update(name for name, score in scores if score > 0)
    return tuple(name for name in authors if name in event.dropped or votes[name] > decided.f)


def summarize(state: LedgerState) -> ScreeningSummary:
    """Return the summary of a ledger state."""
    held = extension(state, Screenings)
    checks = extension(state, Checks)
    counts = Counter(
        name for number, names in held.dropped if number not in checks.rejected for name in names
    )
    used = rounds_used(state)
    return ScreeningSummary(
        held.screened,
        held.unscreened,
        held.why_unscreened,
        dropped=dict(sorted(counts.items())),
        tried=checks.tried,
        excluded={x.name: x.until - used for x in checks.history.in_force(used, state.current.f)},
        rejected=checks.rejected,
        lacks_final_trial=is_unconfirmed(state),
    )


def notice(event: object) -> str:
    """Return a line for the operator about a screening that changed the step or did not happen."""
    if isinstance(event, ModelReviewed) and event.is_harmed:
        without = f", without {', '.join(event.named)}" if event.named else ""
        text = "the model failed its last trial, so the members that stay train one more round"
        return f"round {event.round}: {text}{without}"
    if not isinstance(event, RoundScreened):
        return ""
    text = "; ".join(filter(None, (_result(event), _shortage(event))))
    return text and f"round {event.round}: {text}"


def _result(event: RoundScreened) -> str:
    if event.is_rejected:
        return "screening kept the old model, because every candidate raised the judges' loss"
    terms = dict.fromkeys(event.dropped, 1) if event.named is None else dict(event.named)
    if not terms:
        return ""
    text = f"screening dropped the update of {', '.join(terms)}, which raised the judges' loss"
    for name, rounds in terms.items():
        if rounds > 1:
            text += f"; {name} is excluded for {rounds} rounds"
    return f"{text}; this is not evidence of a fault"


def _shortage(event: RoundScreened) -> str:
    if not (event.why_unscreened and event.is_news):
        return ""
    text = f"the rule runs without screening, because {event.why_unscreened}"
    if event.named or event.why_unscreened == UNSETTLED:
        text = f"screening is incomplete, because {event.why_unscreened}"
    if event.why_unscreened == TOO_FEW_JUDGES:
        text += (
            "; each script should call swarm.score_with, and torchbft status shows who cannot judge"
        )
    elif event.why_unscreened == TOO_SLOW:
        text += (
            "; check that every member's script calls swarm.score_with, and if judging is slow,"
            " lower screening.batches or raise timing.factor"
        )
    elif event.why_unscreened == UNSETTLED:
        text += "; torchbft status shows who is late"
    return text


def renewed_terms(state: LedgerState) -> dict[str, int]:
    """Return the whole term of each exclusion in force, which a continued run begins again.

    The rounds that are left would differ between members whose ledgers end at different rounds.
    """
    excluded = summarize(state).excluded
    exclusions = extension(state, Checks).history.exclusions
    return {one.name: term_of(one.count) for one in exclusions if one.name in excluded}
