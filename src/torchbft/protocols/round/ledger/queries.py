"""Sets derived from a round's recorded statements: who committed, abstained or equivocated."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from torchbft.primitives.runspec import Member
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger.kinds import CONVICTABLE
from torchbft.protocols.round.ledger.state import LedgerState, RoundState, cache_by_identity


def equivocators(current: RoundState) -> frozenset[str]:
    """Return the authors of two different commitments, reveals or attestations."""
    return frozenset(
        slot.author for slot in current.slots if slot.kind in CONVICTABLE and len(slot.txs) > 1
    )


@cache_by_identity
def committed_authors(current: RoundState) -> frozenset[str]:
    """Return the contributors that committed on time and did not equivocate in this round."""
    contributors = frozenset(member.name for member in current.contributors)
    return contributors & (current.timely_authors("commit") - equivocators(current))


def abstainers(current: RoundState) -> set[str]:
    """Return who abstained, however late. A commitment made on time overrides an abstention."""
    return current.authors(m.ABSTAIN_SLOT) - current.timely_authors("commit")


def reveal_of(current: RoundState, author: str) -> m.Reveal | None:
    """Return the author's first reveal if it was on time, whether or not it matches."""
    slot = current.slot("open", author)
    statement = slot.statement if slot and not slot.late else None
    return statement if isinstance(statement, m.Reveal) else None


@cache_by_identity
def matching_reveals(current: RoundState) -> dict[str, m.Reveal]:
    """Return, by author, the timely reveals that match a timely commitment. Do not modify it."""
    return {
        slot.author: reveal
        for slot in current.of_kind("commit")
        if not slot.late
        and (reveal := reveal_of(current, slot.author)) is not None
        and isinstance(commitment := slot.statement, m.Commitment)
        and commitment.digest == m.commitment_digest(reveal)
    }


def bound_reveals(previous: RoundState | None, reveals: Mapping[str, m.Reveal]) -> list[m.Reveal]:
    """Return, sorted by author, the reveals with the secrets that the previous round bound."""
    earlier = matching_reveals(previous) if previous is not None else {}
    return [
        reveal
        for name, reveal in sorted(reveals.items())
        if name in earlier
        and earlier[name].share_commit
        == m.share_commit(m.beacon_hash(reveal.beacon_secret), reveal.audit_hash)
    ]


def valid_timeout_voters(current: RoundState, window: str) -> set[str]:
    """Return the validators whose timeout vote for a window lists only authors that are present.

    An author is present if it has a timely statement in the window, or abstained from the commit
    window, or is convicted, in which case its statement can no longer reach the ledger.
    """
    present = current.timely_authors(window)
    present.update(current.banned, abstainers(current) if window == "commit" else ())
    return {
        slot.author
        for slot in current.of_kind(f"close-{window}")
        if isinstance(vote := slot.statement, m.WindowTimeout)
        and (listed := m.decode_bitmap(vote.authors, len(current.members))) is not None
        and all(current.members[index].name in present for index in listed)
    }


def unknown_members(state: LedgerState, candidates: Iterable[Member], own: Member) -> list[Member]:
    """Return the candidates whose name and identity key are not on the ledger, nor ``own``'s."""
    taken = {own.name, own.identity}
    taken |= {text for member in state.members for text in (member.name, member.identity.hex())}
    unknown = []
    for member in candidates:
        if taken.isdisjoint((member.name, member.identity)):
            taken |= {member.name, member.identity}
            unknown.append(member)
    return unknown
