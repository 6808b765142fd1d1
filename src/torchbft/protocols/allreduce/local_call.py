"""One call as one member lives it: what it said, what it heard, what it holds."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from torchbft.primitives.ids import PeerId
from torchbft.protocols.allreduce.interface import BeginCall, ReduceSlice
from torchbft.protocols.allreduce.messages import CallReveal, HoldStatus, split_leaves
from torchbft.protocols.allreduce.state import Pair


@dataclass(slots=True)
class LocalCall:
    """What was heard may come before the caller's ``BeginCall``."""

    begin: BeginCall | None = None
    salt: bytes = b""
    moving: int = 0
    """Seconds that the tensor's bytes may take, for which each window is longer."""
    since: dict[int, float] = field(default_factory=dict)
    """When this peer saw each window open."""
    sent: dict[bytes, float] = field(default_factory=dict)
    """Transactions to be repeated, and when next."""
    slots: set[tuple[int, str]] = field(default_factory=set)
    """What was signed, once and for ever."""
    heard: dict[tuple[int, PeerId], bytes] = field(default_factory=dict)
    """Others' items that are not on the ledger yet."""
    unread: dict[PeerId, list[bytes]] = field(default_factory=dict)
    openings: dict[PeerId, tuple[CallReveal, bytes]] = field(default_factory=dict)
    leaves: dict[PeerId, list[bytes]] = field(default_factory=dict)
    """By author, the digests of its parts."""
    bad: set[PeerId] = field(default_factory=set)
    stored: dict[bytes, bool] = field(default_factory=dict)
    """Parts that are held, and whether they may enter the result."""
    authors: dict[bytes, list[PeerId]] = field(default_factory=dict)
    """By digest, who contributes that part."""
    fetching: dict[bytes, tuple[tuple[int, bool, int], tuple[PeerId, ...]]] = field(
        default_factory=dict
    )
    """By digest, in which window it was asked for last, when how many named it, and of whom."""
    reduced: dict[ReduceSlice, bytes] = field(default_factory=dict)
    """Slices worked on; empty while the host is at it."""
    drawn: dict[int, set[int]] = field(default_factory=dict)
    """By *verdict* window, the slices that this peer recomputes."""
    patience: dict[int, float] = field(default_factory=dict)
    """Until when a window waits for authors that withheld the last time."""
    open_again: float = 0.0
    ask_again: float = 0.0
    answered: dict[PeerId, float] = field(default_factory=dict)
    over: bool = False

    def opened(self, opening: CallReveal, data: bytes) -> None:
        """An author's opening fits its commitment."""
        author = PeerId(opening.author)
        self.openings[author] = opening, data
        self.leaves[author] = split_leaves(opening.leaves)
        for leaf in self.leaves[author]:
            self.authors.setdefault(leaf, []).append(author)

    def holds(self, pairs: Iterable[Pair]) -> bool:
        """Whether all these parts are here."""
        return all(
            author in self.leaves and self.leaves[author][part] in self.stored
            for author, part in pairs
        )

    def lists_unfit(self, pairs: Iterable[Pair]) -> bool:
        """Whether one of these parts is here and may not enter a result."""
        known = (self.leaves[author][part] for author, part in pairs if author in self.leaves)
        return not all(self.stored.get(digest, True) for digest in known)

    def status(self, author: PeerId, parts: Iterable[int]) -> HoldStatus:
        """What to say of an author's parts."""
        if author not in self.leaves:
            return HoldStatus.BAD if author in self.bad else HoldStatus.NOTHING
        digests = [self.leaves[author][part] for part in parts]
        if not all(digest in self.stored for digest in digests):
            return HoldStatus.OPENED
        return (
            HoldStatus.HELD if all(self.stored[digest] for digest in digests) else HoldStatus.UNFIT
        )
