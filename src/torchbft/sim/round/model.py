"""The agreed model state of a simulated peer, reduced to a round number and a root."""

from __future__ import annotations

from collections.abc import Sequence

from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import MisuseError
from torchbft.primitives.ids import PeerId, Round
from torchbft.primitives.wire import encode
from torchbft.protocols.round.roles.interface import Advance, AggregateStored, StateAdvanced
from torchbft.sim.runtime.cluster import Cluster
from torchbft.sim.runtime.dataplane import SimulatedDataPlane

START_ROOT = sha256("sim/start")

STATE_BYTES = 50_000
"""The size of a model state in a transfer."""


def aggregate_root(effect: Advance) -> bytes:
    """Return the payload root of a round's true aggregate."""
    return sha256(
        "sim/aggregate", effect.from_root, encode((effect.round, effect.accepted, *effect.left_out))
    )


class SimulatedModel:
    """One peer's model state. It is durable and changes atomically.

    Like a node, the peer keeps the current state, the one before it, and the start state.

    Attributes:
        number: The last round applied, or -1.
        root: The root of the state after that round.
        start_root: The root before round 0.
        is_pending: The peer has not kept an initial model yet, so its machine knows of none.
        sync_target: The round and root being fetched.
        incorrect_from: If set, the peer computes one incorrect state, in this round or later.
        aggregate_bytes: In a run with light members, the size of an aggregate. Otherwise 0.
        forges_aggregates: Whether it offers false aggregates.
    """

    def __init__(
        self, peer: PeerId, cluster: Cluster, plane: SimulatedDataPlane, *, is_honest: bool
    ) -> None:
        self._peer, self._cluster, self._plane, self._is_honest = peer, cluster, plane, is_honest
        self.number, self.root = -1, START_ROOT
        self.start_root = START_ROOT
        self.is_pending = False
        self.sync_target: tuple[int, bytes] | None = None
        self.incorrect_from: int | None = None
        self.aggregate_bytes, self.forges_aggregates = 0, False
        self._aggregates: list[bytes] = []
        self._previous: tuple[int, bytes] | None = None

    def restart(self) -> None:
        """Lose what a node keeps only while it runs."""
        self.sync_target = None
        while self._aggregates:
            self._plane.drop(self._peer, self._aggregates.pop())

    def wipe(self) -> None:
        """Lose the disk too."""
        self.number, self.root = -1, self.start_root
        self._previous = None

    def store_aggregate(self, number: Round, root: bytes, length: int) -> None:
        """Keep an aggregate, and report it to the peer's machine."""
        self._plane.put(self._peer, root, length)
        self._aggregates.append(root)
        self._cluster.feed(self._peer, AggregateStored(number, root, length))

    def report(self) -> None:
        """Send the current round and root to the peer's machine."""
        if not self.is_pending:
            self._cluster.feed(self._peer, StateAdvanced(Round(self.number), self.root))

    def advance(self, effect: Advance) -> None:
        """Apply a round. The new root hashes everything that a real state would depend on.

        Raises:
            MisuseError: If an honest peer's machine asks for a round that cannot be applied.
        """
        if self.number >= effect.round:  # a state transfer finished first
            return
        inputs = (
            [effect.aggregate] if effect.aggregate else [x.payload_root for x in effect.accepted]
        )
        held = all(self._plane.has(self._peer, root) for root in inputs)
        if self.root == effect.from_root and held:
            parts = [item.author.encode() + item.payload_root for item in effect.accepted]
            parts += [name.encode() for name in effect.left_out]
            root = sha256("sim/state", effect.from_root, *parts, encode(effect.ledger))
            slips = self.incorrect_from is not None and self.incorrect_from <= effect.round
            if slips:
                root, self.incorrect_from = sha256("sim/slip", root), None
            if self.aggregate_bytes and not effect.aggregate:
                true, is_false = aggregate_root(effect), slips or self.forges_aggregates
                offered = sha256("sim/slip", true) if is_false else true
                self.store_aggregate(effect.round, offered, self.aggregate_bytes)
            self._move_to(effect.round, root)
        elif self._is_honest:
            raise MisuseError(f"{self._peer} lacks the state or payloads for round {effect.round}")

    def sync(self, number: int, root: bytes, holders: Sequence[PeerId]) -> None:
        """Switch to a signed state, fetching it from ``holders`` unless it is stored already."""
        self.sync_target = (number, root)
        if self._plane.has(self._peer, root):
            self.finish_sync()
        else:
            self._plane.fetch(self._peer, root, STATE_BYTES, holders, lambda: self.is_syncing(root))

    def is_syncing(self, root: bytes) -> bool:
        """Return whether the peer is waiting for the state with this root."""
        return self.sync_target is not None and self.sync_target[1] == root

    def finish_sync(self) -> None:
        """Switch to the state that has just been fetched."""
        assert self.sync_target is not None
        self._move_to(*self.sync_target)

    def rollback(self, number: int) -> None:
        """Undo a void round if it is the last one applied."""
        if self.number == number:
            self.number, self.root = self._previous or (-1, self.start_root)
            self._previous = None
            self.report()

    def _move_to(self, number: int, root: bytes) -> None:
        if self._previous is not None and self._previous[1] != self.start_root:
            self._plane.drop(self._peer, self._previous[1])
        self._previous = (self.number, self.root)
        self.number, self.root, self.sync_target = number, root, None
        self._plane.put(self._peer, root, STATE_BYTES)
        self.report()
