"""Track the validator set by height and the members by round, for the invariant checkers."""

from __future__ import annotations

from collections.abc import Iterable

from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import Height
from torchbft.protocols.round.ledger.events import MembershipChanged
from torchbft.protocols.round.ledger.state import RoundMember

ACTIVATION_DELAY = 2
"""Heights from the block that ends an epoch to the first block that the new validators sign."""


class ValidatorHistory:
    """Validators by height and members by round, starting from the run's initial members.

    This is independent of the ledger's own bookkeeping. It uses only the events that honest peers
    report, which other tests check separately, and applies the two-height delay itself.
    """

    def __init__(self, members: Iterable[RoundMember]) -> None:
        first = tuple(members)
        self._rounds, self._heights = {0: first}, {0: first}
        self._epoch = 0

    def record(self, height: Height, events: Iterable[object]) -> None:
        """Record the events that an honest peer reported for a block."""
        for event in events:
            if isinstance(event, MembershipChanged):
                self._rounds.setdefault(event.round, event.members)
                if event.epoch > self._epoch:
                    self._epoch = event.epoch
                    self._heights[height + ACTIVATION_DELAY] = event.members

    def members(self, number: int) -> tuple[RoundMember, ...]:
        """Return the members of a round, in order of name."""
        return _latest(self._rounds, number)

    def validators(self, height: int) -> tuple[RoundMember, ...]:
        """Return the validators that sign the block at ``height``, in order of name."""
        return tuple(member for member in _latest(self._heights, height) if member.validator)


def _latest(known: dict[int, tuple[RoundMember, ...]], at: int) -> tuple[RoundMember, ...]:
    return known[max(since for since in known if since <= at)]


def voting_power(members: Iterable[RoundMember], names: Iterable[str] | None = None) -> int:
    """Return the total power of the validators among the members, or only of those in ``names``."""
    chosen = None if names is None else set(names)
    return sum(m.power for m in members if m.validator and (chosen is None or m.name in chosen))


def quorum_power(members: Iterable[RoundMember]) -> int:
    """Return the power that a quorum of these members needs."""
    return FaultModel(voting_power(members)).quorum
