"""Choose which updates are audited, and by whom.

Each contributor's own secret decides whether it audits anyone in a round, and whom. No other member
can predict or influence that draw. Updates that must be audited in any case get an auditor from the
joint randomness.

Those are each member's first ``probation`` updates, the next after an expired audit, and all of the
last round, after which no secrets are opened. So are a suspended member's, one at a time, from
``window`` rounds after its failure. Round r is drawn when the commit window of r + 1 closes, from
secrets that were bound in r − 1. Withholding one cancels only its owner's draw.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Sequence

from msgspec.structs import replace

from torchbft.features.audit.ledger.cases import tally
from torchbft.features.audit.ledger.queries import (
    audits,
    eligible,
    marks,
    rank,
    settings_of,
    unanswered,
    with_deadline,
    with_marks,
    with_standings,
)
from torchbft.features.audit.ledger.records import (
    RATE_SCALE,
    Case,
    Claim,
    PayloadLengths,
    Standing,
)
from torchbft.primitives.ids import Round
from torchbft.protocols.round.ledger import events as ev
from torchbft.protocols.round.ledger.draws import SecretsOpened, draw
from torchbft.protocols.round.ledger.jury import judges_of
from torchbft.protocols.round.ledger.outcomes import delivered
from torchbft.protocols.round.ledger.rules import Right, Step, has_light_members, lacking
from torchbft.protocols.round.ledger.state import (
    LedgerState,
    RoundPhase,
    RoundState,
    extension,
    with_extension,
)

MAX_OPEN_AUDITS = 16
"""An auditor with this many open audits gets no new ones, which bounds the ledger state."""

LINKS_KEPT = 2
"""A member that restarts from a snapshot may not know that its last update was accepted."""


def on_events(state: LedgerState, events: Sequence[ev.Event]) -> Step:
    """Follow the rounds, draw their audits, and tally the votes of the open ones."""
    for event in events:
        if isinstance(event, ev.RoundDecided) and (decided := state.round_of(event.round)):
            state = _record_claims(state, decided)
        elif isinstance(event, ev.RootSigned) and (signed := state.round_of(event.round)):
            state = _record_links(state, signed)
        elif isinstance(event, ev.RoundVoid) and _undrawn_round(state) == event.round:
            state = with_extension(state, replace(audits(state), undrawn=()))
        elif isinstance(event, SecretsOpened):
            state = _open_cases(state, event, is_last=False)
    last = state.signed
    if state.phase == RoundPhase.ROOT and last and _undrawn_round(state) == last.round:
        no_secrets = SecretsOpened(Round(last.round), last.root, ())
        state = _open_cases(state, no_secrets, is_last=True)
    return tally(state)


def _undrawn_round(state: LedgerState) -> int | None:
    return next((claim.round for claim in audits(state).undrawn), None)


def _record_claims(state: LedgerState, decided: RoundState) -> LedgerState:
    """Note what the members claim to have computed in a round that was just decided."""
    known, settings, assignments = audits(state), settings_of(state), dict(decided.assignments)
    links = {one.name: one.links for one in known.standings}
    claims = tuple(
        Claim(
            decided.number,
            item.author,
            item.payload_root,
            item.trace_root,
            state.signed.root if state.signed else settings.start_root,
            assignments[item.author],
            sum(part.count for part in assignments[item.author]) // settings.step_samples,
            links.get(item.author, ()),
        )
        for item in delivered(decided)
    )
    state = with_marks(state, accepted=(item.author for item in decided.accepted))
    if has_light_members(state) and not settings.exact:  # an exact replay only compares roots
        audited = {(case.round, case.member) for case in known.cases}
        kept = (one for one in extension(state, PayloadLengths).held if one[:2] in audited)
        new = ((decided.number, x.author, x.payload_length) for x in delivered(decided))
        state = with_extension(state, PayloadLengths((*kept, *new)))
    state = with_extension(state, replace(known, undrawn=claims))
    # Cut chains only now: at its failure, a member may already be training from its carry.
    return with_standings(state, _unchained(state), lambda one: replace(one, links=()))


def _unchained(state: LedgerState) -> list[str]:
    """Return the members that must start each round from an empty carry."""
    if not state.genesis.format.restarts_failed_carries:
        return []
    return [one.name for one in audits(state).standings if one.owed]


def _record_links(state: LedgerState, signed: RoundState) -> LedgerState:
    """Chain each member's next round to what its accepted update committed to."""
    unchained = _unchained(state)
    roots = {x.author: x.trace_root for x in signed.accepted if x.author not in unchained}
    return with_standings(
        state, roots, lambda one: replace(one, links=(roots[one.name], *one.links)[:LINKS_KEPT])
    )


def drawn_member(
    secret: bytes, root: bytes, auditor: str, members: Sequence[str], rate: int
) -> str | None:
    """Return whom an auditor's secret selects among the other ``members``, if anyone."""
    if draw(secret, "audit/whether", root, below=RATE_SCALE) >= rate:
        return None
    others = [name for name in members if name != auditor]
    return others[draw(secret, "audit/whom", root, below=len(others))] if others else None


def _open_cases(state: LedgerState, opened: SecretsOpened, *, is_last: bool) -> LedgerState:
    """Draw the audits of the undrawn claims. All those of the run's last round are audited."""
    known, settings = audits(state), settings_of(state)
    claims = {claim.member: claim for claim in known.undrawn}
    load = Counter(case.auditor for case in known.cases if not case.is_silent)
    free = {name for name in eligible(state) if name in claims and load[name] < MAX_OPEN_AUDITS}
    free &= set(judges_of(state, opened.round).members).difference(lacking(state, Right.JUDGE))
    standings = {name: Standing(name) for name in claims} | {s.name: s for s in known.standings}
    exempt = _exempt(state, standings, opened.round)
    names = list(claims)
    pairs = [
        (member, auditor)
        for auditor, secret in opened.secrets
        if auditor in free
        and (member := drawn_member(secret, opened.root, auditor, names, settings.rate))
    ]
    is_full, drawn = is_last or settings.rate == RATE_SCALE, {member for member, _ in pairs}
    due = {x.name for x in standings.values() if x.owed or x.updates < settings.probation}
    due.update(marks(state).repeats)
    forced = [name for name in names if name not in drawn and (is_full or name in due)]
    pairs += _ring(forced, free, opened.seed)
    kept = (pair for pair in sorted(pairs) if pair[0] not in exempt)
    cases = tuple(Case(known.opened + i, claims[m], auditor) for i, (m, auditor) in enumerate(kept))
    known = replace(
        known,
        undrawn=(),
        cases=known.cases + cases,
        opened=known.opened + len(cases),
        trained_steps=known.trained_steps + sum(claim.steps for claim in claims.values()),
    )
    repeats = set(marks(state).repeats).difference(case.member for case in cases)
    state = with_marks(with_extension(state, known), repeats=repeats)
    for case in cases if settings.carries else ():
        state = with_deadline(state, case.number, is_owed=True)
    if state.genesis.format.pauses_probation:  # it must not pass while no audit can be drawn
        names = [name for name in names if name not in exempt]
    return with_standings(state, names, lambda one: replace(one, updates=one.updates + 1))


def _exempt(state: LedgerState, standings: dict[str, Standing], number: int) -> set[str]:
    """Return the suspended members for which another audit would only cost time.

    An update that was aggregated is not exempt, or a member would fall silent just for its draw.
    """
    audited = Counter(case.member for case in audits(state).cases)
    most = MAX_OPEN_AUDITS * len(standings)  # more than can pile up before a suspension
    counted = {name for name in marks(state).accepted if audited[name] < most}
    resting = (
        one.name
        for one in standings.values()
        if one.owed and (number < one.rests_until or one.name in audited)
    )
    return ({*resting, *unanswered(state)} - counted) | (standings.keys() - set(eligible(state)))


def _ring(members: Sequence[str], auditors: set[str], seed: bytes) -> list[tuple[str, str]]:
    """Pair each member with the next auditor in a random cyclic order, which spreads the load."""
    ring = sorted((rank(seed, name), name) for name in auditors) if members else []
    after = ((name, bisect_right(ring, (rank(seed, name), name))) for name in members if ring)
    pairs = ((name, ring[index % len(ring)][1]) for name, index in after)
    return [(name, auditor) for name, auditor in pairs if auditor != name]
