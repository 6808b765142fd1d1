"""Invariants of abstentions and of how a run ends, checked outside the code under test."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence

from torchbft.primitives import formats
from torchbft.primitives.effects import Effect
from torchbft.primitives.evidence import ContributionOutcome
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import Height, PeerId
from torchbft.protocols.pbft.messages import FinalizedBlock
from torchbft.protocols.peer import BlockCommitted
from torchbft.protocols.round.ledger import events
from torchbft.protocols.round.ledger.messages import Abstention
from torchbft.protocols.round.ledger.state import RoundMember
from torchbft.protocols.round.roles import interface
from torchbft.sim.pbft.invariants import Checker
from torchbft.sim.round.invariants import events_in, statements_in


class AbstainersAreNotBlamed(Checker):
    """An honest member whose abstention is on the ledger is recorded as having abstained."""

    def __init__(self, honest: Iterable[PeerId]) -> None:
        super().__init__()
        self._honest = frozenset(honest)
        self.abstentions: dict[tuple[int, str], Height] = {}

    def on_block(self, peer: PeerId, finalized: FinalizedBlock) -> None:
        """Record the height of each honest abstention."""
        for message in statements_in(finalized):
            statement = message.statement
            if isinstance(statement, Abstention) and statement.author in self._honest:
                self.abstentions.setdefault(
                    (statement.round, statement.author), finalized.block.height
                )

    def on_effect(self, peer: PeerId, effect: Effect) -> None:
        """Check each member's outcome when a round ends."""
        if not isinstance(effect, BlockCommitted):
            return
        for event in effect.events:
            if not isinstance(event, events.RoundDecided | events.RoundVoid):
                continue
            for result in event.outcomes:
                height = self.abstentions.get((event.round, result.peer), effect.height + 1)
                if height <= effect.height and result.outcome != ContributionOutcome.ABSTAINED:
                    self.violations.append(
                        f"{result.peer} abstained in round {event.round}, but is {result.outcome}"
                    )


class EndsAsAgreed(Checker):
    """A run finishes only when it should.

    At least one round must have counted. In version 2, either all rounds counted or enough
    contributors voted to stop. The round that a stop discards is never decided.

    Args:
        version: The run file's version.
        rounds: Its ``training.rounds``.
        members: Returns the members of a round.
        may_vote: The members that asked to stop or are Byzantine. The harness keeps it current.
    """

    def __init__(
        self,
        version: int,
        rounds: int,
        members: Callable[[int], Sequence[RoundMember]],
        may_vote: Collection[PeerId],
    ) -> None:
        super().__init__()
        self._format = formats.of(version)
        self._rounds = rounds
        self._members = members
        self._may_vote = may_vote
        self._signed: set[int] = set()
        self._decided: set[int] = set()
        self.dropped: int | None = None
        """The round that was open when the run was stopped."""
        self.uncounted: Collection[str] = ()
        """The contributors whose votes do not count. The harness keeps it current."""

    def on_effect(self, peer: PeerId, effect: Effect) -> None:
        """Track the rounds, and check each stop and each finish."""
        for event in events_in(effect):
            if isinstance(event, events.RootSigned):
                self._signed.add(event.round)
            elif isinstance(event, events.RoundDecided | events.RoundVoid):
                self._decided.add(event.round)
            elif isinstance(event, events.RunStopped):
                self._check_stop(event.round)
        if isinstance(effect, interface.Finished) and (error := self._finish_error(effect)):
            self.violations.append(f"{peer} finished {error}")

    def _check_stop(self, number: int) -> None:
        self.dropped = number
        names = [member.name for member in self._members(number) if member.contributor]
        names = [name for name in names if name not in self.uncounted]
        votes = sum(name in self._may_vote for name in names)
        if not self._format.has_stop_votes or votes < FaultModel(len(names)).quorum:
            self.violations.append(f"stopped in round {number} by at most {votes} of {len(names)}")

    def _finish_error(self, effect: interface.Finished) -> str | None:
        counted = len(self._signed)
        if not counted:
            return "although no round counted"
        if bool(effect.reason) != (self.dropped is not None):
            return f"with the wrong reason {effect.reason!r}"
        if self.dropped in self._decided:
            return f"with a verdict on the dropped round {self.dropped}"
        is_short = counted != self._rounds and self.dropped is None
        if self._format.repeats_void_rounds and (is_short or effect.rounds != counted):
            return f"{effect.rounds} of {self._rounds} rounds, but {counted} counted"
        return None
