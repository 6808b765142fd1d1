"""The ledger's rules for rollouts.

- Upon a signed root, add a policy, and close the batches and tickets that are now too old.
- Upon a ``RolloutsMade`` with a fresh enough policy, replace the ticket with a batch in the pool.
- Upon enough batches in the pool, assign them to the learners of the open round.
- Upon f + 1 rejections of a batch, or n - f learners that cannot use it, suspend its worker.
- Upon the end of a batch's round, pass it if its learner did and nobody objects, or if f + 1 did.
- Upon f + 1 passes against a learner's rejection, ignore that learner for ``suspension_rounds``.
- While the pool is short, give every idle worker a ticket.

See ``docs/protocol/rollouts.md``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from torchbft.features.rollouts.ledger import queries as q
from torchbft.features.rollouts.ledger.events import TicketClosed, TicketOutcome
from torchbft.features.rollouts.ledger.records import (
    AnnouncedBatch,
    Order,
    Policy,
    RolloutState,
    Ticket,
)
from torchbft.features.rollouts.ledger.statements import RolloutsMade, RolloutVerdict
from torchbft.primitives.digests import sha256
from torchbft.primitives.wire import encode
from torchbft.protocols.round.ledger import events as ev
from torchbft.protocols.round.ledger.jury import judges_of, jury_of
from torchbft.protocols.round.ledger.progress import rounds_used
from torchbft.protocols.round.ledger.rules import Right, lacking
from torchbft.protocols.round.ledger.state import (
    LedgerState,
    RoundPhase,
    RoundVerdict,
    extension,
    with_extension,
)

REVIEW_ROUNDS = 3
"""Rounds after its own for which a batch still takes verdicts."""
MAX_DOUBLINGS = 20

_Step = tuple[LedgerState, list[ev.Event]]


def _rollouts(state: LedgerState) -> RolloutState:
    return extension(state, RolloutState)


def _update(state: LedgerState, **fields: Any) -> LedgerState:
    return with_extension(state, replace(_rollouts(state), **fields))


def _update_standing(state: LedgerState, name: str, count: str, **fields: Any) -> LedgerState:
    """Add 1 to one of a member's counters, and set other fields."""
    old = q.standing(state, name)
    new = replace(old, **{count: getattr(old, count) + 1}, **fields)
    others = (one for one in _rollouts(state).standings if one.name != name)
    return _update(state, standings=tuple(sorted((*others, new), key=lambda one: one.name)))


def _batch(state: LedgerState, number: int) -> AnnouncedBatch | None:
    return next((one for one in _rollouts(state).batches if one.number == number), None)


def _put_batch(state: LedgerState, batch: AnnouncedBatch) -> LedgerState:
    batches = _rollouts(state).batches
    return _update(state, batches=tuple(batch if x.number == batch.number else x for x in batches))


def judges(state: LedgerState) -> list[str]:
    """Return the learners that judge the batches of the current round."""
    return list(jury_of(state, state.current).members)


def open_rounds(state: LedgerState) -> set[int]:
    """Return the rounds whose batches are still being judged."""
    return {batch.round for batch in _rollouts(state).batches if batch.learner}


def workers(state: LedgerState) -> list[str]:
    """Return the members that get tickets. If all are suspended, none is left out."""
    excluded = (*q.settings_of(state).learners_only, *state.current.banned)
    names = [member.name for member in state.current.members if member.name not in excluded]
    suspended = lacking(state, Right.WORK)
    return [name for name in names if name not in suspended] or names


# --- Statements -----------------------------------------------------------------------------------


def made_error(made: RolloutsMade, state: LedgerState) -> str | None:
    """Return why an announcement is invalid, or None. This is what bounds staleness."""
    if (made.ticket, made.author) not in {(x.number, x.worker) for x in _rollouts(state).tickets}:
        return f"ticket {made.ticket} is not open for {made.author}"
    if Policy(made.policy, made.policy_root) not in (known := q.policies(state)):
        first, last = known[0].version, known[-1].version
        return f"policy {made.policy} is not one of the agreed policies {first} to {last}"
    return None


def apply_made(made: RolloutsMade, state: LedgerState) -> _Step:
    """Put an announced batch into the pool."""
    known = _rollouts(state)
    (ticket,) = (one for one in known.tickets if one.number == made.ticket)
    order = Order(ticket, Policy(made.policy, made.policy_root))
    batches = (*known.batches, AnnouncedBatch(order, made.root, made.length))
    tickets = tuple(one for one in known.tickets if one != ticket)
    return _update(state, tickets=tickets, batches=batches), []


def verdict_error(verdict: RolloutVerdict, state: LedgerState) -> str | None:
    """Return why a verdict is invalid, or None."""
    batch, author = _batch(state, verdict.ticket), verdict.author
    if batch is None or not batch.learner:
        return f"batch {verdict.ticket} takes no verdicts"
    if author not in judges_of(state, batch.round).members:
        return f"{author} does not judge rollouts"
    is_repeated = verdict.finding == "unavailable" and author in batch.missed_by
    is_judged = is_repeated or batch.is_judged_by(author)
    return f"{author} has already judged batch {verdict.ticket}" if is_judged else None


def apply_verdict(verdict: RolloutVerdict, state: LedgerState) -> _Step:
    """Record a verdict. It replaces its author's report that the batch was unavailable."""
    batch, author = _batch(state, verdict.ticket), verdict.author
    assert batch is not None, "verdict_error has passed"
    batch = replace(batch, missed_by=tuple(name for name in batch.missed_by if name != author))
    if verdict.finding == "unavailable":
        batch = replace(batch, missed_by=(*batch.missed_by, author))
    elif verdict.finding == "pass":
        batch = replace(batch, passed_by=(*batch.passed_by, author))
    else:
        batch = replace(batch, rejected_by=(*batch.rejected_by, (author, verdict.finding)))
    return _put_batch(state, batch), []


# --- Rules ----------------------------------------------------------------------------------------


def on_events(state: LedgerState, events: Sequence[ev.Event]) -> _Step:
    """Apply the rules above after a step of the ledger."""
    emitted: list[ev.Event] = []
    for event in (event for event in events if isinstance(event, ev.RootSigned)):
        known = (*q.policies(state), Policy(q.version(state) + 1, event.root))
        earned = (one for one in _rollouts(state).earned if one[0] + REVIEW_ROUNDS >= event.round)
        kept = known[-q.settings_of(state).max_staleness - 1 :]
        state = _update(state, policies=kept, earned=tuple(earned))
    for batch in _rollouts(state).batches:
        if (outcome := _outcome(state, batch)) is not None:
            state, closed = _close(state, batch, outcome)
            emitted.append(closed)
    state, expired = _expire_tickets(state)
    if state.phase in (RoundPhase.COMMIT, RoundPhase.REVEAL, RoundPhase.ATTEST):
        state = _issue_tickets(_assign(state))
    return state, [*emitted, *expired]


def _outcome(state: LedgerState, batch: AnnouncedBatch) -> TicketOutcome | None:
    """Return how a batch ends now, or None if it stays open."""
    current, is_finished = state.current, state.phase == RoundPhase.FINISHED
    jury = judges_of(state, batch.round if batch.learner else current.number)
    if len(batch.rejected_by) > jury.f:
        return TicketOutcome.FAILED
    # Not f + 1: one honest learner with a slow link must not complete a false accusation.
    if len(batch.rejected_by) + len(batch.missed_by) >= len(jury.members) - jury.f:
        return TicketOutcome.WITHHELD
    is_barred = batch.worker not in workers(state)
    if not batch.learner:
        is_stale = batch.order.policy not in q.policies(state)
        return TicketOutcome.UNUSED if is_stale or is_barred or is_finished else None
    is_trusted = batch.learner in batch.passed_by and not q.is_disputed(state, batch)
    if is_trusted or len(batch.passed_by) > jury.f:
        is_over = batch.round < current.number or current.verdict != RoundVerdict.PENDING
        return TicketOutcome.PASSED if is_over or is_finished else None
    is_late = current.number > batch.round + REVIEW_ROUNDS
    return TicketOutcome.UNUSED if is_late or is_barred or is_finished else None


def _close(
    state: LedgerState, batch: AnnouncedBatch, outcome: TicketOutcome
) -> tuple[LedgerState, TicketClosed]:
    known, now, current = _rollouts(state), q.version(state), state.current
    rounds, reason = q.settings_of(state).suspension_rounds, ""
    state = _update(state, batches=tuple(x for x in known.batches if x.number != batch.number))
    state = _update_standing(state, batch.worker, str(outcome))
    if outcome == TicketOutcome.PASSED:
        paid = current.number - (current.verdict == RoundVerdict.PENDING)
        state = _update(state, earned=(*known.earned, (max(paid, 0), batch.worker)))
        is_contradicted = len(batch.passed_by) > judges_of(state, batch.round).f
        for name, _ in batch.rejected_by if is_contradicted else ():
            state = _update_standing(state, name, "contradicted", ignored_until=now + rounds)
    elif outcome != TicketOutcome.UNUSED and batch.worker not in q.suspended(state):
        findings = Counter(finding for _, finding in batch.rejected_by)
        reason = findings.most_common(1)[0][0] if outcome == TicketOutcome.FAILED else "unavailable"
        until = now + rounds * 2 ** min(q.standing(state, batch.worker).suspensions, MAX_DOUBLINGS)
        state = _update_standing(
            state, batch.worker, "suspensions", suspended_until=until, reason=reason
        )
    return state, TicketClosed(current.number, batch.order.ticket, outcome, batch, reason)


def _expire_tickets(state: LedgerState) -> _Step:
    """A worker has one round more than its first policy stays fresh, to try a newer one."""
    tickets, emitted = _rollouts(state).tickets, list[ev.Event]()
    oldest, allowed = q.version(state) - q.settings_of(state).max_staleness - 1, workers(state)
    kept = tuple(one for one in tickets if one.issued >= oldest and one.worker in allowed)
    for ticket in (one for one in tickets if one.issued < oldest):
        state = _update_standing(state, ticket.worker, "withheld")
        emitted.append(TicketClosed(state.current.number, ticket, TicketOutcome.WITHHELD))
    return (state if kept == tickets else _update(state, tickets=kept)), emitted


def _places(state: LedgerState) -> list[str]:
    """Return a learner for each batch of a round. Those left out train on the others' batches."""
    everyone, ignored = judges(state), lacking(state, Right.JUDGE)
    active = (name for name in everyone if name in state.current.expected)
    names = [name for name in active if name not in ignored] or everyone
    return names * q.settings_of(state).batches_per_round


def _vacancies(state: LedgerState) -> list[str]:
    """Return the places to fill. There are none while a learner's share is left to fall back on."""
    assigned = q.supply(state)
    if not q.is_training(state) or len(assigned) >= q.settings_of(state).batches_per_round:
        return []
    return list((Counter(_places(state)) - Counter(one.learner for one in assigned)).elements())


def _pool(state: LedgerState) -> list[AnnouncedBatch]:
    allowed = workers(state)
    return [x for x in _rollouts(state).batches if not x.learner and x.worker in allowed]


def _assign(state: LedgerState) -> LedgerState:
    """Fill all places at once, oldest batch first, so that all learners start together."""
    places, pool = _vacancies(state), _pool(state)
    if not places or len(pool) < len(places):
        return state
    chosen, number = pool[: len(places)], state.current.number
    chosen.sort(key=lambda one: sha256("rl/learner", state.beacons[0], one.order.ticket.seed))
    for batch, learner in zip(chosen, places, strict=True):
        age = q.version(state) - batch.order.policy.version
        state = _put_batch(state, replace(batch, learner=learner, round=number, staleness=age))
    return state


def _issue_tickets(state: LedgerState) -> LedgerState:
    """Open tickets do not count as supply, so that no round ever waits for a certain worker."""
    looks_ahead = (
        q.settings_of(state).max_staleness and rounds_used(state) + 1 < state.genesis.rounds
    )
    if len(_pool(state)) >= len(_places(state) if looks_ahead else _vacancies(state)):
        return state
    busy = {ticket.worker for ticket in _rollouts(state).tickets}
    for name in (name for name in workers(state) if name not in busy):
        known, count = _rollouts(state), q.standing(state, name).tickets
        seed = sha256("rl/ticket", state.beacons[0], encode((name, count)))
        tickets = (*known.tickets, Ticket(known.issued, name, seed, q.version(state)))
        state = _update(state, tickets=tickets, issued=known.issued + 1)
        state = _update_standing(state, name, "tickets")
    return state
