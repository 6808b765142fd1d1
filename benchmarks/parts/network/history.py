"""The part of ``network.py`` that reads work, pay and punishments from the ledger of a run."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from torchbft.features.audit.ledger.events import AuditClosed, AuditOutcome
from torchbft.features.audit.ledger.queries import unanswered
from torchbft.features.credit.ledger.bridge import stake_state
from torchbft.features.credit.ledger.events import ProbationChanged, Slashed
from torchbft.features.credit.ledger.staking import leaver_names
from torchbft.primitives.ids import Height
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.peer import create_application
from torchbft.protocols.round.ledger.assignment import sample_count
from torchbft.protocols.round.ledger.events import Convicted, RootSigned, RoundDecided
from torchbft.protocols.round.ledger.outcomes import delivered
from torchbft.protocols.round.ledger.state import LedgerState, RoundPhase
from torchbft.verify.chain import load_chain
from torchbft.verify.findings import Findings


@dataclass
class MemberHistory:
    """What the ledger records of one member. All numbers of rounds are the ledger's.

    Attributes:
        seated: The first round in which it was a member.
        probations: The rounds in which a probation ended or, except for the first, began.
        delivered: How many updates it delivered, including those of its probation.
        samples: The samples behind each of its aggregated updates, by round.
        pay: The change of its earnings while each round was open.
        punishments: The first round of each kind of punishment.
    """

    seated: int | None = None
    probations: list[int] = field(default_factory=list)
    delivered: int = 0
    samples: dict[int, int] = field(default_factory=dict)
    pay: dict[int, int] = field(default_factory=dict)
    punishments: dict[str, int] = field(default_factory=dict)

    @property
    def earned(self) -> int:
        """All of its pay that was not taken back."""
        return sum(self.pay.values())

    @property
    def is_out(self) -> bool:
        """Whether it has lost its seat."""
        return "dismissal" in self.punishments or "conviction" in self.punishments


class History(defaultdict[str, MemberHistory]):
    """Every member's history, by name."""

    def __init__(self) -> None:
        super().__init__(MemberHistory)

    def add_block(self, events: Iterable[object], state: LedgerState) -> None:
        """Record a block's events, and the state after it."""
        number, funds = state.current.number, stake_state(state).funds
        for event in events:
            self._add_event(event, state)
        for member in state.members:
            own = self[member.name]
            own.seated = number if own.seated is None else own.seated
            if change := funds.get(member.identity).earned - own.earned:
                own.pay[number] = own.pay.get(number, 0) + change
            if change < 0:
                own.punishments.setdefault("forfeited pay", number)
            if member.left or member.name in leaver_names(state):
                own.punishments.setdefault("dismissal", number)
        if state.phase == RoundPhase.FINISHED:  # this block's pay could hide the loss
            for name in unanswered(state):
                self[name].punishments.setdefault("forfeited pay", number)

    def _add_event(self, event: object, state: LedgerState) -> None:
        number = state.current.number
        match event:
            case AuditClosed(outcome=AuditOutcome.FAILED | AuditOutcome.CONVICTED):
                self[event.case.member].punishments.setdefault("failed audit", number)
            case Convicted():
                self[event.peer].punishments.setdefault("conviction", number)
            case Slashed():
                self[event.name].punishments.setdefault("slashing", number)
            case ProbationChanged():
                self[event.name].probations.append(number)
            case RoundDecided() if decided := state.round_of(event.round):
                for item in delivered(decided):
                    self[item.author].delivered += 1
            case RootSigned() if signed := state.round_of(event.round):
                assignments = dict(signed.assignments)
                for item in signed.accepted:
                    self[item.author].samples[event.round] = sample_count(assignments[item.author])


def read_history(run: RunSpec, directories: Sequence[Path]) -> History:
    """Replay the blocks in these peer directories, up to the first that is missing or invalid."""
    chain, application = load_chain(run, directories, Findings()), create_application(run)
    chain.begin(application)
    history, height = History(), Height(1)
    while height in chain.places and not chain.block_error(height):
        result = application.finalize_block(height, chain.txs(height), chain.misbehaviour(height))
        application.commit()
        chain.on_applied(height, result)
        history.add_block(result.events, application.state)
        height = Height(height + 1)
    return history
