"""Evidence that a member lied in a deterministic vote, for who knows the group's keys.

A vote's rows say to which request they are and that honest answers have equal bits; the openings of
collective calls are signed and name the digest of a row. So f+1 members who signed one row, of whom
one is honest, convict whoever signed another row on the same subject. An honest member never signs
such a row, as long as its execution is deterministic, which is what it says of itself by *exact*:
no model of floats may.
"""

from __future__ import annotations

from torchbft.primitives.errors import DecodeError
from torchbft.primitives.evidence import Evidence, Fault
from torchbft.primitives.ids import PeerId
from torchbft.protocols.allreduce.arithmetic import part_digest
from torchbft.protocols.allreduce.messages import CallReveal, is_signed, parse
from torchbft.protocols.allreduce.state import Group
from torchbft.protocols.redundancy.interface import VoteResult
from torchbft.protocols.redundancy.members import EXACT, SUBJECT_BYTES


def find_outlier_evidence(decided: VoteResult, group: Group) -> dict[PeerId, Evidence]:
    """Against each outlier of a deterministic vote; nobody else's is evidence."""
    agreeing = decided.agreeing[: group.faults.one_honest]
    found = {}
    for accused in decided.outliers if agreeing else ():
        (row, opening), (truth, _) = decided.signed[accused], decided.signed[agreeing[0]]
        others = (decided.signed[peer][1] for peer in agreeing)
        call = parse(opening)[0].call
        shown = Evidence(Fault.OUTVOTED, accused, call, (row, opening, truth, *others))
        if check(shown, group):
            found[accused] = shown
    return found


def check(shown: Evidence, group: Group) -> bool:
    """Whether it proves what it says of the accused. Total."""
    if shown.fault != Fault.OUTVOTED or len(shown.statements) < 3 + group.faults.one_honest:
        return False
    row, opening, truth, *others = shown.statements
    if row == truth or row[:SUBJECT_BYTES] != truth[:SUBJECT_BYTES] or not row.startswith(EXACT):
        return False
    by = {_author(other, truth, group) for other in others} - {None, PeerId(shown.accused)}
    return len(by) >= group.faults.one_honest and _author(opening, row, group) == shown.accused


def _author(data: bytes, row: bytes, group: Group) -> PeerId | None:
    """Who signed this opening of a contribution that is this row; None if nobody did."""
    try:
        opening, _, _ = parse(data)
    except DecodeError:
        return None
    author = PeerId(opening.author)
    if not isinstance(opening, CallReveal) or opening.group != group.id:
        return None
    if author not in group.publics or not is_signed(data, group.publics[author]):
        return None
    return author if opening.leaves == part_digest(group.id, opening.call, 0, row) else None
