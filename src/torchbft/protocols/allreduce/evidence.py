"""Evidence of faults in a collective call, which anyone who knows the group's keys can verify."""

from __future__ import annotations

from torchbft.primitives.evidence import Evidence, Fault
from torchbft.protocols.allreduce import messages as m


def bad_reveal_evidence(commit_tx: bytes, reveal: bytes) -> Evidence:
    """Build evidence from a signed commitment and a signed reveal that does not match it."""
    statement, _, _ = m.parse(reveal)
    return Evidence(Fault.BAD_OPENING, statement.author, statement.call, (commit_tx, reveal))
