"""Voting and view changes at one height: steps 1 to 4 of the protocol in ``machine.py``."""

from __future__ import annotations

from collections.abc import Callable

from torchbft.primitives.ids import PeerId, View
from torchbft.primitives.wire import encode
from torchbft.protocols.pbft import certificates, safety
from torchbft.protocols.pbft import messages as m
from torchbft.protocols.pbft.chain import FinalizedChain
from torchbft.protocols.pbft.messages import VoteKind
from torchbft.protocols.pbft.outbox import Outbox
from torchbft.protocols.pbft.pacemaker import Pacemaker
from torchbft.protocols.pbft.signer import VoteSigner
from torchbft.protocols.pbft.vote_checker import VoteChecker


class Voter:
    """Collects votes, forms certificates and casts this validator's own votes.

    Any step that forms or learns a certificate can finalize the height. ``on_finalized`` then
    replaces ``state`` before the step returns, so callers that continue afterwards check that
    ``state`` is still the same object.

    Attributes:
        state: The state of the height being decided.
    """

    def __init__(
        self,
        chain: FinalizedChain,
        signer: VoteSigner,
        pacemaker: Pacemaker,
        out: Outbox,
        on_finalized: Callable[[m.FinalizedBlock, bytes], None],
    ) -> None:
        self._chain, self._signer, self._pacemaker = chain, signer, pacemaker
        self._me, self._run_id = chain.config.me, chain.config.run_id
        self._out, self._on_finalized = out, on_finalized
        self._checker = VoteChecker(self._run_id, out)
        self.state = chain.new_height()

    def on_message(self, sender: PeerId, message: m.ConsensusMessage, data: bytes) -> None:
        """Process a validator's message for the current height. ``data`` is its encoding."""
        if isinstance(message, m.Vote):
            self._on_vote(sender, message)
        elif isinstance(message, m.Proposal):
            self._on_proposal(sender, message, data)
        elif isinstance(message, m.Timeout):
            self._on_timeout(sender, message)
        elif message.view >= self.state.view:
            validators = self.state.validators
            if error := certificates.timeout_certificate_error(message, validators, self._run_id):
                self._out.suspect(sender, "bad-certificate", error)
            else:
                self._change_view(message)

    def on_block(self, block: m.PbftBlock) -> None:
        """Accept a block if it is the certified one that this validator requested."""
        state = self.state
        if state.wanted is None or m.block_digest(block) != state.wanted:
            return
        state.keep_body(state.wanted, block)
        state.wanted = None
        if state.final is not None:
            self._finalize(state.final)

    def may_propose(self) -> bool:
        """Return whether this validator leads the current view and can still propose in it."""
        state = self.state
        if not self._has_key or self._chain.leader(state.view) != self._me:
            return False
        justified = state.view == 0 or state.justification is not None
        return justified and safety.may_propose(state.signed, state.view)

    def propose(self, block: m.PbftBlock) -> None:
        """Propose a block in the current view and cast a prepare vote for it."""
        state = self.state
        vote = self._signer.sign(state, VoteKind.PROPOSE, state.view, m.block_digest(block))
        state.keep_body(vote.digest, block)
        proposal = m.Proposal(vote, block, state.justification)
        self._publish(vote, proposal)
        self._prepare(proposal, b"")

    def time_out(self, view: View) -> None:
        """Stop voting in ``view`` and broadcast a timeout with the highest prepare certificate."""
        state = self.state
        if not self._has_key or not safety.may_time_out(state.signed, view):
            return
        if state.justification is not None:
            # A Byzantine peer may have sent this certificate to us alone. We no longer vote in
            # earlier views, so the others need it from us to follow, even after we restart.
            self._out.persist("votes", encode(state.justification))
        vote = self._signer.sign(state, VoteKind.TIME_OUT, view, m.NO_DIGEST)
        self._publish(vote, m.Timeout(vote, state.signed.high))
        state.timeouts[self._me] = view
        self._tally_timeouts(view)

    def tally_restored(self) -> None:
        """Resume counting after a restart, in case this validator's votes are a quorum alone.

        Otherwise the next vote of another validator triggers the count.
        """
        state = self.state
        for kind in (VoteKind.FINALIZE, VoteKind.PREPARE):
            for view in sorted(view for k, view in state.own_messages if k is kind):
                own = state.votes.get((kind, view), {}).get(self._me)
                if own is not None and self.state is state:
                    self._tally(own)
        if self.state is state:
            self._tally_timeouts(state.view)

    def resend(self) -> None:
        """Broadcast again the messages that other validators may still need."""
        for message in self.state.messages_to_resend():
            self._out.broadcast(message)
        if self.state.justification is not None:
            self._out.broadcast(encode(self.state.justification))
        if self.state.wanted is not None:
            self._request_block(self.state.wanted)

    @property
    def _has_key(self) -> bool:
        return self._signer.key(self.state.validators) is not None

    def _on_vote(self, sender: PeerId, vote: m.Vote) -> None:
        if vote.kind is VoteKind.PROPOSE:
            self._checker.check_forwarded(self.state, sender, vote)
        elif vote.kind is VoteKind.TIME_OUT or vote.high != 0:
            self._out.suspect(sender, "malformed-message", "bare vote has timeout fields")
        elif self._checker.is_from_author(sender, vote) and self._admit(sender, vote):
            self._forward_proposal(vote)
            self._tally(vote)

    def _on_proposal(self, sender: PeerId, proposal: m.Proposal, data: bytes) -> None:
        state, vote = self.state, proposal.vote
        if vote.kind is not VoteKind.PROPOSE or vote.high != 0 or vote.view < state.view:
            return
        if vote.author != sender or sender != self._chain.leader(vote.view):
            self._out.suspect(sender, "bad-proposal", f"sender does not lead view {vote.view}")
            return
        if not self._admit(sender, vote):
            return
        self._pacemaker.activate(state.view)
        if error := self._chain.proposal_error(proposal):
            self._out.suspect(sender, "bad-proposal", error)
            return
        if proposal.justification is not None and vote.view > state.view:
            self._change_view(proposal.justification)
        if self.state is not state:
            return
        state.keep_body(vote.digest, proposal.block)
        if state.final is not None and state.final.digest == vote.digest:
            self._finalize(state.final)
            return
        for other in state.slot(VoteKind.PREPARE, vote.view).values():
            self._forward_proposal(other)
        self._prepare(proposal, data)

    def _on_timeout(self, sender: PeerId, timeout: m.Timeout) -> None:
        state, vote, prepared = self.state, timeout.vote, timeout.prepared
        if vote.kind is not VoteKind.TIME_OUT or vote.digest != m.NO_DIGEST:
            self._out.suspect(sender, "malformed-message", "timeout has the wrong kind or a digest")
            return
        repeated = state.votes.get(vote.slot, {}).get(sender) == vote
        if repeated or vote.view < state.view or not self._checker.is_from_author(sender, vote):
            return
        if error := certificates.lock_error(timeout, state.validators, self._run_id):
            self._out.suspect(sender, "bad-time-out", error)
            return
        if prepared is not None:
            self._on_prepared(prepared)
        if self.state is state and self._admit(sender, vote):
            state.timeouts[sender] = max(vote.view, state.timeouts.get(sender, vote.view))
            view = state.abandoned_view()
            if view is not None and view >= state.view:
                self._pacemaker.activate(state.view)
                self.time_out(view)
            self._tally_timeouts(vote.view)

    def _admit(self, sender: PeerId, vote: m.Vote) -> bool:
        """Store a vote if it counts. Start the timers once more than f validators have voted."""
        state = self.state
        if not self._checker.admit(state, sender, vote):
            return False
        state.voters.add(sender)
        if state.validators.power_of(state.voters) >= state.validators.faults.one_honest:
            self._pacemaker.activate(state.view)
        return True

    def _forward_proposal(self, vote: m.Vote) -> None:
        """Send the leader's signed vote to a validator that prepared another block, once per view.

        If the leader equivocated, that validator then holds both signatures.
        """
        state, voter = self.state, PeerId(vote.author)
        proposals = state.votes.get((VoteKind.PROPOSE, vote.view), {})
        proposed = proposals.get(self._chain.leader(vote.view))
        if vote.kind is not VoteKind.PREPARE or proposed is None or voter == self._me:
            return
        if proposed.digest != vote.digest and (voter, vote.view) not in state.forwarded:
            state.forwarded.add((voter, vote.view))
            self._out.send(voter, proposed)

    def _prepare(self, proposal: m.Proposal, data: bytes) -> None:
        """Persist a valid proposal for the current view, then cast a prepare vote for it."""
        state, vote = self.state, proposal.vote
        allowed = safety.may_prepare(state.signed, vote.view, vote.digest, proposal.justification)
        if self._has_key and vote.view == state.view and allowed:
            if vote.author != self._me:  # our own proposal is already in the log
                self._out.persist("votes", data)
            self._cast(VoteKind.PREPARE, vote.digest)

    def _on_prepared(self, prepared: m.Certificate) -> None:
        """Lock on a valid prepare certificate, and vote to finalize unless its view is over."""
        state = self.state
        state.signed.learn(prepared)
        if prepared.view > state.view:
            self._enter_view(prepared.view, None)
        is_current = prepared.view == state.view
        if self._has_key and is_current and safety.may_finalize(state.signed, prepared):
            self._out.persist("votes", encode(m.PreparedRecord(prepared)))
            self._cast(VoteKind.FINALIZE, prepared.digest)

    def _cast(self, kind: VoteKind, digest: bytes) -> None:
        vote = self._signer.sign(self.state, kind, self.state.view, digest)
        self._publish(vote, vote)
        self._tally(vote)

    def _publish(self, vote: m.Vote, message: m.ConsensusMessage) -> None:
        """Record, persist and broadcast one of our own votes."""
        data = encode(message)
        self.state.record_own(vote, data)
        self._out.persist("votes", data)
        self._out.broadcast(data)
        self._pacemaker.activate(self.state.view)

    def _tally(self, vote: m.Vote) -> None:
        """Form a certificate if this prepare or finalize vote completes a quorum."""
        state = self.state
        if vote.slot in state.certified:
            return
        votes = {a: v for a, v in state.slot(*vote.slot).items() if v.digest == vote.digest}
        if not state.validators.is_quorum(votes):
            return
        certificate = certificates.make_certificate(votes, state.validators)
        state.certified[vote.slot] = certificate
        if vote.kind is VoteKind.PREPARE:
            self._on_prepared(certificate)
        else:
            self._finalize(certificate)

    def _finalize(self, certificate: m.Certificate) -> None:
        """Finalize the certified block, or request it if it is missing.

        With more than f Byzantine validators the block may not extend our tip. This validator then
        stops making progress, and the certificates are the evidence.
        """
        block = self.state.bodies.get(certificate.digest)
        if block is None:
            self.state.final = certificate
            self._request_block(certificate.digest)
        elif self._chain.tip.successor_error(block, self._run_id) is None:
            finalized = m.FinalizedBlock(block, certificate)
            self._on_finalized(finalized, encode(finalized))

    def _tally_timeouts(self, view: View) -> None:
        state, validators = self.state, self.state.validators
        votes = state.votes.get((VoteKind.TIME_OUT, view), {})
        if view >= state.view and validators.is_quorum(votes):
            high = state.signed.high
            self._change_view(certificates.make_timeout_certificate(votes, validators, high))

    def _change_view(self, timeouts: m.TimeoutCertificate) -> None:
        if timeouts.prepared is not None:
            self._on_prepared(timeouts.prepared)
        if timeouts.view >= self.state.view and timeouts.height == self.state.height:
            self._enter_view(View(timeouts.view + 1), timeouts)

    def _enter_view(self, view: View, justification: m.TimeoutCertificate | None) -> None:
        self.state.enter(view, justification)
        self._pacemaker.start_view(view)
        required = safety.required_digest(justification)
        is_leader = self._chain.leader(view) == self._me
        if is_leader and required is not None and required not in self.state.bodies:
            self._request_block(required)

    def _request_block(self, digest: bytes) -> None:
        self.state.wanted = digest
        self._out.broadcast(encode(m.BlockRequest(self.state.height, digest)))
