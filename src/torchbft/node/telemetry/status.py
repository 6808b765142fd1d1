"""A node's ``status.json``, as the views, the commands and its trainer read it."""

from __future__ import annotations

from pathlib import Path

import msgspec

from torchbft.primitives.account_rows import AccountsSummary
from torchbft.primitives.faults import Threshold
from torchbft.primitives.nesting import decode_json
from torchbft.primitives.screening_counts import ScreeningSummary
from torchbft.primitives.telemetry import (
    AuditSummary,
    MemberContact,
    MemberStanding,
    RelayOutage,
    VoteCount,
)
from torchbft.primitives.time_use import TimeUse
from torchbft.protocols.abstentions import AbstentionCause


class PeerStatus(msgspec.Struct, frozen=True):
    """A node's ``status.json``, which it replaces on every change.

    Attributes:
        at: Unix time of the write.
        until: Unix time at which the current wait times out.
        votes: Vote counts of membership changes that have not taken effect yet.
        quorum: Votes that a membership change currently needs.
        stop_quorum: Votes that end the run.
        threshold: How many faulty members the current round tolerates.
        validators: The members that vote in the current round.
        has_lost_script: Its trainer has exited.
    """

    at: float = 0.0
    peer: str = ""
    phase: str = ""
    round: int = 0
    height: int = 0
    waiting_for: tuple[str, ...] = ()
    until: float | None = None
    pid: int = 0
    connected: tuple[str, ...] = ()
    votes: tuple[VoteCount, ...] = ()
    quorum: int = 0
    stop_quorum: int = 0
    audits: AuditSummary | None = None
    accounts: AccountsSummary | None = None
    screening: ScreeningSummary | None = None
    abstaining: dict[str, AbstentionCause] = {}
    time_use: TimeUse | None = None
    standings: dict[str, MemberStanding] = {}
    threshold: Threshold | None = None
    validators: tuple[str, ...] = ()
    contacts: tuple[MemberContact, ...] = ()
    relay_outage: RelayOutage | None = None
    has_lost_script: bool = False


def read_status(path: Path) -> PeerStatus | None:
    """Read a node's ``status.json``. Return None if it is missing or malformed."""
    try:
        return decode_json(path.read_bytes(), PeerStatus)
    except OSError, msgspec.DecodeError:
        return None
