"""What users are shown of screening."""

from __future__ import annotations

from collections import Counter

from torchbft.protocols.round.features.screening.counts import ScreeningSummary
from torchbft.protocols.round.features.screening.ledger import TOO_FEW_JUDGES, TOO_SLOW
from torchbft.protocols.round.features.screening.records import RoundScreened, Screenings
from torchbft.protocols.round.ledger.state import LedgerState, extension


def summarize(state: LedgerState) -> ScreeningSummary:
    """Return the summary of a ledger state."""
    held = extension(state, Screenings)
    counts = Counter(name for _, names in held.dropped for name in names)
    dropped = dict(sorted(counts.items()))
    return ScreeningSummary(held.screened, held.unscreened, held.why_unscreened, dropped)


def notice(event: object) -> str:
    """Return a line for the operator about a screening that dropped updates or did not happen."""
    if not isinstance(event, RoundScreened):
        return ""
    if event.dropped:
        return (
            f"round {event.round}: screening dropped the update of {', '.join(event.dropped)},"
            " which raised the judges' loss; this is not evidence of a fault"
        )
    if not (event.why_unscreened and event.is_news):
        return ""
    text = f"round {event.round}: the rule runs without screening, because {event.why_unscreened}"
    if event.why_unscreened == TOO_FEW_JUDGES:
        text += "; each member's script should call swarm.score_with(loss_fn, dataset)"
    elif event.why_unscreened == TOO_SLOW:
        text += (
            "; check that every member's script calls swarm.score_with, and if judging is slow,"
            " lower screening.batches or raise timing.commit_floor"
        )
    return text
