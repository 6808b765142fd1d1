"""A simulated group that makes collective calls in virtual time, with attackers and byte counts.

As in a real node, tensors are fetched by digest. A fetch completes when some holder serves the
part, after the transfer time on the simulated network. The messages of the unanimous path cross
that network too, and may be lost without notice.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any

import torch
from torch import Tensor

from simulations.collective_attacks import ByzantineCollectivePeer
from torchbft.distributed.allreduce import arithmetic, reduction
from torchbft.distributed.allreduce.decisions import num_parts
from torchbft.distributed.allreduce.interface import (
    Attempt,
    BeginCall,
    CallAccusation,
    CallAgreed,
    CallDecided,
    CallSuspicion,
    Compute,
    Computed,
    Delivered,
    FallBack,
    FetchPart,
    PartStored,
    ReduceSlice,
    SliceReduced,
    StartCall,
    Transmit,
)
from torchbft.distributed.allreduce.messages import CallSpec, split_leaves
from torchbft.distributed.allreduce.peer import CollectivePeer, CollectiveTimeouts
from torchbft.distributed.allreduce.state import RankGroup
from torchbft.distributed.allreduce.unanimous.route import route_of
from torchbft.primitives.digests import sha256
from torchbft.primitives.effects import Effect
from torchbft.primitives.evidence import Evidence
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.sim.runtime.cluster import Cluster, peer_names, reject_effect
from torchbft.sim.runtime.faults import HEALTHY
from torchbft.sim.runtime.network import Network, NetworkConditions

POLL_SECONDS = 0.1
"""The retry interval of a fetch that no holder serves."""

TIMEOUTS = CollectiveTimeouts(timeout=5.0, proposal_wait=0.1, view_timeout=2.0)

BuildAdversary = Callable[[ByzantineCollectivePeer, PeerId, SigningKey, RankGroup], Any]
"""Turns a peer into an adversary, which may define ``contributes``, ``serves`` and ``reduces``."""


@dataclass
class MemberHost:
    """One member's simulated host: its tensors by (call, digest), and the outcomes of its calls."""

    tensors: dict[tuple[int, bytes], Tensor] = field(default_factory=dict)
    decided: dict[int, CallDecided] = field(default_factory=dict)

    specs: dict[int, CallSpec] = field(default_factory=dict)
    inputs: dict[int, Tensor | None] = field(default_factory=dict)
    unanimous: set[int] = field(default_factory=set)
    """The calls that ended without the ledger."""
    accused: list[Evidence] = field(default_factory=list)
    suspected: list[CallSuspicion] = field(default_factory=list)


class CollectiveCluster:
    """A group of members on a simulated network.

    Args:
        members: The size of the group.
        seed: Determines all randomness.
        attackers: The adversary for each Byzantine rank.
        conditions: The network's latency, bandwidth and loss.
        timeouts: The members' timeouts.
        tries_unanimity: Begin calls as a real host does. By default they go straight to the ledger.

    Attributes:
        payload_bytes: Tensor bytes sent plus received, per member.
        control_bytes: Control bytes sent per member. A broadcast counts once per recipient.

    Example:
        >>> group = CollectiveCluster(4)
        >>> spec = CallSpec("all_reduce", "commitment", "sum", "float32", (2,))
        >>> group.call(1, spec, {name: torch.ones(2) for name in group.names})
        >>> group.run(1), group.result(group.names[0], 1)
        (True, tensor([4., 4.]))
    """

    def __init__(
        self,
        members: int,
        *,
        seed: int = 0,
        attackers: Mapping[int, BuildAdversary] | None = None,
        conditions: NetworkConditions = HEALTHY,
        timeouts: CollectiveTimeouts = TIMEOUTS,
        tries_unanimity: bool = False,
    ) -> None:
        self.names = peer_names(members)
        self._adversaries = {self.names[i]: adversary for i, adversary in (attackers or {}).items()}
        self.honest = tuple(name for name in self.names if name not in self._adversaries)
        self.keys = {name: SigningKey.derive(bytes(32), name) for name in self.names}
        publics = {name: key.public for name, key in self.keys.items()}
        self.group = RankGroup(sha256("sim/group", seed.to_bytes(8, "big")), publics)
        self.hosts = {name: MemberHost() for name in self.names}
        self.payload_bytes: Counter[PeerId] = Counter()

        self.control_bytes: Counter[PeerId] = Counter()

        self._timeouts, self._tries_unanimity = timeouts, tries_unanimity
        random = Random(f"collectives/{seed}")
        self.cluster = Cluster(
            self.names,
            self._build,
            Network(random, conditions),
            random,
            on_effect=self._on_effect,
            on_message=self._on_message,
        )
        self.cluster.start()

    def _build(self, name: PeerId, records: object) -> Any:
        secret = sha256("sim/secret", name.encode())
        adversary, key = self._adversaries.get(name), self.keys[name]
        if adversary is None:
            return CollectivePeer(self.group, name, key, secret, self._timeouts)
        peer = ByzantineCollectivePeer(self.group, name, key, secret, self._timeouts)
        return adversary(peer, name, key, self.group)

    def machine(self, name: PeerId) -> Any:
        """Return a member's machine, or None if it has crashed."""
        return self.cluster.nodes[name].machine

    def call(
        self,
        number: int,
        spec: CallSpec | Mapping[PeerId, CallSpec],
        tensors: Mapping[PeerId, Tensor | None],
        *,
        delays: Mapping[PeerId, float] | None = None,
    ) -> None:
        """Have members make a call, each with its own tensor, or None to contribute nothing."""
        for name, tensor in tensors.items():
            if not self.cluster.is_up(name):
                continue
            own = spec if isinstance(spec, CallSpec) else spec[name]
            contribute = getattr(self.machine(name), "contributes", lambda tensor: tensor)
            vector = (
                None if tensor is None else arithmetic.flatten_to_cpu(contribute(tensor)).clone()
            )
            self.hosts[name].specs[number], self.hosts[name].inputs[number] = own, vector
            data = None if vector is None else arithmetic.as_bytes(vector)
            start = StartCall(number, own, data, self._timeouts.arrival)
            event = start if self._tries_unanimity else self._begin(name, number, Attempt())
            self.cluster.feed(name, event, (delays or {}).get(name, 0.0))

    def _begin(self, name: PeerId, number: int, attempt: Attempt) -> BeginCall:
        """Serve a member's tensor for the ledger."""
        host = self.hosts[name]
        spec, vector = host.specs[number], host.inputs.pop(number)
        if vector is not None and attempt.began_at is not None:
            vector = getattr(self.machine(name), "recommits", lambda same: same)(vector)
        parts = num_parts(spec, len(self.names))
        pieces = [] if vector is None else arithmetic.split_parts(vector, parts)
        leaves = arithmetic.part_digests(self.group.id, number, pieces)
        for digest, piece in zip(split_leaves(leaves), pieces, strict=True):
            host.tensors[number, digest] = piece
        valid = tuple(not arithmetic.is_invalid_part(spec, piece) for piece in pieces)
        return BeginCall(number, spec, leaves, valid, attempt)

    def run(self, number: int, *, seconds: float = 60.0) -> bool:
        """Run until the call has finished, or for at most ``seconds``. Return whether it has."""
        return self.cluster.run(seconds, lambda: self.finished(number))

    def finished(self, number: int) -> bool:
        """Return whether all running honest members have finished the call."""
        up = [name for name in self.honest if self.cluster.is_up(name)]
        return all(number in self.hosts[name].decided for name in up)

    def result(self, name: PeerId, number: int) -> Tensor:
        """Return a member's flat result. That of a gather is all rows in order."""
        host = self.hosts[name]
        decided, spec = host.decided[number], host.specs[number]
        if decided.result:
            return torch.cat([host.tensors[number, at] for _, at in sorted(decided.result.items())])
        rows = [
            torch.cat([host.tensors[number, digest] for digest in leaves])
            for leaves in decided.leaves.values()
        ]
        if spec.op == "gather":
            return torch.cat(rows) if rows else torch.empty(0)
        return arithmetic.combine_whole(spec, rows, len(self.names))

    def _on_message(self, sender: PeerId, message: bytes) -> None:
        self.control_bytes[sender] += len(message)

    def _on_effect(self, peer: PeerId, effect: Effect, now: float) -> list[tuple[float, object]]:
        host = self.hosts[peer]
        if isinstance(effect, Transmit):
            self._transmit(peer, effect)
        elif isinstance(effect, Compute):
            return [(0.0, Computed(effect.call, effect.function()))]
        elif isinstance(effect, CallAgreed):
            self._on_agreed(peer, effect)
        elif isinstance(effect, FallBack):
            for digest, data in effect.parts.items():
                tensor = arithmetic.tensor_from_bytes(data, host.specs[effect.call])
                host.tensors[effect.call, digest] = tensor
            return [(0.0, self._begin(peer, effect.call, effect.attempt))]
        elif isinstance(effect, FetchPart):
            self._fetch(peer, effect)
        elif isinstance(effect, ReduceSlice):
            return [(0.0, SliceReduced(effect, self._reduce(peer, effect)))]
        elif isinstance(effect, CallDecided):
            host.decided[effect.call] = effect
        elif isinstance(effect, CallAccusation):
            host.accused.append(effect.evidence)
        elif isinstance(effect, CallSuspicion):
            host.suspected.append(effect)
        else:
            reject_effect(peer, effect, now)
        return []

    def _transmit(self, sender: PeerId, effect: Transmit) -> None:
        now = self.cluster.clock.now
        for receiver, label, data in effect.messages:
            self.payload_bytes[sender] += len(data)
            self.payload_bytes[receiver] += len(data)
            for at in self.cluster.network.arrivals(sender, receiver, len(data), now):
                self.cluster.feed(receiver, Delivered(sender, label, bytearray(data)), at - now)

    def _on_agreed(self, peer: PeerId, agreed: CallAgreed) -> None:
        """Record a unanimous result as the ledger would report it."""
        host, number = self.hosts[peer], agreed.call
        spec, keys = host.specs[number], [bytes([place]) for place in range(len(agreed.parts))]
        for key, data in zip(keys, agreed.parts, strict=True):
            host.tensors[number, key] = arithmetic.tensor_from_bytes(data, spec)
        host.unanimous.add(number)
        del host.inputs[number]
        accepted, route = (
            (PeerId(spec.root),) if spec.root else self.names,
            route_of(spec, self.names),
        )
        if route is not None and route.is_sliced:
            host.decided[number] = CallDecided(number, accepted, result=dict(enumerate(keys)))
        else:
            leaves = {name: (key,) for name, key in zip(accepted, keys, strict=False)}
            host.decided[number] = CallDecided(number, accepted, leaves)

    def _reduce(self, peer: PeerId, order: ReduceSlice) -> bytes:
        """Compute a slice, and let an adversary tamper with the outcome."""
        host, tamper = self.hosts[peer], getattr(self.machine(peer), "reduces", None)
        rows = [host.tensors[order.call, digest] for digest in order.rows]
        found = reduction.compute_slice(host.specs[order.call], order, rows, len(self.names))
        if tamper is not None:
            found = tamper(order, found)
        if isinstance(found, bytes):
            return found
        raw = arithmetic.as_bytes(found)
        digest = arithmetic.part_digest(self.group.id, order.call, order.part, raw)
        host.tensors[order.call, digest] = found
        return digest

    def _fetch(self, peer: PeerId, fetch: FetchPart) -> None:
        host, key = self.hosts[peer], (fetch.call, fetch.digest)
        if key in host.tensors:
            self._stored(peer, fetch, host.tensors[key])
            return
        for holder in fetch.holders:
            served = self.hosts[holder].tensors.get(key)
            if served is None or not self._serves(holder, peer, fetch):
                continue
            size = arithmetic.as_bytes(served).nbytes
            self.payload_bytes[holder] += size
            self.payload_bytes[peer] += size
            conditions = self.cluster.network.conditions
            delay = conditions.latency + size / conditions.bandwidth
            self.cluster.clock.after(delay, partial(self._stored, peer, fetch, served))
            return
        if fetch.call not in host.decided:
            self.cluster.clock.after(POLL_SECONDS, lambda: self._fetch(peer, fetch))

    def _serves(self, holder: PeerId, asker: PeerId, fetch: FetchPart) -> bool:
        machine = self.machine(holder)
        if machine is None:
            return False
        serves = getattr(machine, "serves", None)
        return serves is None or bool(serves(asker, fetch))

    def _stored(self, peer: PeerId, fetch: FetchPart, tensor: Tensor) -> None:
        host = self.hosts[peer]
        host.tensors[fetch.call, fetch.digest] = tensor
        valid = not arithmetic.is_invalid_part(host.specs[fetch.call], tensor)
        self.cluster.feed(peer, PartStored(fetch.call, fetch.digest, valid))
