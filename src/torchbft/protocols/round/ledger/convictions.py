"""Record convictions in the ledger state. See ``docs/protocol/round.md``, "Convictions"."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from msgspec.structs import replace

from torchbft.primitives.evidence import Evidence
from torchbft.primitives.ids import PeerId
from torchbft.protocols.round.ledger.events import Convicted, Event
from torchbft.protocols.round.ledger.state import LedgerState


def convict(state: LedgerState, proofs: Iterable[Evidence]) -> tuple[LedgerState, list[Event]]:
    """Convict each accused member by the first proof against it, unless it is convicted already."""
    known = {member.name for member in state.members if member.convicted}
    new: dict[str, Evidence] = {}
    for evidence in proofs:
        if evidence.accused not in known:
            new.setdefault(evidence.accused, evidence)
    if not new:
        return state, []
    events: list[Event] = [Convicted(PeerId(name), proof) for name, proof in new.items()]
    return with_convicted(state, new), events


def with_convicted(state: LedgerState, names: Collection[str]) -> LedgerState:
    """Mark members as convicted. No window waits for them, and they have no next round."""
    members = tuple(replace(x, convicted=True) if x.name in names else x for x in state.members)
    current = replace(state.current, banned=tuple(sorted({*state.current.banned, *names})))
    return replace(state, members=members, current=current)
