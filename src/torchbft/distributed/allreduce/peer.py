"""One member of a collective group: the unanimous path, PBFT and the all-reduce machine.

Authors broadcast their transactions, and every member hands them to its own PBFT machine. The
events of each finalized block go to the all-reduce machine. Upon a commitment, by either way, the
unanimous path gives its call up.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from torchbft.distributed.allreduce import interface
from torchbft.distributed.allreduce.application import CollectiveApplication
from torchbft.distributed.allreduce.machine import AllReduceMachine, CollectiveConfig
from torchbft.distributed.allreduce.messages import CallItem, parse
from torchbft.distributed.allreduce.state import GroupState, RankGroup
from torchbft.distributed.allreduce.unanimous.machine import UnanimousMachine
from torchbft.primitives.effects import Broadcast, Effect, Persist, Received, Tick
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.protocols.mux import Multiplexer, Routed, TaggedMachine
from torchbft.protocols.pbft.certificates import Validator, ValidatorSet
from torchbft.protocols.pbft.machine import PbftMachine
from torchbft.protocols.pbft.messages import Transaction
from torchbft.protocols.pbft.state import Finalized, PbftAccusation, PbftConfig, PbftSuspicion

LEDGER, CALLS, TRANSACTION = b"\x00", b"\x01", b"\x02"
"""The first byte of a control message: for PBFT, for the all-reduce machine, or a transaction."""


@dataclass(frozen=True, slots=True)
class CollectiveTimeouts:
    """The timeouts of a collective group, in seconds.

    Attributes:
        timeout: How long each window of a call stays open.
        proposal_wait: How long a leader waits for a window's missing statements.
        view_timeout: How long until the next leader takes over.
        resend: The interval between resends of PBFT messages.
        arrival: The default of ``StartCall.seconds``, which the host passes.
    """

    timeout: float = 30.0
    proposal_wait: float = 0.1
    view_timeout: float = 2.0
    resend: float = 0.5
    arrival: float | None = None


class CollectivePeer(Multiplexer):
    """The sans-I/O machine of one member of a collective group.

    Its inputs are ``Received``, ``Tick`` and those of ``distributed.allreduce.interface``. Its
    effects are ``Send``, ``Broadcast`` and those of that module.

    Args:
        group: The members and their keys.
        me: This member.
        key: A signing key used for this group only. Nothing is persisted, so a member that restarts
            joins a new group with a new key, and can never sign a slot twice.
        secret: 32 secret bytes.
        pace: The timeouts.
    """

    def __init__(
        self,
        group: RankGroup,
        me: PeerId,
        key: SigningKey,
        secret: bytes,
        pace: CollectiveTimeouts | None = None,
    ) -> None:
        self._me, pace = me, pace or CollectiveTimeouts()
        self.application = CollectiveApplication(group)
        self._ledger = PbftMachine(
            PbftConfig(
                run_id=group.id,
                me=me,
                proposal_wait=pace.proposal_wait,
                view_timeout=pace.view_timeout,
                resend=pace.resend,
            ),
            key,
            ValidatorSet(Validator(name, public) for name, public in group.publics.items()),
            self.application,
            self.application.completes_window,
            {},
        )
        config = CollectiveConfig(me, pace.timeout)
        self._calls = AllReduceMachine(config, key, secret, self.application)
        self._unanimous = UnanimousMachine(config, self._calls.member)
        self.admits = self._unanimous.admits
        self._ledger_deadline: float | None = None

    def start(self, now: float) -> list[Effect]:
        """Start all machines. Call this once, before ``handle``."""
        effects = super().start(now)
        self._ledger_deadline = super().deadline()
        return effects

    def handle(self, event: object, now: float) -> list[Effect]:
        """Process one input. Those of an ordinary call never touch the ledger's machines."""
        if isinstance(event, interface.Delivered | interface.StartCall | interface.Computed):
            return self._unanimous.handle(event, now)
        effects: list[Effect] = []
        if isinstance(event, interface.LinksChanged | Tick):
            effects = self._unanimous.handle(event, now)
        if isinstance(event, interface.LinksChanged):
            self._calls.member.away, event = event.away, Tick()
        effects += super().handle(event, now)
        self._ledger_deadline = super().deadline()
        return effects

    def deadline(self) -> float | None:
        """Return when to call ``handle(Tick(), now)`` if no other input arrives first."""
        ledger, own = self._ledger_deadline, self._unanimous.deadline()
        return own if ledger is None else ledger if own is None else min(ledger, own)

    @property
    def state(self) -> GroupState:
        """The state that the group has agreed on."""
        return self.application.state

    def forget(self, call: int) -> None:
        """Release a call whose data the host no longer serves."""
        self._calls.forget(call)

    def _machines(self) -> Mapping[bytes, TaggedMachine]:
        return {LEDGER: self._ledger, CALLS: self._calls}

    def _is_due(self, tag: bytes, now: float) -> bool:
        """The all-reduce machine gets every tick, not only those at its own deadline."""
        return tag == CALLS or super()._is_due(tag, now)

    def _on_input(self, event: object, now: float) -> list[Effect]:
        if not isinstance(event, Received):
            return self._feed(CALLS, event, now)
        if event.message[:1] != TRANSACTION:
            return [interface.CallSuspicion(event.sender, "control message with an unknown tag")]
        tx = event.message[1:]
        effects = self._feed(CALLS, interface.CallTxReceived(tx), now)
        if self.application.tx_error(tx) is None and isinstance(item := parse(tx)[0], CallItem):
            effects += self._unanimous.contest(item.call)
        return effects + self._feed(LEDGER, Transaction(tx, event.sender), now)

    def _on_effect(self, effect: Effect, now: float) -> Routed:
        match effect:
            case interface.SubmitCallTx():
                return [Broadcast(TRANSACTION + effect.tx)], self._order(effect.tx, now)
            case Finalized():
                events = effect.result.events
                effects = [effect for event in events for effect in self._feed(CALLS, event, now)]
                for number, call in sorted(self.state.calls.items()):
                    if (0, self._me) not in call.items:
                        effects += self._unanimous.contest(number)
                return [], effects
            case interface.BeginCall():
                return [], self._feed(CALLS, effect, now)
            case PbftAccusation():
                return [interface.CallAccusation(effect.evidence)], []
            case PbftSuspicion():
                return [interface.CallSuspicion(effect.peer, effect.reason)], []
            case Persist():  # A group does not outlive its processes.
                return [], []
        return [effect], []

    def _order(self, tx: bytes, now: float) -> list[Effect]:
        """Hand one of this member's own transactions to its PBFT machine."""
        return self._feed(LEDGER, Transaction(tx, self._me), now)
