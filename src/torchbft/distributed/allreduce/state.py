"""The replicated state of a group and its calls. ``transition.py`` updates it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from torchbft.distributed.allreduce.messages import MAX_MEMBERS, CallCommitment, CallSpec, to_bitmap
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import PreconditionError
from torchbft.primitives.evidence import Evidence
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import PeerId

CALLS_AT_ONCE = 32
"""A member's calls in flight, counted from its oldest unfinished one. Later calls wait."""

CALLS_AHEAD = 2 * CALLS_AT_ONCE
"""Items are accepted for this many calls beyond the newest: the buckets of one backward pass."""

CALLS_KEPT = 128
"""This many calls before the newest are kept. A member that is further behind cannot catch up."""

WINDOWS_AHEAD = 2
"""Items are accepted for this many future windows, which a member one block behind will see."""


class WindowKind(StrEnum):
    """What the items of a window contain."""

    COMMIT = "commit"
    HOLD = "hold"
    GRAM = "gram"
    RESULT = "result"
    VERDICT = "verdict"


PartId = tuple[PeerId, int]
"""One part of one contribution: its author and the index of the part."""


@dataclass(frozen=True, slots=True)
class RankGroup:
    """The fixed membership of a group.

    Attributes:
        id: 32 bytes unique to this group.
        publics: Each member's public key, sorted by name.
    """

    id: bytes
    publics: dict[PeerId, bytes]

    def __post_init__(self) -> None:
        if not 1 <= len(self.publics) <= MAX_MEMBERS or list(self.publics) != sorted(self.publics):
            what = f"a group needs 1 to {MAX_MEMBERS} members sorted by name, got {self.names}"
            raise PreconditionError(what, code="invalid-group")

    @property
    def names(self) -> tuple[PeerId, ...]:
        """The members in sorted order, which is also the order in which tensors are added."""
        return tuple(self.publics)

    @property
    def faults(self) -> FaultModel:
        """The fault bound and quorum size of the group."""
        return FaultModel(len(self.publics))

    def bitmap(self, members: Iterable[PeerId]) -> bytes:
        """Encode a subset of the members as a bitmap."""
        return to_bitmap({self.names.index(name) for name in members}, len(self.publics))


@dataclass(frozen=True, slots=True)
class CallWindow:
    """One step of a call.

    Attributes:
        kind: What the window's items contain.
        shared_parts: In a hold window after a dispute, the parts that every member must fetch.
        slices: The slices to compute in a Gram or result window.
        duties: The slices assigned to each reducer. Empty if all members do the same work.
    """

    kind: WindowKind
    shared_parts: tuple[PartId, ...] = ()
    slices: tuple[int, ...] = ()
    duties: dict[PeerId, list[int]] = field(default_factory=dict)

    def slices_of(self, member: PeerId) -> Sequence[int]:
        """Return the slices that a member works on in this window."""
        return self.duties.get(member, ()) if self.duties else self.slices


@dataclass(frozen=True, slots=True)
class SliceClaim:
    """The accepted Gram matrix or result digest of a slice, and the members that submitted it."""

    body: bytes
    by: tuple[PeerId, ...]


@dataclass(slots=True)
class Call:
    """The state of one collective call on the ledger."""

    number: int
    windows: list[CallWindow] = field(default_factory=lambda: [CallWindow(WindowKind.COMMIT)])
    items: dict[tuple[int, PeerId], bytes] = field(default_factory=dict)
    """The body of each author's first item, by window and author."""
    timeout_votes: dict[tuple[int, PeerId], frozenset[int]] = field(default_factory=dict)
    """The member indices that each timeout vote lists, by window and voter."""
    slots: dict[tuple[int, PeerId, str], list[bytes]] = field(default_factory=dict)
    """Up to two transactions per window, author and kind of statement."""

    spec: CallSpec | None = None
    """The operation that a quorum called. None until the commit window closes."""
    parts: int = 0
    """The number of parts in each contribution. 0 until ``spec`` is set."""
    commits: dict[PeerId, CallCommitment] = field(default_factory=dict)
    """The commitments of the members that called ``spec``."""
    excluded: dict[PeerId, str] = field(default_factory=dict)
    accepted: tuple[PeerId, ...] = ()
    """The accepted set S, sorted by name."""
    f: int = 0
    """How many members of S may be Byzantine: the group's f, less those already expelled."""
    silent: set[PeerId] = field(default_factory=set)
    """Members that missed a window of this call. Its later windows do not wait for them."""

    standing: SliceClaim | None = None
    """The vote from the unanimous path that has ended the call, and those that reported it."""

    claims: dict[tuple[WindowKind, int], SliceClaim] = field(default_factory=dict)
    """Sliced modes: the Gram matrix and the result digest of each slice."""
    public: set[int] = field(default_factory=set)
    """Slices that every member computes."""
    shared: set[PartId] = field(default_factory=set)
    """Parts that every member must hold, in addition to those of public slices."""
    distributed: set[PartId] = field(default_factory=set)
    """Shared or public parts whose hold window has already closed."""
    contested: dict[tuple[WindowKind, int], dict[PeerId, bytes]] = field(default_factory=dict)
    """What the original reducers claimed for slices that have since become public."""
    accusers: dict[int, tuple[PeerId, ...]] = field(default_factory=dict)
    """The members that reported each public slice as wrong."""

    over: bool = False
    failure: str = ""

    @property
    def index(self) -> int:
        """The index of the current window."""
        return len(self.windows) - 1

    @property
    def window(self) -> CallWindow:
        """The current window, or the last one if the call is over."""
        return self.windows[-1]

    @property
    def closed_windows(self) -> list[CallWindow]:
        """The windows that have closed."""
        return self.windows if self.over else self.windows[:-1]

    @property
    def agreed_spec(self) -> CallSpec:
        """``spec``, for code that runs only after it has been agreed."""
        assert self.spec is not None
        return self.spec

    def result_claim(self, part: int) -> SliceClaim:
        """Return the accepted result digest of a slice."""
        return self.claims[WindowKind.RESULT, part]

    def authors(self, index: int) -> set[PeerId]:
        """Return the members whose item for a window is on the ledger."""
        return {author for at, author in self.items if at == index}

    def bodies(self, index: int) -> dict[PeerId, bytes]:
        """Return the item bodies of a window by author."""
        return {author: body for (at, author), body in self.items.items() if at == index}

    def fail(self, reason: str) -> None:
        """End the call without a result, identically at all honest members."""
        self.over, self.failure, self.accepted = True, reason, ()

    def exclude(self, peer: PeerId, reason: str) -> None:
        """Exclude a member's contribution. The first reason given is kept."""
        self.excluded.setdefault(peer, reason)


@dataclass(slots=True)
class GroupState:
    """Everything agreed on the group's ledger. Only ``transition.apply_block`` modifies it."""

    group: RankGroup
    calls: dict[int, Call] = field(default_factory=dict)
    reached: dict[PeerId, int] = field(default_factory=dict)
    """The newest call for which each member has submitted a statement."""
    convicted: dict[PeerId, Evidence] = field(default_factory=dict)
    """Members that signed two different items for one slot, with the evidence."""
    banned: dict[PeerId, str] = field(default_factory=dict)
    """Members that submitted a wrong slice or a false accusation, with the reason."""
    absent: list[PeerId] = field(default_factory=list)
    """Members that missed their last commit window, longest absent first."""
    withheld: list[PeerId] = field(default_factory=list)
    """Members that committed to their last contribution but did not deliver it, oldest first."""
    done: dict[PeerId, int] = field(default_factory=dict)
    """For each member, the call up to which it no longer needs any tensors."""
    disputes: set[frozenset[PeerId]] = field(default_factory=set)
    """Pairs in which one member reported that the other did not deliver. Neither can prove it."""
    suspended: list[PeerId] = field(default_factory=list)
    """At most f members that are assigned no slices, each in dispute with more than f others."""
    unanimous_from: int = 0
    """The first call after the latest pause of the unanimous path."""
    pause: int = 0
    """The number of calls in that pause."""
    digest: bytes = sha256("allreduce/genesis")

    @property
    def newest(self) -> int:
        """The newest call that more than f members have reached, so attackers cannot advance it."""
        reached = sorted(self.reached.values(), reverse=True)
        return reached[self.group.faults.f] if len(reached) > self.group.faults.f else 0

    @property
    def oldest(self) -> int:
        """The oldest call that is still kept."""
        return max(0, self.newest - CALLS_KEPT)

    def is_tracked(self, number: int) -> bool:
        """Return whether a call is neither too old nor far ahead of the ledger."""
        return number >= self.oldest and not self.is_ahead(number)

    def is_ahead(self, number: int) -> bool:
        """Return whether a call is far ahead of the ledger."""
        return number > self.newest + CALLS_AHEAD

    def accepts(self, author: PeerId, number: int) -> bool:
        """Return whether a member may submit statements for a call.

        Unanimous calls leave no trace here, so an honest member can be any distance ahead. Each has
        a quota of such calls, until more than f have followed it.
        """
        if number <= (horizon := self.newest + CALLS_AHEAD):
            return number >= self.oldest
        far = (call for call in self.calls.values() if horizon < call.number != number)
        return sum(any(slot[1] == author for slot in call.slots) for call in far) < CALLS_AHEAD

    def may_be_unanimous(self, number: int) -> bool:
        """Return whether a call should first try the unanimous path, which needs every member."""
        return number >= self.unanimous_from and not (self.absent or self.convicted or self.banned)

    def call(self, number: int) -> Call:
        """Return a call's state, or an empty one if the ledger has nothing for it yet."""
        return self.calls.get(number) or Call(number)

    def may_dispute(self, peer: PeerId, other: PeerId) -> bool:
        """Return whether an unverifiable complaint by ``peer`` about ``other`` still counts."""
        return peer not in self.suspended and frozenset((peer, other)) not in self.disputes

    def dispute(self, peer: PeerId, other: PeerId) -> None:
        """Record that one of two members reported non-delivery by the other.

        Either one of them is Byzantine or a message was late. If messages are timely, a member in
        dispute with more than f others must be faulty, so it is suspended.
        """
        self.disputes.add(frozenset((peer, other)))
        for one in (peer, other):
            partners = sum(one in pair for pair in self.disputes)
            if partners > self.group.faults.f and one not in self.suspended:
                self.suspended.append(one)
        while len(self.suspended) > self.group.faults.f:  # they cannot all be faulty
            forgiven = self.suspended.pop(0)
            self.disputes = {pair for pair in self.disputes if forgiven not in pair}

    def dispute_with_all(self, peer: PeerId) -> None:
        """Record that a member failed to deliver to everyone."""
        for other in self.group.names:
            if other != peer:
                self.dispute(peer, other)

    def released_through(self, ignoring: int = 0) -> int:
        """Return the last call whose tensors no member needs, ``ignoring`` that many laggards."""
        done = sorted(self.done.get(peer, 0) for peer in {*self.group.names} - self.expelled())
        return done[ignoring] if ignoring < len(done) else self.newest

    def recent_withholders(self) -> list[PeerId]:
        """Return the at most f members whose parts get only a short grace period."""
        return self.withheld[: self.group.faults.f]

    def expelled(self) -> set[PeerId]:
        """Return the members whose contributions never count again."""
        return {*self.convicted, *self.banned}

    def waited_for(self) -> set[PeerId]:
        """Return the members that windows wait for: all but the expelled and up to f absent."""
        absent = [peer for peer in self.absent if peer not in self.expelled()]
        return {*self.group.names} - self.expelled() - {*absent[: self.group.faults.f]}
