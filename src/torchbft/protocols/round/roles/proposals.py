"""Vote for the membership changes that this peer's operator approves, and announce its move."""

from __future__ import annotations

from collections.abc import Iterable

from torchbft.primitives.effects import Effect
from torchbft.protocols.round.ledger.changes import Move, Proposal
from torchbft.protocols.round.ledger.membership.succession import change_error
from torchbft.protocols.round.ledger.membership.votes import is_in_force, move_error
from torchbft.protocols.round.ledger.messages import MembershipVote, MoveNotice
from torchbft.protocols.round.ledger.state import LedgerState, RoundPhase
from torchbft.protocols.round.roles.context import RoundContext
from torchbft.protocols.round.roles.interface import ProposalStatus


class MembershipProposals:
    """Votes for each approved change in every round, until it is in force or withdrawn.

    A change that is invalid now may become valid later, so it is kept. Each reason why it is
    invalid is reported once.
    """

    def __init__(self, ctx: RoundContext) -> None:
        self._ctx = ctx
        self._reported: dict[Proposal, set[str]] = {}
        """The approved changes, each with the errors already reported for it."""

    def replace(self, changes: Iterable[Proposal]) -> None:
        """Approve these changes and withdraw all others."""
        self._reported = {change: self._reported.get(change, set()) for change in changes}

    def vote(self, state: LedgerState) -> list[Effect]:
        """Sign the current round's votes, and report changes that are in force or invalid."""
        effects: list[Effect] = []
        for change in list(self._reported):
            if is_in_force(state, change):
                del self._reported[change]
                effects.append(ProposalStatus(change, True, ""))
            elif state.phase != RoundPhase.FINISHED and change not in state.passed:
                effects += self._vote_for(state, change)
        return effects

    def _vote_for(self, state: LedgerState, change: Proposal) -> list[Effect]:
        header = self._ctx.header(state.current.number)
        vote = (
            MoveNotice(*header, change)
            if isinstance(change, Move)
            else MembershipVote(*header, change)
        )
        if self._ctx.log.get(vote.round, vote.slot) is not None:
            return []
        if isinstance(change, Move):
            error = move_error(state, change)
        else:
            approved = [report for report in self._reported if not isinstance(report, Move)]
            error = change_error(state, change, approved)
        if error is None:
            return self._ctx.log.sign(vote)
        if error in self._reported[change]:
            return []
        self._reported[change].add(error)
        return [ProposalStatus(change, False, error)]
