"""The validator role within a round: announce readiness, vote to close windows, and attest.

It tells ``Waits`` who owes what in each of these phases, and acts when the deadline has come.
"""

from __future__ import annotations

import math
from dataclasses import replace

from torchbft.primitives.effects import Effect
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger.outcomes import without_all_payloads
from torchbft.protocols.round.ledger.queries import committed_authors
from torchbft.protocols.round.ledger.rules import is_light
from torchbft.protocols.round.ledger.state import LedgerState, PayloadRef, RoundPhase, RoundState
from torchbft.protocols.round.roles.context import RoundContext
from torchbft.protocols.round.roles.interface import FetchPayload
from torchbft.protocols.round.roles.relays import fetch_sources
from torchbft.protocols.round.roles.sizes import second_hand_copies, size_limit
from torchbft.protocols.round.roles.wait import Wait

WINDOWS: dict[str, m.Window] = {RoundPhase.COMMIT: "commit", RoundPhase.REVEAL: "open"}
"""The window that is open in a phase."""


class WindowVoter:
    """Signs the votes with which this peer stops waiting in each phase."""

    def __init__(self, ctx: RoundContext) -> None:
        self._ctx = ctx
        self._size_limit: tuple[int, float] = (-1, math.inf)
        """A round and its limit, which rests on a round that the ledger drops at its end."""

    def _within_limit(self, state: LedgerState, known: RoundState) -> list[PayloadRef]:
        """Return the revealed payloads that may count."""
        if known.number == state.current.number:
            self._size_limit = known.number, size_limit(state, self._ctx.timing)
        return [item for item in known.revealed if item.payload_length <= self._size_limit[1]]

    def announce_ready(self, state: LedgerState, *, has_model: bool) -> list[Effect]:
        """Sign ``Ready``. A contributor waits for its model, or the run would start without it."""
        ctx, current = self._ctx, state.current
        if state.phase != RoundPhase.READY or not ctx.is_validator(current):
            return []
        if ctx.is_contributor(current) and not has_model:
            return []
        return ctx.log.sign(m.Ready(*ctx.header(current.number)))

    def vote_timeout(self, state: LedgerState, now: float) -> list[Effect]:
        """Upon the window's timeout, list the statements held and relay them to the ledger."""
        ctx, current, window = self._ctx, state.current, WINDOWS.get(state.phase)
        if window is None or ctx.phase_start is None or not ctx.is_validator(current):
            return []
        if ctx.log.get(current.number, f"close-{window}") is not None:
            return []
        if ctx.wait_until(self.closes_at(state), now):
            return []
        effects: list[Effect] = []
        listed = set()
        for index, member in enumerate(current.members):
            tx = self._held_tx(current, window, member.name)
            if tx is None and window == "commit":
                tx = self._held_tx(current, m.ABSTAIN_SLOT, member.name)
            if tx is not None:
                listed.add(index)
                effects += ctx.log.relay(tx) if tx else []
        bitmap = m.encode_bitmap(listed, len(current.members))
        vote = m.WindowTimeout(*ctx.header(current.number), window, bitmap)
        return [*effects, *ctx.log.sign(vote)]

    def _held_tx(self, current: RoundState, slot: str, author: str) -> bytes | None:
        """Return the author's transaction to relay, b"" if none is needed, or None if not held."""
        ctx, recorded = self._ctx, current.slot(slot, author)
        if recorded is not None and not recorded.late:
            return b""
        if author == ctx.me and ctx.log.get(current.number, slot) is not None:
            return b""
        held = ctx.arrivals.txs(current.number, slot, author)
        return next((tx for tx in held if ctx.application.validation_error(tx) is None), None)

    def attest(self, state: LedgerState, now: float) -> list[Effect]:
        """Fetch the revealed payloads, and attest once the expected ones are here or time is up.

        An inactive member cannot cause a timeout by withholding its payload, unless the round would
        be void without it.
        """
        ctx, current, number = self._ctx, state.current, state.current.number
        if state.phase != RoundPhase.ATTEST or ctx.phase_start is None:
            return []
        if is_light(state, current, ctx.me):
            return []
        revealed = self._within_limit(state, current)
        status = {item.author: ctx.arrivals.status(number, item) for item in revealed}
        missing = [x for x in revealed if status[x.author] == m.PayloadStatus.MISSING]
        effects: list[Effect] = [
            FetchPayload.of(
                number, item, fetch_sources(state, ctx.me, item.author, item.payload_length)
            )
            for item in missing
            if ctx.once("fetch", number, item.author)
        ]
        if not ctx.is_validator(current) or ctx.log.get(number, "attest") is not None:
            return effects
        wait = self.open_wait(state)
        assert wait is not None, "the attest phase has begun"
        is_short = len(wait.usable) < wait.needed
        is_awaited = wait.owing if is_short else wait.missing
        if is_awaited and ctx.wait_until(ctx.waits.deadline(wait), now):
            return effects
        statuses = bytes(status.get(x.name, m.PayloadStatus.NONE) for x in current.members)
        return [*effects, *ctx.log.sign(m.Attestation(*ctx.header(number), statuses))]

    # --- Who owes what ----------------------------------------------------------------------------

    def open_wait(self, state: LedgerState) -> Wait | None:
        """Return what the current phase waits for, if it waits for contributors and has begun."""
        return self._wait(state, state.current, state.phase)

    def closes_at(self, state: LedgerState) -> float:
        """Return when this peer stops waiting in the current phase. It may be infinite."""
        wait = self.open_wait(state)
        return math.inf if wait is None else self._ctx.waits.deadline(wait)

    def end_phase(self, state: LedgerState, number: int, phase: str, now: float) -> list[Effect]:
        """Account for a phase that has just ended."""
        known = state.round_of(number)
        wait = None if known is None else self._wait(state, known, phase)
        return [] if wait is None else [*self._ctx.waits.settle(wait, now)]

    def _wait(self, state: LedgerState, known: RoundState, phase: str) -> Wait | None:
        start = self._ctx.phase_start
        if start is None:
            return None
        if phase == RoundPhase.COMMIT:
            return self._for_commitments(state, known, start)
        if phase == RoundPhase.REVEAL:
            return self._for_reveals(known, start)
        if phase == RoundPhase.ATTEST and not is_light(state, known, self._ctx.me):
            return self._for_payloads(state, known, start)
        return None

    def _for_commitments(self, state: LedgerState, known: RoundState, start: float) -> Wait:
        arrivals = self._ctx.arrivals
        names = {member.name for member in known.contributors}
        abstentions = arrivals.times(known.number, m.ABSTAIN_SLOT)
        has_abstentions = state.genesis.format.has_abstentions
        # In version 1, nobody sees another member abstain. A peer that abstained goes by its own
        # time, and the others follow once an honest validator must have voted.
        has_honest_vote = known.power(known.authors("close-commit")) > known.voting.f
        done_at = start if has_honest_vote else abstentions.get(self._ctx.me, math.inf)
        before = state.round_of(known.number - 1)
        return replace(
            self._for_answers(known, "commit", names, start),
            unusable=abstentions,
            may_stay_open=has_abstentions and not state.passed,  # a change needs the round's end
            someone_done_at=max(done_at, start),
            fetching=() if before is None else without_all_payloads(before),
        )

    def _for_reveals(self, known: RoundState, start: float) -> Wait:
        ctx = self._ctx
        names = set(committed_authors(known))
        if ctx.me in names:
            ctx.arrivals.record(known.number, "open", ctx.me, start)
        return self._for_answers(known, "open", names, start)

    def _for_payloads(self, state: LedgerState, known: RoundState, start: float) -> Wait:
        arrivals = self._ctx.arrivals
        revealed = self._within_limit(state, known)
        status = {item.author: arrivals.status(known.number, item) for item in revealed}
        wait = self._for_answers(known, "attest", set(status), start)
        # What this peer has stored may be another payload than the one that counts.
        missing = {name for name in status if status[name] == m.PayloadStatus.MISSING}
        malformed = {name for name in status if status[name] == m.PayloadStatus.MALFORMED}
        roots = (item.payload_root for item in revealed if item.author in missing)
        answers = {name: at for name, at in wait.answers.items() if name not in missing}
        # A payload that arrived before the reveals had ended is reported only then.
        last_bytes = {item.author: arrivals.last_progress([item.payload_root]) for item in revealed}
        return replace(
            wait,
            owing=frozenset(missing),
            answers=answers,
            arrivals={name: min(at, last_bytes[name] or at) for name, at in answers.items()},
            unusable=malformed,
            progress_at=arrivals.last_progress(roots),
            size=sum(x.payload_length for x in revealed if x.author not in malformed),
            copies=second_hand_copies(known, wait.jury, self._ctx.timing),
        )

    def _for_answers(self, known: RoundState, phase: str, names: set[str], start: float) -> Wait:
        """Return the wait for an answer from each of these members."""
        ctx = self._ctx
        times = ctx.arrivals.times(known.number, "payload" if phase == "attest" else phase)
        answers = {name: at for name, at in times.items() if name in names}
        able = frozenset(names).difference(known.banned)
        return Wait(
            phase=phase,
            round=known.number,
            start=start,
            jury=ctx.jury(known),
            permanent=ctx.without_guests(ctx.jury(known)),
            owing=able.difference(answers),
            awaited=able.intersection(known.expected),
            answers=answers,
            needed=known.m_min,
        )
