"""The statements of rollouts. They are signed, so their fields must not change."""

from __future__ import annotations

from torchbft.features.rollouts.ledger.records import Finding
from torchbft.primitives.wire import Bytes32, Count
from torchbft.protocols.round.ledger.messages import Statement


class RolloutsMade(Statement, frozen=True, tag="rollouts"):
    """A worker names the policy that it sampled from for a ticket, and the payload that it made."""

    ticket: Count
    policy: Count
    policy_root: Bytes32
    root: Bytes32
    length: Count

    @property
    def slot(self) -> str:
        """One slot per ticket and policy: a batch can become too stale before it is final."""
        return f"rollouts-{self.ticket}-{self.policy}"


class RolloutVerdict(Statement, frozen=True, tag="rollout-verdict"):
    """A learner reports its check of the batch for a ticket."""

    ticket: Count
    finding: Finding

    @property
    def slot(self) -> str:
        """Two slots per batch: one that was unavailable may still arrive."""
        return f"rollout-verdict-{self.ticket}-{self.finding == 'unavailable':d}"
