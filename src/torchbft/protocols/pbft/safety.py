"""The voting rules on which agreement depends. They involve neither time nor leaders.

An honest validator:

1. signs at most one vote of each kind per view;
2. prepares a block in view w > 0 only with a timeout certificate for view w−1, and only the block
   of the prepare certificate in it, if it has one;
3. votes to finalize only with a prepare certificate for that view, and not after timing out in it;
4. includes its highest prepare certificate in every timeout.

Each rule depends only on what the validator signed earlier, which is persisted before it is sent.

Claim: no two blocks at one height both get a finalize certificate.

Proof: let v be the first view with a finalize certificate, for block d. A quorum voted to finalize
in v, so more than f honest validators held a prepare certificate for (v, d) before timing out in v.
(i) Two prepare certificates for v share an honest signer, who prepares only once. (ii) A proposal
in a view w > v needs timeouts from a quorum for w−1 ≥ v. One of them is from an honest validator
that had already voted to finalize in v (rule 3), so it carries a prepare certificate from a view ≥
v (rule 4). By induction on w that certificate is for d, and by rule 2 no honest validator prepares
another block.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from torchbft.primitives.ids import View
from torchbft.protocols.pbft.messages import Certificate, TimeoutCertificate, Vote, VoteKind


@dataclass(slots=True)
class VotingRecord:
    """What this validator has signed at one height.

    Attributes:
        votes: Its votes by slot.
        high: Its lock: the prepare certificate with the highest view that it has seen.
        closed: It has timed out in all views below this number and signs nothing more in them.
    """

    votes: dict[tuple[VoteKind, View], Vote] = field(default_factory=dict)
    high: Certificate | None = None
    closed: int = 0

    def record(self, vote: Vote) -> None:
        """Record a vote that is about to be persisted or was read back from the log."""
        self.votes[vote.slot] = vote
        if vote.kind is VoteKind.TIME_OUT:
            self.closed = max(self.closed, vote.view + 1)

    def learn(self, certificate: Certificate) -> None:
        """Update the lock if this prepare certificate has a higher view."""
        if self.high is None or certificate.view > self.high.view:
            self.high = certificate

    @property
    def high_mark(self) -> View:
        """The ``high`` field of a timeout: 1 + the view of the lock, or 0 without a lock."""
        return View(0) if self.high is None else View(self.high.view + 1)


def _is_open(signed: VotingRecord, kind: VoteKind, view: View) -> bool:
    return view >= signed.closed and (kind, view) not in signed.votes


def may_propose(signed: VotingRecord, view: View) -> bool:
    """Apply rule 1 to a proposal."""
    return _is_open(signed, VoteKind.PROPOSE, view)


def may_prepare(
    signed: VotingRecord, view: View, digest: bytes, justification: TimeoutCertificate | None
) -> bool:
    """Apply rules 1 and 2 to a prepare vote."""
    is_justified = justification_error(view, digest, justification) is None
    return is_justified and _is_open(signed, VoteKind.PREPARE, view)


def may_finalize(signed: VotingRecord, prepared: Certificate) -> bool:
    """Apply rules 1 and 3 to a finalize vote."""
    return prepared.kind is VoteKind.PREPARE and _is_open(signed, VoteKind.FINALIZE, prepared.view)


def may_time_out(signed: VotingRecord, view: View) -> bool:
    """Apply rules 1 and 4 to a timeout: views are left in order, and none below the lock."""
    return _is_open(signed, VoteKind.TIME_OUT, view) and signed.high_mark <= view + 1


def required_digest(justification: TimeoutCertificate | None) -> bytes | None:
    """Return the digest of the block that the leader must re-propose, or None if it is free."""
    if justification is None or justification.prepared is None:
        return None
    return justification.prepared.digest


def justification_error(
    view: View, digest: bytes, justification: TimeoutCertificate | None
) -> str | None:
    """Return why rule 2 forbids preparing this block in this view, or None.

    The caller verifies the certificate's signatures and height.
    """
    if view == 0:
        return None if justification is None else "view 0 must not carry timeouts"
    if justification is None or justification.view != view - 1:
        return f"missing the timeout certificate of view {view - 1}"
    required = required_digest(justification)
    if required is not None and required != digest:
        return "block differs from the one locked in the timeout certificate"
    return None


def are_conflicting(first: Vote, second: Vote) -> bool:
    """Return whether no honest validator would sign both votes.

    That is the case for two different votes in one slot, and for a finalize vote in view v together
    with a timeout in a view ≥ v that hides the prepare certificate of v.
    """
    if (first.author, first.height) != (second.author, second.height):
        return False
    if first.slot == second.slot:
        return (first.digest, first.high) != (second.digest, second.high)
    return _hides_lock(first, second) or _hides_lock(second, first)


def _hides_lock(vote: Vote, timeout: Vote) -> bool:
    return (
        vote.kind is VoteKind.FINALIZE
        and timeout.kind is VoteKind.TIME_OUT
        and timeout.view >= vote.view
        and timeout.high <= vote.view
    )
