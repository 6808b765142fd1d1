"""Sans-I/O collective calls without the ledger, for as long as all n members answer and agree.

Links are authenticated and private, so nothing is signed. Every message names its operation.

Protocol:
    1. *Send.* Upon a call, send a small tensor to all members. For a large one, send a hello first
       and wait for everyone's. In the commitment mode, first send the commitment, echo the list of
       all n, and wait for n equal echoes.
    2. *Reduce.* A large sum is sliced instead: send slice i to members i to i + f. Upon a slice of
       all n tensors, send its Gram matrix to all. Upon f + 1 equal matrices for every slice, reduce
       the own slices and send their digests to all. Member i sends slice i to those that lack it.
    3. *Vote.* Upon every part of the result, each matching its commitment or the digests of all its
       reducers, send the digest of the parts to all.
    4. *Return* upon n equal votes.
    5. *Fall back* upon a mismatch, NaN or Inf, a timeout, a lost link, or another member's report:
       report the own vote and echo, if any, with the call's commitment on the ledger, and never
       vote or echo afterwards. A member that has returned reports its vote too.

    ``reports.py`` has the ledger's side: a vote that f + 1 members report stands, and the others
    fetch its parts from them. Otherwise the call goes on as in ``AllReduceMachine``, bound to the
    commitments that f + 1 members have echoed.

Safety:
    If a member returns, all honest members have voted alike. A commit window closes only with the
    reports of f + 1 honest members, so that vote stands. A vote that stands is an honest member's,
    and one of every slice's f + 1 reducers is honest, so the result is right. Likewise, if a member
    has revealed, all honest members have echoed the same commitments.

Timing:
    A member falls back after half the time that it would wait for another to make the call. That
    time counts towards the commit window, so an absent member costs one timeout in all. Once all
    have made the call, the limit is a quarter of a window plus the transfer time. It waits as long
    after its vote, however many calls are in flight, which bounds how far it can be left behind.
    After a fallback, the ledger pauses this path for twice as many calls each time.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from torchbft.distributed.allreduce import interface as io
from torchbft.distributed.allreduce.machine import CollectiveConfig, transfer_seconds
from torchbft.distributed.allreduce.member import LocalMember
from torchbft.distributed.allreduce.messages import CallSpec
from torchbft.distributed.allreduce.state import CALLS_AHEAD, CALLS_KEPT
from torchbft.distributed.allreduce.unanimous.exchange import Dissent, Exchange, Waiting
from torchbft.distributed.allreduce.unanimous.route import LABEL, SMALL_BYTES, route_of
from torchbft.primitives.digests import Buffer
from torchbft.primitives.effects import Effect, Tick
from torchbft.primitives.ids import PeerId

UnanimousInput = io.StartCall | io.Delivered | io.Computed | io.LinksChanged | Tick


@dataclass(slots=True)
class _Running:
    """A call, and the members that have been heard in it."""

    exchange: Exchange
    steps: Waiting[None]
    began_at: float
    heard: set[int] = field(default_factory=set)
    voted_at: float | None = None


class UnanimousMachine:
    """One member's calls, until each has returned or is left to the ledger.

    Args:
        config: The member's timeout.
        member: Its identity, and its view of the ledger.
    """

    def __init__(self, config: CollectiveConfig, member: LocalMember) -> None:
        self._member, self._timeout = member, config.timeout
        self._indices = {name: index for index, name in enumerate(member.names)}
        self._running: dict[int, _Running] = {}
        self._early: dict[int, dict[PeerId, tuple[bytes, Buffer]]] = {}
        """Each member's first message in the calls that this one has not made yet."""
        self._returned: dict[int, tuple[CallSpec, bytes | None]] = {}
        """The votes that have not been reported."""
        self._latest = self._contested = 0
        self._has_all_links = True
        self._limit: float | None = None
        """When the oldest running call falls back. Later ones queue behind it on every link."""

    def deadline(self) -> float | None:
        """Return the latest time at which the host must deliver a ``Tick``."""
        return self._limit

    def admits(self, sender: PeerId, label: bytes, length: int) -> bool:
        """Return whether a message is worth receiving. That bounds what a member can occupy."""
        number, _, hop, part = LABEL.unpack(label)
        is_short = length * len(self._indices) <= SMALL_BYTES
        if (running := self._running.get(number)) is None:
            is_near = self._latest < number <= self._latest + CALLS_AHEAD
            return is_short and is_near and sender not in self._early.get(number, ())
        exchange, slot = running.exchange, (hop, part, self._indices[sender])
        return slot not in exchange.inbox and (is_short or exchange.lengths.get(slot) == length)

    def handle(self, event: UnanimousInput, now: float) -> list[Effect]:
        """Process one input and return its effects."""
        match event:
            case io.Delivered():
                return self._on_message(event, now)
            case io.StartCall():
                return self._start(event, now)
            case io.Computed() if event.call in self._running:
                self._running[event.call].exchange.computed.append(event.value)
                return self._advance(self._running[event.call], now)
            case io.LinksChanged():
                self._has_all_links = not event.down
                return self._fall_back() if event.down else []
            case Tick() if self._limit is not None and self._limit <= now:
                return self._fall_back()
        return []

    def contest(self, number: int) -> list[Effect]:
        """Follow a member that has taken a call to the ledger, with that call and earlier ones."""
        if number > self._latest + CALLS_AHEAD:
            return []  # it would close this path for good
        self._contested = max(self._contested, number)
        effects = self._fall_back() if min(self._running, default=number + 1) <= number else []
        if (returned := self._returned.pop(number, None)) is not None:
            attempt = io.Attempt(vote=returned[1], has_returned=True)
            effects.append(io.BeginCall(number, returned[0], b"", (), attempt))
        return effects

    def _start(self, start: io.StartCall, now: float) -> list[Effect]:
        member, number = self._member, start.call
        self._latest, early = number, self._early.pop(number, {})
        self._returned.pop(number - CALLS_KEPT, None)
        route = route_of(start.spec, member.names)
        is_open = self._has_all_links and number > self._contested
        if (
            route is None
            or not (is_open and member.state.may_be_unanimous(number))
            or (start.data is None) == (member.index in route.contributors)
        ):
            # The ledger's calls begin in order, so that a member can tell which it has finished.
            return [*self._fall_back(), io.FallBack(number, io.Attempt(now, start.seconds))]
        exchange = Exchange(member, start, route)
        running = self._running[number] = _Running(exchange, exchange.run(), now, {member.index})
        if not all(self._store(running, sender, *message) for sender, message in early.items()):
            return self._fall_back()
        if self._limit is None:
            self._restart_timer(now)
        return self._advance(running, now)

    def _on_message(self, message: io.Delivered, now: float) -> list[Effect]:
        sender, label, data = message
        if not self.admits(sender, label, len(data)):
            return []
        number = LABEL.unpack(label)[0]
        if (running := self._running.get(number)) is None:
            self._early.setdefault(number, {})[sender] = label, data
            return []
        was_waiting = len(running.heard) < len(self._indices)
        if not self._store(running, sender, label, data):
            return self._fall_back()
        if was_waiting and number == next(iter(self._running)):
            self._restart_timer(now)
        return self._advance(running, now)

    def _store(self, running: _Running, sender: PeerId, label: bytes, data: Buffer) -> bool:
        """Keep a message, or return False if it does not belong to this operation."""
        _, tag, hop, part = LABEL.unpack(label)
        exchange, index = running.exchange, self._indices[sender]
        if tag != exchange.route.tag or exchange.lengths.get((hop, part, index)) != len(data):
            return False
        exchange.inbox[hop, part, index] = data
        running.heard.add(index)
        return True

    def _advance(self, running: _Running, now: float) -> list[Effect]:
        exchange = running.exchange
        try:
            has_returned = next(running.steps, True)
        except Dissent:
            return self._fall_back()
        effects: list[Effect] = [io.Transmit(exchange.outbox)] if exchange.outbox else []
        effects += exchange.jobs
        exchange.outbox, exchange.jobs = [], []
        number = exchange.start.call
        is_oldest = number == next(iter(self._running))
        if has_returned:
            del self._running[number]
            self._returned[number] = exchange.route.spec, exchange.vote
            effects.append(io.CallAgreed(number, [data for _, data in exchange.parts]))
        elif running.voted_at is None and exchange.vote is not None:
            running.voted_at = now
        else:
            return effects
        if is_oldest:
            self._restart_timer(now)
        return effects

    def _restart_timer(self, now: float) -> None:
        if (oldest := next(iter(self._running.values()), None)) is None:
            self._limit = None
            return
        exchange = oldest.exchange
        if len(oldest.heard) < len(self._indices):
            self._limit = oldest.began_at + (exchange.start.seconds or self._timeout) / 2
        elif oldest.voted_at is None:
            self._limit = now + self._timeout / 4 + transfer_seconds(exchange.route.size)
        else:  # Others may have returned, and must not time this member out of their next call.
            self._limit = max(now, oldest.voted_at + self._timeout / 4)

    def _fall_back(self) -> list[Effect]:
        """Leave all running calls to the ledger. It would pause this path for the later ones."""
        running, self._running, self._limit = self._running, {}, None
        effects: list[Effect] = []
        for number, call in running.items():
            exchange = call.exchange
            seconds = exchange.start.seconds
            attempt = io.Attempt(call.began_at, seconds, exchange.vote, exchange.commitments)
            effects.append(io.FallBack(number, attempt, dict(exchange.parts)))
        return effects
