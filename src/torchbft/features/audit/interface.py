"""What the audit role asks of its host, and what the host answers."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from torchbft.features.audit.ledger.records import Claim, Opened
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import Count, Wire


class Duty(StrEnum):
    """The kinds of audit work, most urgent first."""

    ANSWER = "answer"
    """The member looks up its witness."""
    OPEN_CARRY = "open-carry"
    """The member opens the state that it carried into the round."""
    OPEN_ALL = "open-all"
    """The member opens that state and its transcript."""
    OPEN_STATE = "open-state"
    """The member opens its state after one step of a bisection."""
    JUDGE = "judge"
    """A panel member replays the disputed step."""
    LOCATE = "locate"
    """The auditor replays the disputed steps, to name a wrong one or the part that holds it."""
    REPLAY = "replay"
    """The auditor replays the round, and compares the result with the payload."""


OPENING_DUTIES = (Duty.OPEN_CARRY, Duty.OPEN_ALL, Duty.OPEN_STATE)
"""The duties whose result is an opening."""


class AuditTask(Wire, frozen=True):
    """Work for one audit. ``opening_root`` names a stored opening, if the work needs one.

    Attributes:
        step: The step that a panel checks. For the other duties of a bisection, the probe.
        high: Positive exactly in a bisection, which is about the steps in ``(low, high]``.
        opened: Every opening that the ledger keeps for the bisection. A judge has them all.
    """

    case: Count
    duty: Duty
    claim: Claim
    opening_root: bytes = b""
    step: Count = 0
    opening_tx: bytes = b""
    low: Count = 0
    high: Count = 0
    opened: tuple[Opened, ...] = ()


class AuditResult(Wire, frozen=True):
    """The result of an ``AuditTask``. Each duty sets only some of the fields.

    Attributes:
        is_failure: The replay contradicts the claim.
        step: The step at which it does.
        opening_root: The payload root of the opening that the member has stored.
    """

    is_failure: bool = False
    step: Count = 0
    witness: bytes = b""
    states_root: bytes = b""
    carry_root: bytes = b""
    opening_root: bytes = b""
    opening_length: Count = 0


@dataclass(frozen=True, slots=True)
class WantedOpening:
    """An opening or an audited payload to fetch from ``holders``, or to keep serving."""

    root: bytes
    length: int
    holders: tuple[PeerId, ...]


@dataclass(frozen=True, slots=True)
class AuditPlan:
    """Effect: all audit work that this peer has now. It replaces the previous plan.

    Answer each task with ``AuditDone``, and each opening with ``OpeningChecked``. A new plan comes
    in every round, and when the run is over.
    """

    round: int
    tasks: tuple[AuditTask, ...]
    openings: tuple[WantedOpening, ...]


@dataclass(frozen=True, slots=True)
class AuditDone:
    """Input: a task has ended. ``result`` is None if this peer cannot do it."""

    task: AuditTask
    result: AuditResult | None


@dataclass(frozen=True, slots=True)
class OpeningProgress:
    """Input: this many bytes of an opening have arrived. Report it about once a second."""

    root: bytes
    length: int
    received: int


@dataclass(frozen=True, slots=True)
class OpeningChecked:
    """Input: an opening is stored and served, or is too large to be fetched."""

    root: bytes
    length: int
    is_stored: bool
