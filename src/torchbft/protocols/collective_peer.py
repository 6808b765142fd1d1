"""One member of a group for collective calls: the embedded ledger and the all-reduce composed.

The two never import each other; what one wants of the other passes through here, as in ``peer.py``.
A message on the control channel starts with one byte that says for whom it is.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from torchbft.primitives.effects import Broadcast, Effect, Persist, Received, Send, Tick
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.protocols.allreduce import interface
from torchbft.protocols.allreduce.application import CollectiveApplication
from torchbft.protocols.allreduce.machine import AllReduceMachine, CollectiveConfig
from torchbft.protocols.allreduce.state import Group, GroupState
from torchbft.protocols.pbft import state as ledger_effects
from torchbft.protocols.pbft.certificates import Validator, ValidatorSet
from torchbft.protocols.pbft.machine import PbftMachine
from torchbft.protocols.pbft.messages import Transaction

LEDGER, CALLS, TRANSACTION = b"\x00", b"\x01", b"\x02"
"""First byte of a control message: the ledger's, the calls', or a transaction."""


@dataclass(frozen=True, slots=True)
class CollectiveTimeouts:
    """Seconds. ``timeout``: of each window of a call. ``proposal_wait``: how long a leader waits
    for a window's missing items. ``view_timeout``: until another leader takes over."""

    timeout: float = 30.0
    proposal_wait: float = 0.1
    view_timeout: float = 2.0
    resend: float = 0.5


class CollectivePeer:
    """``start``, ``handle`` and ``deadline`` of one member.

    ``key``: made for this group alone, since there is no log: who restarts joins a new group under
    a new key, and signs no slot twice. ``secret``: 32 secret bytes. Takes ``Received``, ``Tick``
    and the inputs of ``protocols.allreduce.interface``; gives its effects, ``Send`` and
    ``Broadcast``.
    """

    def __init__(
        self,
        group: Group,
        me: PeerId,
        key: SigningKey,
        secret: bytes,
        pace: CollectiveTimeouts | None = None,
    ) -> None:
        self._me, pace = me, pace or CollectiveTimeouts()
        self.application = CollectiveApplication(group)
        self._ledger = PbftMachine(
            ledger_effects.PbftConfig(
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
        self._calls = AllReduceMachine(
            CollectiveConfig(me, pace.timeout), key, secret, self.application
        )

    @property
    def state(self) -> GroupState:
        """What the ledger has agreed on."""
        return self.application.state

    def start(self, now: float) -> list[Effect]:
        """First call."""
        begun = _tagged(LEDGER, self._ledger.start(now))
        return self._routed(begun + _tagged(CALLS, self._calls.start(now)), now)

    def handle(self, event: object, now: float) -> list[Effect]:
        """Take in one input; see the class for what it may be."""
        return self._routed(self._taken(event, now), now)

    def deadline(self) -> float | None:
        """When to call ``handle(Tick())`` at the latest."""
        times = (self._ledger.deadline(), self._calls.deadline())
        return min((t for t in times if t is not None), default=None)

    def forget(self, call: int) -> None:
        """The host serves this call's bytes no longer."""
        self._calls.forget(call)

    def _taken(self, event: object, now: float) -> list[Effect]:
        if isinstance(event, Received):
            return self._received(event, now)
        if isinstance(event, Tick):
            at = self._ledger.deadline()
            due = at is not None and at <= now
            return [*(self._to_ledger(event, now) if due else []), *self._to_calls(event, now)]
        return self._to_calls(event, now)

    def _received(self, event: Received, now: float) -> list[Effect]:
        kind, body = event.message[:1], event.message[1:]
        if kind == LEDGER:
            return self._to_ledger(Received(event.sender, body), now)
        if kind == CALLS:
            return self._to_calls(Received(event.sender, body), now)
        if kind == TRANSACTION:
            heard = self._to_calls(interface.CallTxReceived(body), now)
            return heard + self._to_ledger(Transaction(body, event.sender), now)
        return [interface.CallSuspicion(event.sender, "a control message for nobody")]

    def _order(self, tx: bytes, now: float) -> list[Effect]:
        """Hand an own transaction to this peer's own ledger."""
        return self._to_ledger(Transaction(tx, self._me), now)

    def _to_ledger(self, event: Received | Transaction | Tick, now: float) -> list[Effect]:
        return _tagged(LEDGER, self._ledger.handle(event, now))

    def _to_calls(self, event: object, now: float) -> list[Effect]:
        return _tagged(CALLS, self._calls.handle(event, now))  # type: ignore[arg-type]

    def _routed(self, effects: list[Effect], now: float) -> list[Effect]:
        """Carry what one machine wants to the other until only the host's effects are left."""
        done: list[Effect] = []
        queue = deque(effects)
        while queue:
            effect = queue.popleft()
            if isinstance(effect, interface.SubmitCallTx):
                done.append(Broadcast(TRANSACTION + effect.tx))
                queue.extend(self._order(effect.tx, now))
            elif isinstance(effect, ledger_effects.Finalized):
                for event in effect.result.events:
                    queue.extend(self._to_calls(event, now))
            elif isinstance(effect, ledger_effects.PbftAccusation):
                done.append(interface.CallAccusation(effect.evidence))
            elif isinstance(effect, ledger_effects.PbftSuspicion):
                done.append(interface.CallSuspicion(effect.peer, effect.reason))
            elif not isinstance(effect, Persist):  # nothing outlives the process
                done.append(effect)
        return done


def _tagged(kind: bytes, effects: list[Effect]) -> list[Effect]:
    """The effects with the byte that says for whom a message is."""
    return [_tag(kind, effect) for effect in effects]


def _tag(kind: bytes, effect: Effect) -> Effect:
    if isinstance(effect, Broadcast):
        return Broadcast(kind + effect.message)
    if isinstance(effect, Send):
        return Send(effect.to, kind + effect.message)
    return effect
