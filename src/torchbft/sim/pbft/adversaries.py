"""Byzantine PBFT validators, which hold a real voting key and violate the protocol.

Most of them run an honest machine and rewrite its output, so they know everything that a real
validator would. ``TwinReplicas`` follows Bano et al., "Twins: BFT Systems Made Robust" (2021).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any

from msgspec.structs import replace

from torchbft.primitives.digests import sha256
from torchbft.primitives.effects import Broadcast, Effect, Send
from torchbft.primitives.errors import HaltError
from torchbft.primitives.ids import Height, PeerId, View
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.wire import encode
from torchbft.protocols.pbft.machine import PbftMachine
from torchbft.protocols.pbft.messages import (
    NO_DIGEST,
    BlockRequest,
    HeightStatus,
    Message,
    Proposal,
    Timeout,
    Transaction,
    Vote,
    VoteKind,
    block_digest,
    decode_message,
    sign_vote,
)

GARBAGE_CHANCE = 0.1
"""The fraction of messages after which ``GarbageSender`` adds garbage: enough to reach every
decoder, while keeping the simulation fast.
"""

MAX_COUNT = 2**62
"""The largest height or view that the wire format allows."""


@dataclass(frozen=True, slots=True)
class PbftAdversaryContext:
    """A Byzantine validator's identity and key, and a source of honest machines to build on."""

    run_id: bytes
    me: PeerId
    peers: tuple[PeerId, ...]
    key: SigningKey
    random: Random
    honest: Callable[[bytes | None], PbftMachine]
    """Builds an honest machine with this key and empty logs. Its application never proposes
    transactions that start with the given prefix.
    """
    filling: Callable[[View], Sequence[bytes]] = lambda view: (b"z/%d" % view,)
    """Returns the transactions of a block that only this adversary proposes in a view."""


def _handle_ignoring_halt(machine: PbftMachine, event: Any, now: float) -> list[Effect]:
    """Run an honest machine, suppressing the halt when it notices that its key was misused."""
    try:
        return machine.handle(event, now)
    except HaltError:
        return []


class PbftAdversary:
    """Base class: an honest machine whose outgoing messages pass through ``change``."""

    censored: bytes | None = None

    def __init__(self, context: PbftAdversaryContext) -> None:
        self.context = context
        self.machine = context.honest(self.censored)

    def start(self, now: float) -> list[Effect]:
        """Start the machine and return its rewritten messages."""
        return self._rewrite(self.machine.start(now))

    def handle(self, event: Any, now: float) -> list[Effect]:
        """Process one input and return the rewritten messages."""
        return self._rewrite(_handle_ignoring_halt(self.machine, event, now))

    def deadline(self) -> float | None:
        """Return the machine's deadline."""
        return self.machine.deadline()

    def _rewrite(self, effects: Sequence[Effect]) -> list[Effect]:
        return [
            changed
            for effect in effects
            if isinstance(effect, Send | Broadcast)
            for changed in self.change(effect, decode_message(effect.message))
        ]

    def change(self, effect: Send | Broadcast, message: Message) -> list[Effect]:
        """Return what to send in place of one message."""
        return [effect]

    def vote(self, kind: VoteKind, height: Height, view: View, digest: bytes) -> Vote:
        """Sign a vote, ignoring the safety rules."""
        context = self.context
        return sign_vote(context.key, context.run_id, context.me, kind, height, view, digest)


class SilentReplica(PbftAdversary):
    """Receives everything and sends nothing."""

    def change(self, effect: Send | Broadcast, message: Message) -> list[Effect]:
        """Drop the message."""
        return []


class DoubleVotingReplica(PbftAdversary):
    """Casts two votes in every slot."""

    def change(self, effect: Send | Broadcast, message: Message) -> list[Effect]:
        """Add a vote for a different block to each of our own votes."""
        if not isinstance(message, Vote) or message.author != self.context.me:
            return [effect]
        other = sha256("byzantine/other", message.digest)
        vote = self.vote(message.kind, message.height, message.view, other)
        return [effect, Broadcast(encode(vote))]


class CensoringReplica(PbftAdversary):
    """Leaves one author's transactions out of its proposals."""

    censored = b"a"


class SelectiveLeader(PbftAdversary):
    """Sends its proposals to only some validators."""

    def change(self, effect: Send | Broadcast, message: Message) -> list[Effect]:
        """Send a proposal to a random half of the others instead of broadcasting it."""
        if not isinstance(message, Proposal) or not isinstance(effect, Broadcast):
            return [effect]
        others = [peer for peer in self.context.peers if peer != self.context.me]
        few = self.context.random.sample(others, len(others) // 2)
        return [Send(peer, effect.message) for peer in few]


class LockHider(PbftAdversary):
    """Claims in its timeouts that it holds no prepare certificate."""

    def change(self, effect: Send | Broadcast, message: Message) -> list[Effect]:
        """Replace a timeout with one that carries no certificate."""
        if not isinstance(message, Timeout) or message.prepared is None:
            return [effect]
        denial = self.vote(VoteKind.TIME_OUT, message.vote.height, message.vote.view, NO_DIGEST)
        return [Broadcast(encode(Timeout(denial, None)))]


class LockBreaker(PbftAdversary):
    """Ignores the locked block when it leads a view after the first."""

    def change(self, effect: Send | Broadcast, message: Message) -> list[Effect]:
        """Replace a justified proposal with one for a new block."""
        if not isinstance(message, Proposal) or message.justification is None:
            return [effect]
        context, vote = self.context, message.vote
        block = self.machine.tip.make_block(
            context.run_id, context.me, list(context.filling(vote.view))
        )
        own = self.vote(VoteKind.PROPOSE, vote.height, vote.view, block_digest(block))
        return [Broadcast(encode(Proposal(own, block, message.justification)))]


class ForgingReplica(PbftAdversary):
    """Sends votes in the names of other validators."""

    def change(self, effect: Send | Broadcast, message: Message) -> list[Effect]:
        """Add a copy of each vote with a random author."""
        if not isinstance(message, Vote):
            return [effect]
        victim = self.context.random.choice(self.context.peers)
        return [effect, Broadcast(encode(replace(message, author=victim)))]


class GarbageSender(PbftAdversary):
    """Mixes corrupted messages, extreme numbers and random bytes into its valid messages."""

    def change(self, effect: Send | Broadcast, message: Message) -> list[Effect]:
        """Follow the message with garbage, with probability ``GARBAGE_CHANCE``."""
        random = self.context.random
        if random.random() > GARBAGE_CHANCE:
            return [effect]
        data = bytearray(effect.message)
        for _ in range(random.randint(1, 4)):
            data[random.randrange(len(data))] = random.randrange(256)
        extremes = [
            HeightStatus(Height(MAX_COUNT)),
            BlockRequest(Height(MAX_COUNT), NO_DIGEST),
            self.vote(VoteKind.FINALIZE, Height(MAX_COUNT), View(MAX_COUNT), NO_DIGEST),
            Timeout(
                self.vote(VoteKind.TIME_OUT, self.machine.height, View(MAX_COUNT), NO_DIGEST), None
            ),
        ]
        sent = [bytes(data), bytes(data[: random.randrange(len(data))]), random.randbytes(64)]
        return [effect, *(Broadcast(d) for d in (*sent, encode(random.choice(extremes))))]


class TwinReplicas:
    """Two honest machines that share a key, each sending to one half of the validators.

    They hold different transactions, so as leaders they sign different blocks.
    """

    def __init__(self, context: PbftAdversaryContext) -> None:
        self.context = context
        self.twins = (context.honest(None), context.honest(b"b"))
        others = [peer for peer in context.peers if peer != context.me]
        context.random.shuffle(others)
        half = len(others) // 2
        self.audiences = (others[:half], others[half:])

    def start(self, now: float) -> list[Effect]:
        """Start both twins."""
        return self._both(lambda twin: twin.start(now))

    def handle(self, event: Any, now: float) -> list[Effect]:
        """Pass an input to both twins, and give the second an extra transaction of its own."""
        effects = self._both(lambda twin: _handle_ignoring_halt(twin, event, now))
        if isinstance(event, Transaction):
            own = Transaction(b"z/" + event.tx)
            effects += self._restrict(
                self.audiences[1], _handle_ignoring_halt(self.twins[1], own, now)
            )
        return effects

    def deadline(self) -> float | None:
        """Return the earlier of the twins' deadlines."""
        times = [twin.deadline() for twin in self.twins]
        return min((t for t in times if t is not None), default=None)

    def _both(self, act: Callable[[PbftMachine], list[Effect]]) -> list[Effect]:
        pairs = zip(self.audiences, self.twins, strict=True)
        return [e for audience, twin in pairs for e in self._restrict(audience, act(twin))]

    def _restrict(self, audience: Sequence[PeerId], effects: Sequence[Effect]) -> list[Effect]:
        sent: list[Effect] = []
        for effect in effects:
            if isinstance(effect, Broadcast):
                sent += [Send(peer, effect.message) for peer in audience]
            elif isinstance(effect, Send) and effect.to in audience:
                sent.append(effect)
        return sent


ADVERSARIES: dict[str, Callable[[PbftAdversaryContext], PbftAdversary | TwinReplicas]] = {
    "silent": SilentReplica,
    "double-voter": DoubleVotingReplica,
    "censoring-leader": CensoringReplica,
    "selective-leader": SelectiveLeader,
    "lock-hider": LockHider,
    "lock-breaker": LockBreaker,
    "forger": ForgingReplica,
    "garbage-sender": GarbageSender,
    "equivocator": TwinReplicas,
}
"""All ledger adversaries by name."""
