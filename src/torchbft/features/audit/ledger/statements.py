"""The statements of audits. They are signed, so their fields must not change."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from torchbft.primitives.wire import Bytes32, Count
from torchbft.protocols.round.ledger.messages import Statement

Finding = Literal["pass", "fail", "unable"]
Witness = Annotated[bytes, msgspec.Meta(max_length=32)]


class AuditVerdict(Statement, frozen=True, tag="audit-verdict"):
    """An auditor or panel member reports its replay, with the wrong step or with its witness."""

    case: Count
    turn: Count
    finding: Finding
    step: Count
    witness: Witness

    @property
    def slot(self) -> str:
        """One slot per turn of an audit."""
        return f"audit-verdict-{self.case}-{self.turn}"


class AuditAnswer(Statement, frozen=True, tag="audit-answer"):
    """An audited member opens the witness under its trace root."""

    case: Count
    states_root: Bytes32
    witness: Witness
    carry_root: Bytes32

    @property
    def slot(self) -> str:
        """One slot per audit."""
        return f"audit-answer-{self.case}"


class AuditOpening(Statement, frozen=True, tag="audit-opening"):
    """An audited member names the payload that opens the claim with the digest ``claim``."""

    case: Count
    claim: Bytes32
    is_full: bool
    root: Bytes32
    length: Count

    @property
    def slot(self) -> str:
        """One slot for each of an audit's two openings."""
        return f"audit-opening-{self.case}-{self.is_full:d}"


class AuditProbe(Statement, frozen=True, tag="audit-probe"):
    """A disputed member names the payload with its state after ``step``. From version 3 on."""

    case: Count
    claim: Bytes32
    step: Count
    root: Bytes32
    length: Count

    @property
    def slot(self) -> str:
        """One slot per audit and step."""
        return f"audit-probe-{self.case}-{self.step}"


class AuditTimeout(Statement, frozen=True, tag="audit-timeout"):
    """A validator timed out on an audit. ``is_silent``: it lacks the member's answer."""

    case: Count
    turn: Count
    is_silent: bool

    @property
    def slot(self) -> str:
        """One slot per turn and opinion: the answer may still arrive."""
        return f"audit-timeout-{self.case}-{self.turn}-{self.is_silent:d}"


class AuditReceipt(Statement, frozen=True, tag="audit-receipt"):
    """A validator holds an opening on which no judge has given a verdict yet. From version 3 on."""

    case: Count
    turn: Count

    @property
    def slot(self) -> str:
        """One slot per turn."""
        return f"audit-receipt-{self.case}-{self.turn}"
