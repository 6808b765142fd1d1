"""Outcomes of contributions, kinds of faults, and evidence that can be checked offline.

A peer is *named* when there is evidence against it, and only *suspected* for an omission or a
statistical anomaly. An aggregation rule that down-weights an update accuses no one.
"""

from __future__ import annotations

from enum import StrEnum

from torchbft.primitives.wire import Name, Wire


class ContributionOutcome(StrEnum):
    """What became of one member's contribution to a round."""

    ACCEPTED = "accepted"
    LATE = "late"
    ABSENT = "absent"
    MALFORMED = "malformed"
    UNOPENED = "unopened"
    EQUIVOCATED = "equivocated"
    REJECTED_BY_RULE = "rejected-by-rule"
    MISSING = "missing"
    """Revealed, but too few validators hold the payload."""
    ABSTAINED = "abstained"
    """The member signed that it has no update. This is not a fault."""
    SUSPENDED = "suspended"
    """Delivered, but left out of the aggregate because the member is suspended."""
    PROBATION = "probation"
    """The same for a member on probation, because it is new or its reputation is low."""
    LEAVING = "leaving"
    """The same for a member that is giving up its seat."""
    CONVICTED = "convicted"
    """Delivered, but left out because an audit convicted the member during the round."""


class Fault(StrEnum):
    """Kinds of misbehaviour. ``BANNING_FAULTS`` and ``PROVABLE_FAULTS`` give the consequences."""

    EQUIVOCATION = "equivocation"  # two different statements of one kind in one round
    DOUBLE_VOTE = "double-vote"  # two different ledger votes in one slot
    BAD_OPENING = "bad-opening"  # the signed reveal does not match the signed commitment
    OUTVOTED = "outvoted"  # in a deterministic vote f+1 others signed another answer
    MALFORMED_PAYLOAD = "malformed-payload"  # f+1 attest that it does not decode
    BAD_SIGNATURE = "bad-signature"  # an authenticated sender relayed an invalid signature
    UNOPENED = "unopened"  # committed but did not reveal
    WITHHELD = "withheld"  # revealed but did not deliver the payload
    LATE = "late"
    ABSENT = "absent"
    OVERSIZED = "oversized"
    NORM_OUTLIER = "norm-outlier"
    FAILED_AUDIT = "failed-audit"  # f+1 replays in exact arithmetic contradict its transcript


BANNING_FAULTS = frozenset({Fault.EQUIVOCATION, Fault.DOUBLE_VOTE, Fault.FAILED_AUDIT})
"""The member is convicted and loses its place in the run."""
PROVABLE_FAULTS = BANNING_FAULTS | {Fault.BAD_OPENING, Fault.OUTVOTED, Fault.MALFORMED_PAYLOAD}
"""Faults for which a peer is *named*. Any other fault only makes it *suspected*."""


class Evidence(Wire, frozen=True):
    """Signed statements that prove a member's fault. The protocol that created them checks them."""

    fault: str
    accused: Name
    round: int
    statements: tuple[bytes, ...]
