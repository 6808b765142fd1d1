"""What the ledger knows of a group and its calls. No decisions here."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum

from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import PreconditionError
from torchbft.primitives.evidence import Evidence
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import PeerId
from torchbft.protocols.allreduce.messages import MAX_MEMBERS, CallCommitment, CallSpec

CALLS_AHEAD = 64
"""Calls after the newest that is known whose items are taken: buckets of one backward pass."""

CALLS_KEPT = 128
"""Calls behind the newest that are remembered: who is further behind cannot follow any more."""

WINDOWS_AHEAD = 2
"""Windows after the current one whose items are kept: a peer one block behind meets them."""


class WindowKind(StrEnum):
    """What a window's items say."""

    COMMIT = "commit"
    HOLD = "hold"
    OPEN = "open"
    GRAM = "gram"
    RESULT = "result"
    VERDICT = "verdict"


Pair = tuple[PeerId, int]
"""An author and the number of a part: what is to be held."""


@dataclass(frozen=True, slots=True)
class Group:
    """Who takes part: fixed for all calls. ``id`` is 32 bytes that no other group has."""

    id: bytes
    publics: dict[PeerId, bytes]
    """Key of each member, in order of name."""

    def __post_init__(self) -> None:
        if not 1 <= len(self.publics) <= MAX_MEMBERS or list(self.publics) != sorted(self.publics):
            raise PreconditionError(f"a group has 1 to {MAX_MEMBERS} members in order of name")

    @property
    def names(self) -> tuple[PeerId, ...]:
        return tuple(self.publics)

    @property
    def faults(self) -> FaultModel:
        return FaultModel(len(self.publics))

    def index(self, name: str) -> int:
        return self.names.index(PeerId(name))

    def in_order(self, names: Iterable[PeerId]) -> tuple[PeerId, ...]:
        """These members in the one order in which contributions are added."""
        return tuple(sorted(names))


@dataclass(frozen=True, slots=True)
class Window:
    """One step of a call. ``pairs``: parts that it is about, ``slices``: slices that it is about.
    ``duties``: the slices of each member that has any to work on; empty where all do the same."""

    kind: WindowKind
    pairs: tuple[Pair, ...] = ()
    slices: tuple[int, ...] = ()
    duties: dict[PeerId, list[int]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class SliceClaim:
    """What counts as said of a slice, and who said so."""

    body: bytes
    by: tuple[PeerId, ...]


@dataclass(slots=True)
class Call:
    """One collective call, as far as the ledger has it."""

    number: int
    windows: list[Window] = field(default_factory=lambda: [Window(WindowKind.COMMIT)])
    items: dict[tuple[int, PeerId], bytes] = field(default_factory=dict)
    """First body by window and author."""
    closings: dict[tuple[int, PeerId], frozenset[int]] = field(default_factory=dict)
    slots: dict[tuple[int, PeerId, str], list[bytes]] = field(default_factory=dict)
    """Up to two transactions by window, author and kind of statement."""

    spec: CallSpec | None = None
    commits: dict[PeerId, CallCommitment] = field(default_factory=dict)
    """Of members whose contribution may count."""
    excluded: dict[PeerId, str] = field(default_factory=dict)
    accepted: tuple[PeerId, ...] = ()
    """S: the contributions that count, in order."""
    f: int = 0
    """How many of S may be liars': the group's f less those that evidence has excluded."""
    silent: set[PeerId] = field(default_factory=set)
    """Who did not speak in a window of this call; it is not waited for again."""

    words: dict[tuple[WindowKind, int], SliceClaim] = field(default_factory=dict)
    """Sliced modes: of each slice its Gram matrix, and the digest of its result."""
    public: set[int] = field(default_factory=set)
    """Slices on which every member works."""
    shared: set[Pair] = field(default_factory=set)
    """Parts that every member is to hold, beside those of public slices."""
    held: set[Pair] = field(default_factory=set)
    """Those of them that were asked for."""
    claims: dict[tuple[WindowKind, int], dict[PeerId, bytes]] = field(default_factory=dict)
    """What reducers had said of slices that are public now."""
    accusers: dict[int, tuple[PeerId, ...]] = field(default_factory=dict)
    """Who said that a slice is wrong."""

    disputed: tuple[int, ...] = ()
    """Replicated mode: logical parts of which too few replicas are equal."""
    over: bool = False
    failure: str = ""

    @property
    def index(self) -> int:
        """Number of the current window."""
        return len(self.windows) - 1

    @property
    def window(self) -> Window:
        return self.windows[-1]

    def authors(self, index: int) -> set[PeerId]:
        """Whose items of a window are on the ledger."""
        return {author for at, author in self.items if at == index}

    def bodies(self, index: int) -> dict[PeerId, bytes]:
        return {author: body for (at, author), body in self.items.items() if at == index}

    def fail(self, reason: str) -> None:
        """The call ends without a result, at every honest peer alike."""
        self.over, self.failure, self.accepted = True, reason, ()

    def exclude(self, peer: PeerId, reason: str) -> None:
        """The first reason stays."""
        self.excluded.setdefault(peer, reason)


@dataclass(slots=True)
class GroupState:
    """Everything that the group's ledger has agreed on. Changed by ``reader.apply_block`` alone."""

    group: Group
    calls: dict[int, Call] = field(default_factory=dict)
    reached: dict[PeerId, int] = field(default_factory=dict)
    """The newest call of which each member has spoken."""
    convicted: dict[PeerId, Evidence] = field(default_factory=dict)
    """Two statements of one key for one slot."""
    banned: dict[PeerId, str] = field(default_factory=dict)
    """Lied about a slice, or accused one who had not."""
    absent: list[PeerId] = field(default_factory=list)
    """Missed the last call they were waited for, longest absent first."""
    withheld: list[PeerId] = field(default_factory=list)
    """Committed the last time, and did not deliver; the longest ago first."""
    done: dict[PeerId, int] = field(default_factory=dict)
    """The last call up to which each member needs nothing more."""
    disputes: set[frozenset[PeerId]] = field(default_factory=set)
    """Pairs of which one said that the other did not deliver, and nobody can tell who is right."""
    idle: list[PeerId] = field(default_factory=list)
    """At most f members that get no slices: each in dispute with more than f others."""
    digest: bytes = sha256("allreduce/genesis")

    @property
    def newest(self) -> int:
        """The newest call that an honest member has reached, for more than f have: liars alone do
        not make anybody's calls old."""
        reached = sorted(self.reached.values(), reverse=True)
        return reached[self.group.faults.f] if len(reached) > self.group.faults.f else 0

    @property
    def oldest(self) -> int:
        """Calls before this one are forgotten."""
        return max(0, self.newest - CALLS_KEPT)

    def call(self, number: int) -> Call:
        """A call's state; a fresh one if nothing is known of it."""
        return self.calls.get(number) or Call(number)

    def may_dispute(self, peer: PeerId, other: PeerId) -> bool:
        """Whether a complaint that nobody can check is heard."""
        return peer not in self.idle and frozenset((peer, other)) not in self.disputes

    def dispute(self, peer: PeerId, other: PeerId) -> None:
        """One says that the other did not deliver. One of them lies, or a message was late; who is
        in dispute with more than f members is at fault, if messages come in time."""
        self.disputes.add(frozenset((peer, other)))
        for one in (peer, other):
            partners = sum(one in pair for pair in self.disputes)
            if partners > self.group.faults.f and one not in self.idle:
                self.idle.append(one)
        while len(self.idle) > self.group.faults.f:  # so many are not at fault: begin anew
            forgiven = self.idle.pop(0)
            self.disputes = {pair for pair in self.disputes if forgiven not in pair}

    def dispute_with_all(self, peer: PeerId) -> None:
        """A member did not do its part for anybody."""
        for other in self.group.names:
            if other != peer:
                self.dispute(peer, other)

    def released_through(self, but: int = 0) -> int:
        """All members that count, but so many, say that they need nothing of calls up to this."""
        done = sorted(self.done.get(peer, 0) for peer in {*self.group.names} - self.out())
        return done[but] if but < len(done) else self.newest

    def late(self) -> list[PeerId]:
        """At most f members whose contributions are hardly waited for."""
        return self.withheld[: self.group.faults.f]

    def out(self) -> set[PeerId]:
        """Whose contributions never count again."""
        return {*self.convicted, *self.banned}

    def waited_for(self) -> set[PeerId]:
        """All but those that are out and at most f that have been absent."""
        absent = [peer for peer in self.absent if peer not in self.out()]
        return {*self.group.names} - self.out() - {*absent[: self.group.faults.f]}
