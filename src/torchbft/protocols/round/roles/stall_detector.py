"""The role that reports whom a phase waits for, and halts a run that is stuck.

See ``docs/protocol/round.md``, "Halting".
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from torchbft.primitives.effects import Effect
from torchbft.primitives.ids import PeerId, Round
from torchbft.protocols.round.ledger.jury import jury_of
from torchbft.protocols.round.ledger.queries import committed_authors, valid_timeout_voters
from torchbft.protocols.round.ledger.rules import awaited_statements
from torchbft.protocols.round.ledger.state import (
    FeaturedState,
    LedgerState,
    RoundPhase,
    RoundState,
)
from torchbft.protocols.round.roles.context import RoundContext
from torchbft.protocols.round.roles.interface import Halt, Waiting
from torchbft.protocols.round.roles.remedies import GO_BACK, RESTART
from torchbft.protocols.round.roles.root_certifier import RootCertifier
from torchbft.protocols.round.roles.window_voter import WINDOWS, WindowVoter

FIRST_NOTICE = 3.0
"""Seconds until a wait is first reported, so that the user sees it within five."""

MAX_NOTICE_GAP = 600.0
"""The interval between reports doubles up to this many seconds."""

HALT_TIMEOUTS = 4.0
"""A stuck phase halts the run after this many of its timeouts, and no sooner than the limits
below."""

INVALID_VOTES_LIMIT = 20.0
"""Seconds until a halt if timeout votes of more than f power list statements that never arrive.
Waiting cannot fix that."""

SILENCE_LIMIT = 86_400.0
"""Seconds until a halt without f + 1 commitments, or without a quorum of timeout votes or
attestations. Silence looks like a long evaluation, a network partition or a reboot, and those
end."""


class StallDetector:
    """Watches the current phase for a lack of progress."""

    def __init__(self, ctx: RoundContext, voter: WindowVoter, roots: RootCertifier) -> None:
        self._ctx, self._voter, self._roots = ctx, voter, roots
        self.start_phase(0.0)

    def start_phase(self, now: float) -> None:
        """Restart the schedule of ``Waiting`` reports."""
        self._notice_at, self._notice_gap = now + FIRST_NOTICE, FIRST_NOTICE
        self._noticed_at = now

    def check_votes(self, state: LedgerState, now: float) -> list[Effect]:
        """Halt if this peer's timeout vote or attestation is final and no quorum follows."""
        ctx, current, window = self._ctx, state.current, WINDOWS.get(state.phase)
        if ctx.phase_start is None or not (window or state.phase == RoundPhase.ATTEST):
            return []
        slot = f"close-{window}" if window else "attest"
        voted_at = ctx.arrivals.time_of(current.number, slot, ctx.me)
        if voted_at is None or current.slot(slot, ctx.me) is None:
            return []
        invalid = current.authors(slot) - valid_timeout_voters(current, window) if window else set()
        # What the votes list may be in the mempool: a network partition stops all blocks.
        is_hopeless = current.power(invalid) > current.voting.f and not ctx.application.pending()
        least = INVALID_VOTES_LIMIT if is_hopeless else SILENCE_LIMIT
        limit = max(HALT_TIMEOUTS * ctx.waits.patience(window or "attest"), least)
        if ctx.wait_until(voted_at + limit, now):
            return []
        return [Halt(_no_quorum_message(current, slot, invalid))]

    def check_commitments(self, state: LedgerState, now: float) -> list[Effect]:
        """Halt if the commit window is a day old and still has too few arrivals to time out."""
        ctx, current, start = self._ctx, state.current, self._ctx.phase_start
        if state.phase != RoundPhase.COMMIT or start is None:
            return []
        if self._voter.closes_at(state) < math.inf:
            return []
        limit = max(HALT_TIMEOUTS * ctx.waits.patience("commit"), SILENCE_LIMIT)
        if ctx.wait_until(start + limit, now):
            return []
        silent = self._silent(current, "commit", (member.name for member in current.contributors))
        reason = (
            f"no commitment from {', '.join(silent)} in round {current.number} after"
            f" {limit / 3600:.0f} hours; check their training scripts, then {RESTART}"
            " (raise timing.commit_floor to allow longer rounds)"
        )
        return [Halt(reason)]

    def report_waiting(self, state: LedgerState, now: float) -> list[Effect]:
        """Report whom the phase waits for, at doubling intervals."""
        wait = self._voter.open_wait(state)
        if wait and self._noticed_at < wait.ready_at:  # earlier reports named nearly everyone
            self._notice_at = min(self._notice_at, wait.ready_at + FIRST_NOTICE)
        is_trained = state.phase in (RoundPhase.ROOT, RoundPhase.FINISHED)
        if (is_trained and not state.unsigned_round) or self._ctx.wait_until(self._notice_at, now):
            return []
        self._noticed_at = now
        self._notice_gap = min(2 * self._notice_gap, MAX_NOTICE_GAP)
        self._notice_at = now + self._notice_gap
        self._ctx.wake_at(self._notice_at)
        phase, peers, until = self._awaited(state)
        if not peers:  # Everything has arrived, but no block contains it yet.
            phase, until = "ledger", None
        needed = wait.indispensable(self._ctx.waits.connected) if wait else set()
        if phase == "commit" and needed and self._ctx.me not in needed:
            peers = tuple(map(PeerId, sorted(needed)))
            return [Waiting(Round(state.current.number), phase, peers, None, are_needed=True)]
        return [Waiting(Round(state.current.number), phase, peers, until)]

    def _awaited(self, state: LedgerState) -> tuple[str, tuple[PeerId, ...], float | None]:
        """Return what is awaited, from whom, and until when."""
        current, window = state.current, WINDOWS.get(state.phase)
        validators = [member.name for member in current.validators]
        if (awaited := awaited_statements(state)) is not None:
            kind, _, _ = awaited.slot.partition("/")
            return kind, tuple(map(PeerId, awaited.authors)), None
        if self._roots.is_waiting(state):
            return "root", self._roots.votes.missing() if self._roots.votes else (), None
        closes_at = self._voter.closes_at(state)
        until = closes_at if closes_at < math.inf else None
        wait = self._voter.open_wait(state) if state.phase == RoundPhase.ATTEST else None
        if wait and wait.owing and self._ctx.log.get(current.number, "attest") is None:
            return "payloads", tuple(map(PeerId, sorted(wait.owing))), until
        if window is None:
            slot = "rooted" if state.phase == RoundPhase.ROOT else str(state.phase)
            return slot, self._silent(current, slot, validators), None
        if self._ctx.log.get(current.number, f"close-{window}") is not None:
            return window, self._silent(current, f"close-{window}", validators), None
        expected = set(current.expected)
        if window == "open":
            expected &= committed_authors(current)
        return window, self._silent(current, window, expected), until

    def _silent(self, current: RoundState, slot: str, names: Iterable[str]) -> tuple[PeerId, ...]:
        """Return who has not filled a slot. This peer's own statement counts once it is signed."""
        ctx, number = self._ctx, current.number
        silent = {name for name in names if ctx.arrivals.time_of(number, slot, name) is None}
        if ctx.log.get(number, slot) is not None:
            silent.discard(ctx.me)
        return tuple(PeerId(name) for name in sorted(silent))


def _no_quorum_message(current: RoundState, slot: str, invalid: set[str]) -> str:
    silent = sorted({member.name for member in current.validators} - current.authors(slot))
    parts = [f"nothing from {', '.join(silent)}"] if silent else []
    if invalid:
        parts.append(f"{', '.join(sorted(invalid))} list statements that are not on the ledger")
    parts.append(f"once torchbft doctor reaches enough validators, {RESTART}")
    window = "commit" if slot == "close-commit" else "reveal"
    votes = "attestations" if slot == "attest" else f"timeout votes for the {window} window"
    return f"no quorum of {votes} in round {current.number}: {'; '.join(parts)}"


def convictions_error(state: LedgerState) -> str | None:
    """Return a halt message if more members of a round are convicted than it tolerates.

    The next epoch could continue without them, but neither the round's blocks nor its accepted set
    can be trusted.
    """
    convicted = {member.name for member in state.members if member.convicted}
    if not state.genesis.format.has_juries and isinstance(state, FeaturedState):
        # Without juries, nothing else shows that a convicted member was outside the thresholds.
        convicted -= {x.name for x in state.members if x.since and not (x.credit or x.validator)}
    for known in state.rounds if convicted else ():
        names = sorted(member.name for member in known.members if member.name in convicted)
        contributors = len(convicted.intersection(jury_of(state, known).members))
        if known.power(convicted) > known.voting.f or contributors > known.f:
            bound = f"f = {known.f}" if contributors > known.f else "the validators tolerate"
            return (
                f"{', '.join(names)} of {len(known.members)} members in round {known.number}"
                f" are convicted, which is more than {bound}; anything agreed since they"
                f" became faulty may be wrong; {GO_BACK}"
            )
    return None
