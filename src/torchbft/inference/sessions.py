"""Sans-I/O membership of a server: which ranks compute together, and when one may come back.

A process group has fixed members and keys, so a rank that restarts or falls behind cannot rejoin
it. The ranks therefore compute in *sessions*, each a new group. Rank 0, which clients trust anyway,
forms them:

1. Every other rank keeps sending a ``RankHello``: the digest of its weights, the session that it is
   in, and a *ticket* with an unused session key and its address.
2. Upon hellos with the right digest from all ranks, or from n−f after a timeout, rank 0 publishes a
   ``ServingSession`` with their tickets.
3. Upon a session with its ticket, a rank leaves the previous one, joins it, and draws a new key.
4. Upon a hello from a rank that is missing from the session or was late in it, rank 0 forms a new
   one. The wait before this doubles each time, so a rank cannot stall the server by flapping.

A rank that was caught cheating stays excluded until rank 0 restarts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Annotated

from msgspec import Meta

from torchbft.distributed.allreduce.availability import BAD_REVEAL, EQUIVOCATED
from torchbft.inference.tensor_parallel.module import FALSE_ACCUSATION, WRONG_PART
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import ConfigError, HaltError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.runspec import MAX_MEMBERS
from torchbft.primitives.wire import Bytes32, Wire, encode

FRESH_SECONDS = 3.0
"""A rank counts as reachable for this long after its last hello."""

FIRST_WAIT_SECONDS, LONGEST_WAIT_SECONDS = 5.0, 600.0
"""The least time from one return of a rank to its next."""

PROVEN = (WRONG_PART, FALSE_ACCUSATION, BAD_REVEAL, EQUIVOCATED)
"""Reasons for exclusion that a crash or delay cannot cause."""

NOT_PRESENT, OTHER_WEIGHTS = "absent: not connected to rank 0", "has different weights"


class SessionTicket(Wire, frozen=True):
    """A rank's public key and address for one session."""

    public: Bytes32
    host: Annotated[str, Meta(max_length=255)]
    port: Annotated[int, Meta(ge=0, le=65535)]


class RankHello(Wire, frozen=True):
    """What a rank reports to rank 0. ``session`` is an id, or empty if it is in none."""

    weights: Bytes32
    session: Annotated[bytes, Meta(max_length=32)]
    ticket: SessionTicket


class ServingSession(Wire, frozen=True):
    """One process group. By rank: a ticket or None, and the reason if it is excluded."""

    tickets: Annotated[tuple[SessionTicket | None, ...], Meta(max_length=MAX_MEMBERS)]
    reasons: Annotated[tuple[str, ...], Meta(max_length=MAX_MEMBERS)]
    timeout_milliseconds: Annotated[int, Meta(ge=1, le=2**31)]

    @property
    def id(self) -> bytes:
        """Unique, since the keys are."""
        return sha256("serve/session", encode(self))

    @property
    def excluded(self) -> dict[int, str]:
        """The reason for each rank that starts out excluded."""
        return {rank: reason for rank, reason in enumerate(self.reasons) if reason}


class RankWelcome(Wire, frozen=True):
    """Rank 0's reply to a hello."""

    weights: Bytes32
    session: ServingSession | None
    is_stopping: bool


class Admissions:
    """Rank 0's decisions.

    Args:
        peers: The number of ranks.
        weights: The digest of rank 0's weights.
        timeout: The timeout of a session's calls, and how long the first waits for all ranks.

    Attributes:
        session: The latest session.
        excluded: The reason for each rank that does not count in it.
    """

    def __init__(self, peers: int, weights: bytes, timeout: float) -> None:
        self._faults, self._peers = FaultModel(peers), peers
        self._weights, self._timeout = weights, timeout
        self._hellos: dict[int, tuple[RankHello, float]] = {}
        self._returns: Counter[int] = Counter()
        self._return_at: dict[int, float] = {}
        self._quorum_since: float | None = None
        self.session: ServingSession | None = None
        self.excluded: dict[int, str] = {}

    def on_hello(self, rank: int, hello: RankHello, now: float) -> None:
        """Record the latest hello of a rank other than 0."""
        self._hellos[rank] = hello, now

    def exclude(self, reasons: Mapping[int, str]) -> None:
        """Record the ranks that the session has excluded. A proven fault is never replaced."""
        self.excluded |= {**reasons, **self._faulty}

    @property
    def _faulty(self) -> dict[int, str]:
        return {rank: why for rank, why in self.excluded.items() if why.startswith(PROVEN)}

    @property
    def mismatched(self) -> list[int]:
        """The ranks whose latest hello had other weights."""
        return sorted(r for r, (hello, _) in self._hellos.items() if hello.weights != self._weights)

    def _reachable(self, now: float) -> dict[int, RankHello]:
        """Return the recent hellos with the right weights and a key that is unused and unique."""
        tickets = [*(self.session.tickets if self.session else ())]
        tickets += [hello.ticket for hello, _ in self._hellos.values()]
        uses = Counter(ticket.public for ticket in tickets if ticket)
        return {
            rank: hello
            for rank, (hello, at) in self._hellos.items()
            if now - at <= FRESH_SECONDS and hello.weights == self._weights
            if uses[hello.ticket.public] == 1
        }

    def missing(self, now: float) -> list[int]:
        """Return the ranks that a new session would wait for."""
        present = {0, *self._reachable(now), *self._faulty}
        return [rank for rank in range(self._peers) if rank not in present]

    def count_up(self, now: float) -> int:
        """Return how many ranks are reachable, and have not been caught cheating."""
        return self._peers - len(self.missing(now)) - len(self._faulty)

    def _returning(self, now: float) -> list[int]:
        current = self.session.id if self.session else b""
        outside = {r for r, hello in self._reachable(now).items() if hello.session != current}
        late = self.excluded.keys() - self.missing(now)
        return sorted((outside | late) - self._faulty.keys())

    def has_returning_rank(self, now: float) -> bool:
        """Return whether the session should be replaced, so that a rank counts again."""
        due = any(self._return_at.get(rank, now) <= now for rank in self._returning(now))
        return due and len(self.missing(now)) + len(self._faulty) <= self._faults.f

    def form(self, own: SessionTicket, now: float) -> ServingSession | None:
        """Start a new session, or return None if it must wait for ranks.

        Raises:
            HaltError: More than f ranks were caught cheating.
            ConfigError: At the start, more than f ranks have other weights than rank 0.
        """
        f, missing, faulty = self._faults.f, self.missing(now), self._faulty
        if len(faulty) > f:
            what = f"more than {f} of {self._peers} peers failed: {faulty}"
            raise HaltError(what, code="too-many-faults")
        if self.session is None and len(self.mismatched) > f:
            raise weights_mismatch(f"ranks {self.mismatched} have other weights than rank 0")
        if len(missing) + len(faulty) > f:
            self._quorum_since = None
            return None
        self._quorum_since = now if self._quorum_since is None else self._quorum_since
        awaited = {*missing} - {*self.mismatched} - self.excluded.keys()
        patience = FRESH_SECONDS if self.session else self._timeout
        if awaited and now < self._quorum_since + patience:
            return None
        for rank in self._returning(now) if self.session else ():
            wait = FIRST_WAIT_SECONDS * 2 ** min(self._returns[rank], 16)
            self._return_at[rank] = now + min(wait, LONGEST_WAIT_SECONDS)
            self._returns[rank] += 1
        tickets = {rank: hello.ticket for rank, hello in self._reachable(now).items()} | {0: own}
        absent = {r: OTHER_WEIGHTS if r in self.mismatched else NOT_PRESENT for r in missing}
        self.excluded, self._quorum_since = absent | faulty, None
        self.session = ServingSession(
            tuple(tickets.get(rank) for rank in range(self._peers)),
            tuple(self.excluded.get(rank, "") for rank in range(self._peers)),
            round(1000 * self._timeout),
        )
        return self.session


def weights_mismatch(what: str) -> ConfigError:
    """Return the error for ranks whose digests differ."""
    hint = "give every rank the same model, at the same revision and in the same dtype"
    return ConfigError(what, where="serve", hint=hint, code="weights-mismatch")
