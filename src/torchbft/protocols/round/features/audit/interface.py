"""What the audit role asks of its host, and what the host answers."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import Count, Wire
from torchbft.protocols.round.features.audit.records import Claim


class Duty(StrEnum):
    """The kinds of audit work, most urgent first."""

    ANSWER = "answer"
    """The member looks up its witness."""
    OPEN_CARRY = "open-carry"
    """The member opens the state that it carried into the round."""
    OPEN_ALL = "open-all"
    """The member opens that state and its transcript."""
    JUDGE = "judge"
    """A panel member replays the disputed step."""
    LOCATE = "locate"
    """The auditor replays each step, to name a wrong one."""
    REPLAY = "replay"
    """The auditor replays the round, and compares the result with the payload."""


class AuditTask(Wire, frozen=True):
    """Work for one audit. ``opening_root`` names a stored opening, if the work needs one."""

    case: Count
    duty: Duty
    claim: Claim
    opening_root: bytes = b""
    step: Count = 0
    opening_tx: bytes = b""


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
    """An opening to fetch from any of ``holders``, or to keep serving if it is stored."""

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
