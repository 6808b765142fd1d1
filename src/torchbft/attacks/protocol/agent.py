"""The base class of protocol attacks: a wrapper that filters an honest state machine.

An agent holds only its own peer's key. It acts by changing its machine's inputs and effects, and by
signing messages of its own. It has the same interface as the machine, so any host can run it.
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable, Iterable, Sequence
from itertools import count
from typing import Any, ClassVar, Protocol

from torchbft.attacks.declaration import Attack, Kind, Knowledge
from torchbft.primitives.digests import sha256
from torchbft.primitives.effects import Broadcast, Effect, Send
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.protocols.pbft.messages import Message, decode_message
from torchbft.protocols.peer import LEDGER, TRANSACTION
from torchbft.protocols.round.ledger.messages import ParsedTx, Statement, parse, sign

MAX_SCHEDULED = 4096
"""Limit on delayed effects. Further ones are dropped, as in a slow peer's full queue."""


class WrappedMachine(Protocol):
    """The sans-I/O state machine that an agent wraps: a peer, or a fake in a test."""

    def start(self, now: float) -> list[Effect]:
        """Return the initial effects."""

    def handle(self, event: Any, now: float) -> list[Effect]:
        """Return the effects of one input."""

    def deadline(self) -> float | None:
        """Return when the machine next needs a ``Tick``, or None."""


class Intercepted:
    """A machine that asks ``screen`` before submitting its own transaction to its own engine."""

    screen: Callable[[bytes], bool] = staticmethod(lambda tx: True)


class Agent(Attack):
    """An honest state machine under an attacker's control. The base class changes nothing.

    Subclasses override ``on_input``, ``release_inputs``, ``on_effect`` and ``should_submit``.

    Args:
        machine: The honest machine.
        name: This peer.
        keys: This peer's voting key.
        seed: The seed from which this peer's randomness is derived.
        peers: All members.
        byzantine: The colluding members, including this one.
        strength: Defined by each attack. None selects ``default_strength``.

    Attributes:
        others: All other members, in order of name.
        victims: The other members that do not collude.
    """

    kind: ClassVar[Kind] = "agent"
    knowledge = Knowledge.HISTORY
    default_strength: ClassVar[float] = 0.0

    def __init__(
        self,
        machine: WrappedMachine,
        *,
        name: PeerId,
        keys: SigningKey,
        seed: bytes,
        peers: Iterable[PeerId],
        byzantine: Iterable[PeerId] = (),
        strength: float | None = None,
    ) -> None:
        self.machine, self.me = machine, name
        self.others = tuple(sorted(peer for peer in peers if peer != name))
        accomplices = frozenset(byzantine)
        self.victims = tuple(peer for peer in self.others if peer not in accomplices)
        self.strength = self.default_strength if strength is None else strength
        digest = sha256(f"attack/{self.name}", seed, name.encode())
        self.random = random.Random(int.from_bytes(digest[:8], "big"))
        self._key = keys
        self._scheduled: list[tuple[float, int, Effect]] = []
        self._ticket = count()
        if isinstance(machine, Intercepted):
            machine.screen = self.should_submit

    def start(self, now: float) -> list[Effect]:
        """Start the machine and return its filtered effects."""
        return self._filter(self.machine.start(now), now)

    def handle(self, event: Any, now: float) -> list[Effect]:
        """Pass a filtered input to the machine; return its filtered effects and any now due."""
        inputs = [*self.on_input(event, now), *self.release_inputs(now)]
        effects = [effect for passed in inputs for effect in self.machine.handle(passed, now)]
        return [*self._filter(effects, now), *self._due(now)]

    def deadline(self) -> float | None:
        """Return the machine's deadline or the time of the next delayed effect, if earlier."""
        return earliest(self.machine.deadline(), self._scheduled[0][0] if self._scheduled else None)

    def __getattr__(self, name: str) -> Any:
        """Delegate other attributes that hosts read, such as ``application``, to the machine."""
        if name == "machine":
            raise AttributeError(name)
        return getattr(self.machine, name)

    def on_input(self, event: Any, now: float) -> list[Any]:
        """Return the inputs that the machine receives instead of ``event``."""
        return [event]

    def release_inputs(self, now: float) -> list[Any]:
        """Return the inputs that ``on_input`` has held back, and that are now due."""
        return []

    def on_effect(self, effect: Effect, now: float) -> list[Effect]:
        """Return the effects that the host receives instead of ``effect``."""
        return [effect]

    def should_submit(self, tx: bytes) -> bool:
        """Return whether this peer's transaction goes to its own engine, which would propose it."""
        return True

    def delay(self, at: float, effect: Effect) -> None:
        """Delay an effect until the time ``at``."""
        if len(self._scheduled) < MAX_SCHEDULED:
            heapq.heappush(self._scheduled, (at, next(self._ticket), effect))

    def own_broadcast(self, effect: Effect) -> ParsedTx | None:
        """Return this peer's transaction if ``effect`` broadcasts one, else None."""
        if not isinstance(effect, Broadcast) or effect.message[:1] != TRANSACTION:
            return None
        return self.own_tx(effect.message[1:])

    def own_tx(self, tx: bytes) -> ParsedTx | None:
        """Return the decoded transaction if this peer is its author, else None."""
        parsed = parsed_or_none(tx)
        return parsed if parsed is not None and parsed.statement.author == self.me else None

    def signed(self, statement: Statement) -> bytes:
        """Return a transaction message signed with this peer's key, whichever author it names."""
        return TRANSACTION + sign(statement, self._key)

    def _filter(self, effects: Iterable[Effect], now: float) -> list[Effect]:
        return [out for effect in effects for out in self.on_effect(effect, now)]

    def _due(self, now: float) -> list[Effect]:
        due = []
        while self._scheduled and self._scheduled[0][0] <= now:
            due.append(heapq.heappop(self._scheduled)[2])
        return due


def earliest(*deadlines: float | None) -> float | None:
    """Return the earliest deadline that is not None, or None."""
    return min((deadline for deadline in deadlines if deadline is not None), default=None)


def equivocate(peers: Sequence[PeerId], first: bytes, second: bytes) -> list[Effect]:
    """Return effects that send ``first`` to the first half of ``peers``, ``second`` to the rest."""
    return [Send(peer, first if i < len(peers) // 2 else second) for i, peer in enumerate(peers)]


def parsed_or_none(tx: bytes) -> ParsedTx | None:
    """Return the decoded transaction, or None if it is malformed."""
    try:
        return parse(tx)
    except DecodeError:
        return None


def ledger_message(data: bytes) -> Message | None:
    """Return the PBFT message in a control message, or None if there is none."""
    if data[:1] != LEDGER:
        return None
    try:
        return decode_message(data[1:])
    except DecodeError:
        return None
