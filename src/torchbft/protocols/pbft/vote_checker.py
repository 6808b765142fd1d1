"""Signature checks and double-vote detection for incoming votes."""

from __future__ import annotations

from torchbft.primitives.evidence import Fault
from torchbft.primitives.ids import PeerId
from torchbft.protocols.pbft.certificates import double_vote_evidence
from torchbft.protocols.pbft.messages import Vote, VoteKind, vote_is_signed
from torchbft.protocols.pbft.outbox import Outbox
from torchbft.protocols.pbft.safety import are_conflicting
from torchbft.protocols.pbft.state import HeightState, PbftAccusation


class VoteChecker:
    """Decides which votes count, and reports evidence at most once per author."""

    def __init__(self, run_id: bytes, out: Outbox) -> None:
        self._run_id, self._out = run_id, out
        self._accused: set[str] = set()

    def is_from_author(self, sender: PeerId, vote: Vote) -> bool:
        """Return whether the sender is the vote's author, and report the sender if not."""
        if vote.author != sender:
            self._out.suspect(sender, Fault.BAD_SIGNATURE, f"sent a vote by {vote.author}")
        return vote.author == sender

    def admit(self, state: HeightState, sender: PeerId, vote: Vote) -> bool:
        """Store the vote if it is the sender's first valid one in its slot. Return whether it is.

        The signature of a vote for an already certified block is checked only if a conflicting
        vote turns up later.
        """
        if not state.reserve(vote):
            return False
        slot = state.slot(*vote.slot)
        if sender in slot:
            self._check_conflict(state, sender, slot[sender], vote)
            return False
        certified = state.certified.get(vote.slot)
        is_surplus = certified is not None and certified.digest == vote.digest
        if not is_surplus and not self._verify(state, sender, vote):
            return False
        slot[sender] = vote
        # A finalize vote also conflicts with a later timeout that hides its prepare certificate.
        for (kind, _), votes in state.votes.items():
            if {kind, vote.kind} == {VoteKind.FINALIZE, VoteKind.TIME_OUT} and sender in votes:
                self._check_conflict(state, sender, votes[sender], vote)
        return True

    def check_forwarded(self, state: HeightState, sender: PeerId, vote: Vote) -> None:
        """Compare a leader's vote, forwarded by another validator, with the one that we hold."""
        known = state.votes.get(vote.slot, {}).get(PeerId(vote.author))
        if known is not None and known.digest != vote.digest:
            self._check_conflict(state, sender, known, vote)

    def _check_conflict(self, state: HeightState, sender: PeerId, known: Vote, vote: Vote) -> None:
        if vote.author in self._accused or not are_conflicting(known, vote):
            return
        if self._verify(state, sender, vote) and self._is_signed(state, known):
            self._accused.add(vote.author)
            self._out.apply(PbftAccusation(double_vote_evidence(self._run_id, known, vote)))

    def _verify(self, state: HeightState, sender: PeerId, vote: Vote) -> bool:
        is_signed = self._is_signed(state, vote)
        if not is_signed:
            self._out.suspect(sender, Fault.BAD_SIGNATURE, "vote has an invalid signature")
        return is_signed

    def _is_signed(self, state: HeightState, vote: Vote) -> bool:
        public = state.validators.publics.get(PeerId(vote.author))
        return public is not None and vote_is_signed(public, self._run_id, vote)
