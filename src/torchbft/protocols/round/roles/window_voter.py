"""The validator role within a round: announce readiness, vote to close windows, and attest.

``AdaptiveTimeouts`` predicts each phase's timeout from earlier rounds. Training can take far longer
than predicted at every member at once (an evaluation, a checkpoint, compilation), so the commit
window also follows the arrivals of its own round. See ``docs/protocol/round.md``, "Timeouts".
"""

from __future__ import annotations

import math
from collections.abc import Collection

from torchbft.primitives.effects import Effect
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger.membership.guests import guest_names, permanent_jury
from torchbft.protocols.round.ledger.queries import committed_authors
from torchbft.protocols.round.ledger.rules import is_light
from torchbft.protocols.round.ledger.state import LedgerState, RoundPhase, RoundState, RoundVerdict
from torchbft.protocols.round.roles.context import RoundContext
from torchbft.protocols.round.roles.interface import FetchPayload
from torchbft.protocols.round.roles.relays import fetch_sources

STRAGGLER_FACTOR = 1.5
"""Once a round can count, the remaining members get this multiple of the (n - f)-th arrival. It is
below ``timing.factor`` so that a dead member does not triple an hour-long evaluation."""

GRACE_SHARE = 0.15
"""Once the jury has answered, the others get this share of its training time, and at least
``timing.open_floor``. That exceeds the margin within which a slow member keeps all its steps."""

WINDOWS: dict[str, m.Window] = {RoundPhase.COMMIT: "commit", RoundPhase.REVEAL: "open"}
"""The window that is open in a phase."""


class WindowVoter:
    """Decides when this peer stops waiting in each phase, and signs the vote that says so.

    A ``start`` argument is the local start time of the phase.

    Attributes:
        connected: The members that this peer has a connection to.
    """

    def __init__(self, ctx: RoundContext) -> None:
        self._ctx = ctx
        self.connected: Collection[str] = ()
        self._training_seconds = 0.0
        """How long the jury's (n - f)-th commitment took in the last commit window."""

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
        at = self.closes_at(state, ctx.phase_start)
        if at is None or ctx.wait_until(at, now):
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
        status = {item.author: ctx.arrivals.status(number, item) for item in current.revealed}
        missing = [x for x in current.revealed if status[x.author] == m.PayloadStatus.MISSING]
        effects: list[Effect] = [
            FetchPayload.of(
                number, item, fetch_sources(state, ctx.me, item.author, item.payload_length)
            )
            for item in missing
            if ctx.once("fetch", number, item.author)
        ]
        if not ctx.is_validator(current) or ctx.log.get(number, "attest") is not None:
            return effects
        at = ctx.phase_start + self.predicted_timeout(state, ctx.phase_start)
        held = [status.get(name) for name in ctx.jury(current).members].count(m.PayloadStatus.HELD)
        too_few = held < current.m_min
        if not too_few:
            revealed = {item.author for item in current.revealed}
            at = min(at, self._end_of_grace(current, "payload", revealed, ctx.phase_start))
        is_awaited = any(too_few or x.author in current.expected for x in missing)
        if is_awaited and ctx.wait_until(at, now):
            return effects
        statuses = bytes(status.get(x.name, m.PayloadStatus.NONE) for x in current.members)
        return [*effects, *ctx.log.sign(m.Attestation(*ctx.header(number), statuses))]

    # --- Timeouts ---------------------------------------------------------------------------------

    def measure_phase(self, state: LedgerState, number: int, phase: str, now: float) -> None:
        """Feed the arrivals of a phase that just ended into the timeouts of later rounds."""
        ctx, known, start = self._ctx, state.round_of(number), self._ctx.phase_start
        kind = "payload" if phase == RoundPhase.ATTEST else WINDOWS.get(phase)
        if kind is None or start is None or known is None or known.verdict == RoundVerdict.VOID:
            return
        delays = ctx.delays(known, kind, start)
        quorum = ctx.jury(known).quorum
        ctx.timeouts.observe(phase, delays, quorum, now - start)
        if phase == RoundPhase.COMMIT:
            self._training_seconds = max(sorted(delays)[:quorum], default=0.0)

    def predicted_timeout(self, state: LedgerState, start: float) -> float:
        """Return the timeout of the current commit, reveal or attest phase, in seconds."""
        ctx, current = self._ctx, state.current
        delays = ctx.delays(current, WINDOWS.get(state.phase, "payload"), start)
        # Nothing is revealed before the attest phase. A rejected payload's size adds no time.
        size = sum(
            item.payload_length
            for item in current.revealed
            if ctx.arrivals.status(current.number, item) != m.PayloadStatus.MALFORMED
        )
        quorum = ctx.jury(current).quorum
        return ctx.timeouts.timeout(state.phase, size=size, arrivals=delays, quorum=quorum)

    def closes_at(self, state: LedgerState, start: float) -> float | None:
        """Return when to vote to close the open window.

        That is None while no honest member may be done, or while a needed member is at work.
        """
        if self.needed_members(state):
            return None
        is_commit = state.phase == RoundPhase.COMMIT
        least = self._commit_allowance(state.current, start) if is_commit else 0.0
        if least is None:
            return None
        at = start + max(least, self.predicted_timeout(state, start))
        current = state.current
        window = WINDOWS[state.phase]
        usable = len(
            self._ctx.commitments(current)
            if is_commit
            else self._ctx.delays(current, window, start)
        )
        if usable < current.m_min:
            return at
        owing = current.expected if is_commit else committed_authors(current)
        return min(at, self._end_of_grace(current, window, owing, start))

    def needed_members(self, state: LedgerState) -> set[str]:
        """Return the connected members that owe a commitment, if a round needs all who are present.

        A timeout could then only void this round and the next ones. A Byzantine member gains
        nothing from the wait, since it could stop those rounds anyway. With one member to spare,
        the timeout applies, or it could stall every round in which an honest member abstains.
        """
        ctx, current = self._ctx, state.current
        if state.phase != RoundPhase.COMMIT or not state.genesis.format.has_abstentions:
            return set()
        committed = ctx.commitments(current).keys()
        jurors = set(ctx.jury(current).members).difference(current.banned)
        if (jurors - committed) & guest_names(state):  # void rounds shed absent guests
            return set()
        present = jurors & {ctx.me, *self.connected, *committed}
        if len(present) != current.m_min:
            return set()
        owing = present - committed
        abstentions = (ctx.arrivals.time_of(current.number, m.ABSTAIN_SLOT, x) for x in owing)
        return owing if all(at is None for at in abstentions) else set()

    def _end_of_grace(
        self, current: RoundState, kind: str, owing: Collection[str], start: float
    ) -> float:
        """Return until when to wait for members outside the jury. Infinite while it owes an item.

        Args:
            current: The round.
            kind: The kind of the items.
            owing: The members that have one to send.
            start: The start of the phase.
        """
        ctx = self._ctx
        awaited = {name for name in current.expected if name in owing} - set(current.banned)
        jurors = awaited.difference(ctx.jury(current).uncounted)
        times = [ctx.arrivals.time_of(current.number, kind, name) for name in jurors]
        if jurors == awaited or None in times:
            return math.inf
        last = max([start, *filter(None, times)])
        training = last - start if kind == "commit" else self._training_seconds
        return last + max(GRACE_SHARE * training, ctx.timeouts.grace_floor)

    def _commit_allowance(self, current: RoundState, start: float) -> float | None:
        """Return a timeout that scales with the (f + 1)-th commitment or abstention.

        Whatever f members do, that arrival comes no earlier than the first honest one and no later
        than the (f + 1)-th honest one.
        """
        ctx = self._ctx
        delays, quorum = sorted(ctx.delays(current, "commit", start)), ctx.jury(current).quorum
        if len(delays) <= current.f:
            return self._allowance_without_arrivals(current, start)
        allowance = ctx.timeouts.factor * delays[current.f]
        commitments = len(delays) - len(ctx.delays(current, m.ABSTAIN_SLOT, start))
        if len(delays) < quorum or commitments < current.m_min:
            return allowance
        return min(allowance, STRAGGLER_FACTOR * delays[quorum - 1])

    def _allowance_without_arrivals(self, current: RoundState, start: float) -> float | None:
        """Return a timeout while at most f members have answered, or None.

        Most guests may have vanished, so the permanent members' answers can set one. In version 1,
        nobody sees another member abstain, so a peer that abstained goes by its own time. The
        others follow once an honest validator must have voted to close the window.
        """
        state = self._ctx.application.state
        if guest_names(state):
            jury = permanent_jury(state)
            delays = self._ctx.arrivals.delays(current.number, "commit", start, jury.uncounted)
            if len(delays) > jury.f:
                return self._ctx.timeouts.factor * sorted(delays)[jury.f]
        abstained = self._ctx.arrivals.time_of(current.number, m.ABSTAIN_SLOT, self._ctx.me)
        if abstained is not None:
            return self._ctx.timeouts.factor * max(abstained - start, 0.0)
        return 0.0 if current.power(current.authors("close-commit")) > current.voting.f else None
