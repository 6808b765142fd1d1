"""The contributor role: train, commit, reveal, abstain, and vote to stop."""

from __future__ import annotations

from torchbft.primitives.effects import Effect
from torchbft.primitives.ids import Round
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger.progress import stop_voters, stop_wishes
from torchbft.protocols.round.ledger.queries import committed_authors, matching_reveals, reveal_of
from torchbft.protocols.round.ledger.state import LedgerState, RoundPhase, RoundState
from torchbft.protocols.round.roles import interface as io
from torchbft.protocols.round.roles.context import RoundContext
from torchbft.protocols.round.roles.relays import push_targets
from torchbft.protocols.round.roles.sizes import own_limit

LATE_START_SECONDS = 2.0
"""A peer that catches up later than this in a round starts to train with the next one."""

SKIP_FACTOR = 1.25
"""It trains after all if the round lacks commitments at this multiple of the time that the
(f + 1)-th took. Whatever f members do, that time is between those of two honest ones."""


class Contributor:
    """Starts this peer's training and turns its results into signed statements.

    Attributes:
        wants_stop: Whether to vote to end the run, or None if the user has not said. A signed
            statement makes this survive a restart.
        stop_requests: How often the user has asked for that since this process started.
    """

    def __init__(self, ctx: RoundContext) -> None:
        self._ctx = ctx
        self._trained: int | None = None
        self._skipped: tuple[int, float] | None = None
        """A round that this peer leaves to the others, and until when at the latest."""
        self.stop_requests = 0
        self.wants_stop = stop_wishes(ctx.log.statements()).get(ctx.me)

    def resume(self, state: LedgerState, now: float) -> list[Effect]:
        """After a restart, sign the commitment of each reveal that was persisted without one."""
        effects = []
        for known in state.rounds:
            if (reveal := self._own_reveal(known.number)) is not None:
                effects += self._commit(reveal, state, now)
        return effects

    def train(self, state: LedgerState, root: bytes, now: float) -> io.StartTraining | None:
        """Start training from a root, once per round."""
        ctx, current = self._ctx, state.current
        if state.phase != RoundPhase.COMMIT or not self._owes_update(state, current.number):
            return None
        if self._trained == current.number or self._is_skipping(current, now):
            return None
        self._trained = current.number
        assignment = dict(current.assignments).get(ctx.me, ())
        limit = own_limit(state, ctx.me, ctx.timing)
        return io.StartTraining(Round(current.number), assignment, root, byte_limit=limit)

    def sit_out(self, state: LedgerState, root: bytes | None, now: float) -> list[Effect]:
        """Keep the others from waiting for a peer that is catching up, or has only just done so.

        It abstains once the round can count without it. Abstaining earlier could make round after
        round void. With a ``root`` it trains instead, unless the round is well under way and the
        others sufficed in the previous one. If they then fail to, it trains after all.
        """
        ctx, current, previous = self._ctx, state.current, state.previous
        if not state.genesis.format.has_abstentions or state.phase != RoundPhase.COMMIT:
            return []
        if root is not None and ctx.phase_start is not None:
            delay = now - ctx.phase_start
            is_late = delay > LATE_START_SECONDS and self._trained != current.number
            accepted = previous.accepted if previous is not None else ()
            is_spare = sum(item.author != ctx.me for item in accepted) >= current.m_min
            if is_late and is_spare and ctx.once("skip", current.number):
                until = ctx.phase_start + ctx.waits.patience("commit", delay)
                self._skipped = current.number, until
        is_out = root is None or self._is_skipping(current, now)
        if not is_out or len(ctx.commitments(current)) < current.m_min:
            return []
        return self.on_abstained(io.Abstained(Round(current.number), "catching up"), state, now)

    def on_trained(self, event: io.Trained, state: LedgerState, now: float) -> list[Effect]:
        """Sign the reveal and then its commitment, so that a restart can complete the pair.

        The log holds the reveal back until the commit window has closed.
        """
        if not self._owes_update(state, event.round):
            return []
        reveal = self._build_reveal(event, state)
        return [*self._ctx.log.sign(reveal), *self._commit(reveal, state, now)]

    def on_abstained(self, event: io.Abstained, state: LedgerState, now: float) -> list[Effect]:
        """Sign an abstention. Version 1 has no such statement, so the peer just does not commit."""
        ctx = self._ctx
        if not self._owes_update(state, event.round):
            return []
        ctx.arrivals.record(event.round, m.ABSTAIN_SLOT, ctx.me, now)
        if not state.genesis.format.has_abstentions:
            return []
        reason = event.reason[: m.MAX_REASON_BYTES]
        return ctx.log.sign(m.Abstention(*ctx.header(event.round), reason))

    def offer_payload(self, state: LedgerState) -> list[Effect]:
        """Send the payload once the commit window has closed with this peer's commitment in it."""
        ctx, current = self._ctx, state.current
        if state.phase not in (RoundPhase.REVEAL, RoundPhase.ATTEST):
            return []
        reveal = self._own_reveal(current.number) if ctx.me in committed_authors(current) else None
        if reveal is None or not ctx.once("offer", current.number):
            return []
        length = reveal.payload_length
        to = push_targets(state, ctx.me, length)
        return [io.OfferPayload(Round(reveal.round), reveal.payload_root, length, to)]

    def on_stop_request(self, event: io.StopRequested) -> None:
        """Note the user's wish, for ``vote_stop``."""
        self.wants_stop = not event.is_withdrawn
        self.stop_requests = 0 if event.is_withdrawn else self.stop_requests + 1

    def vote_stop(self, state: LedgerState) -> list[Effect]:
        """Sign a stop vote, or its withdrawal, in each round until the ledger agrees.

        One is not enough, because a vote that a lagging peer signs for an old round is invalid.
        """
        ctx = self._ctx
        format_ = state.genesis.format
        is_possible = format_.has_stop_votes if self.wants_stop else format_.withdraws_stop_votes
        if self.wants_stop is None or not is_possible or state.phase == RoundPhase.FINISHED:
            return []
        if not ctx.is_contributor(state.current):
            return []
        has_voted = ctx.me in stop_voters(state)
        has_signed = stop_wishes(ctx.log.statements()).get(ctx.me, has_voted)
        if has_voted == has_signed == self.wants_stop:
            return []
        # Within a round, a withdrawal overrides a vote. A renewed vote is therefore for the next
        # round, and so is its own withdrawal.
        number = state.current.number
        if self.wants_stop:
            number += bool(ctx.log.get(number, m.GO_ON_SLOT))
            return ctx.log.sign(m.StopVote(*ctx.header(number)))
        number += bool(ctx.log.get(number + 1, m.STOP_SLOT))
        return ctx.log.sign(m.StopWithdrawal(*ctx.header(number)))

    def _is_skipping(self, current: RoundState, now: float) -> bool:
        ctx, start = self._ctx, self._ctx.phase_start
        if self._skipped is None or start is None:
            return False
        number, until = self._skipped
        if number != current.number:
            return False
        times = sorted(ctx.commitments(current).values())
        if len(times) > current.f:
            until = min(until, start + SKIP_FACTOR * (times[current.f] - start))
        return ctx.wait_until(until, now)

    def _owes_update(self, state: LedgerState, number: int) -> bool:
        log = self._ctx.log
        answered = log.get(number, "open") or log.get(number, m.ABSTAIN_SLOT)
        return not answered and self._ctx.is_contributor(state.round_of(number))

    def _own_reveal(self, number: int) -> m.Reveal | None:
        tx = self._ctx.log.get(number, "open")
        return own if tx and isinstance(own := m.parse(tx).statement, m.Reveal) else None

    def _build_reveal(self, event: io.Trained, state: LedgerState) -> m.Reveal:
        number = event.round
        share = m.share_commit(
            m.beacon_hash(self._ctx.derive("beacon", number)),
            m.audit_hash(self._ctx.derive("audit", number)),
        )
        before = state.round_of(number - 1)
        is_bound = before is not None and self._ctx.me in matching_reveals(before)
        return m.Reveal(
            *self._ctx.header(number),
            self._ctx.derive("salt", number),
            event.payload_length,
            event.payload_root,
            event.trace_root,
            share,
            self._ctx.derive("beacon", number - 1) if is_bound else b"",
            m.audit_hash(self._ctx.derive("audit", number - 1)) if is_bound else b"",
        )

    def _commit(self, reveal: m.Reveal, state: LedgerState, now: float) -> list[Effect]:
        """Commit to the reveal, and disclose the audit secret for the round just decided."""
        ctx, number = self._ctx, Round(reveal.round)
        ctx.arrivals.record(number, "commit", ctx.me, now)
        ctx.arrivals.record_payload(io.PayloadStored(number, ctx.me, reveal.payload_root), now)
        before = state.round_of(number - 1)
        earlier = reveal_of(before, ctx.me) if before is not None else None
        secret = self._ctx.derive("audit", number - 2) if earlier and earlier.audit_hash else b""
        return ctx.log.sign(m.Commitment(*ctx.header(number), m.commitment_digest(reveal), secret))
