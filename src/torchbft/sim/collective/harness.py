"""A group that makes collective calls in one process: virtual time, liars, bytes counted.

The data plane is content-addressed as in the node: a fetch ends when some holder serves the bytes,
after the time that they take on the pretend network.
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

from torchbft.attacks.protocol.collective import ByzantineCollectivePeer
from torchbft.primitives.digests import sha256
from torchbft.primitives.effects import Effect
from torchbft.primitives.evidence import Evidence
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.protocols.allreduce import arithmetic, reduction
from torchbft.protocols.allreduce.decisions import num_parts
from torchbft.protocols.allreduce.interface import (
    BeginCall,
    CallAccusation,
    CallDecided,
    CallSuspicion,
    FetchPart,
    PartStored,
    ReduceSlice,
    SliceReduced,
)
from torchbft.protocols.allreduce.messages import CallSpec
from torchbft.protocols.allreduce.state import Group
from torchbft.protocols.collective_peer import CollectivePeer, CollectiveTimeouts
from torchbft.sim.pbft.harness import peer_names
from torchbft.sim.runtime.cluster import Cluster
from torchbft.sim.runtime.faults import HEALTHY
from torchbft.sim.runtime.network import Network, NetworkConditions

POLL_SECONDS = 0.1
"""A fetch that nobody serves is tried again so often."""

PACE = CollectiveTimeouts(timeout=5.0, proposal_wait=0.1, view_timeout=2.0)

Wrap = Callable[[ByzantineCollectivePeer, PeerId, SigningKey, Group], Any]
"""Makes an adversary of a peer: a machine that may also have ``contributes`` and ``serves``."""


@dataclass
class MemberHost:
    """What one peer's host has: bytes by call and digest, and what came of its calls."""

    tensors: dict[tuple[int, bytes], Tensor] = field(default_factory=dict)
    decided: dict[int, CallDecided] = field(default_factory=dict)
    at: dict[int, float] = field(default_factory=dict)
    specs: dict[int, CallSpec] = field(default_factory=dict)
    accused: list[Evidence] = field(default_factory=list)
    suspected: list[CallSuspicion] = field(default_factory=list)


class CollectiveCluster:
    """n members; ``liars`` says which adversary sits in whose seat."""

    def __init__(
        self,
        members: int,
        *,
        seed: int = 0,
        liars: Mapping[int, Wrap] | None = None,
        conditions: NetworkConditions = HEALTHY,
        pace: CollectiveTimeouts = PACE,
    ) -> None:
        self.names = peer_names(members)
        self._wraps = {self.names[i]: wrap for i, wrap in (liars or {}).items()}
        self.honest = tuple(name for name in self.names if name not in self._wraps)
        self.keys = {name: SigningKey.derive(bytes(32), name) for name in self.names}
        publics = {name: key.public for name, key in self.keys.items()}
        self.group = Group(sha256("sim/group", seed.to_bytes(8, "big")), publics)
        self.hosts = {name: MemberHost() for name in self.names}
        self.payload_bytes: Counter[PeerId] = Counter()
        """Payload bytes sent and received, by peer."""
        self.control_bytes: Counter[PeerId] = Counter()
        """Control bytes sent, by peer; a broadcast counts once for each receiver."""
        self._pace = pace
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
        wrap, key = self._wraps.get(name), self.keys[name]
        if wrap is None:
            return CollectivePeer(self.group, name, key, secret, self._pace)
        liar = ByzantineCollectivePeer(self.group, name, key, secret, self._pace)
        return wrap(liar, name, key, self.group)

    def machine(self, name: PeerId) -> Any:
        """The machine in a peer's seat."""
        return self.cluster.nodes[name].machine

    # -- what callers do

    def call(
        self,
        number: int,
        spec: CallSpec | Mapping[PeerId, CallSpec],
        tensors: Mapping[PeerId, Tensor | None],
        *,
        delays: Mapping[PeerId, float] | None = None,
        logical_parts: Mapping[PeerId, int] | None = None,
    ) -> None:
        """Let members make a call, each with its own tensor (None: it contributes nothing)."""
        for name, tensor in tensors.items():
            if not self.cluster.is_up(name):
                continue
            own = spec if isinstance(spec, CallSpec) else spec[name]
            lie = getattr(self.machine(name), "contributes", lambda tensor: tensor)
            pieces = [] if tensor is None else self._cut(own, lie(tensor))
            leaves = arithmetic.part_digests(self.group.id, number, pieces)
            desk = self.hosts[name]
            desk.specs[number] = own
            for part, piece in enumerate(pieces):
                digest = arithmetic.part_digest(
                    self.group.id, number, part, arithmetic.as_bytes(piece)
                )
                desk.tensors[number, digest] = piece
            fit = tuple(not arithmetic.is_invalid_part(own, piece) for piece in pieces)
            begin = BeginCall(number, own, leaves, fit, (logical_parts or {}).get(name, 0))
            self.cluster.feed(name, begin, (delays or {}).get(name, 0.0))

    def _cut(self, spec: CallSpec, tensor: Tensor) -> list[Tensor]:
        parts = num_parts(spec, len(self.names))
        return arithmetic.split_parts(arithmetic.flatten_to_cpu(tensor).clone(), parts)

    def run(self, number: int, *, seconds: float = 60.0) -> bool:
        """Let time pass until every honest peer that is up has finished the call."""
        return self.cluster.run(seconds, lambda: self.finished(number))

    def finished(self, number: int) -> bool:
        """Whether all honest peers that are up have."""
        up = [name for name in self.honest if self.cluster.is_up(name)]
        return all(number in self.hosts[name].decided for name in up)

    def result(self, name: PeerId, number: int) -> Tensor:
        """A peer's result (D,) of an all-reduce."""
        desk = self.hosts[name]
        decided, spec = desk.decided[number], desk.specs[number]
        if decided.result:
            return torch.cat([desk.tensors[number, at] for _, at in sorted(decided.result.items())])
        rows = [
            torch.cat([desk.tensors[number, digest] for digest in leaves])
            for leaves in decided.leaves.values()
        ]
        return arithmetic.combine(spec, rows, len(self.names))

    # -- the host

    def _on_message(self, sender: PeerId, message: bytes) -> None:
        self.control_bytes[sender] += len(message)

    def _on_effect(self, peer: PeerId, effect: Effect, now: float) -> list[tuple[float, object]]:
        desk = self.hosts[peer]
        if isinstance(effect, FetchPart):
            self._fetch(peer, effect)
        elif isinstance(effect, ReduceSlice):
            return [(0.0, SliceReduced(effect, self._reduce(peer, effect)))]
        elif isinstance(effect, CallDecided):
            desk.decided[effect.call], desk.at[effect.call] = effect, now
        elif isinstance(effect, CallAccusation):
            desk.accused.append(effect.evidence)
        elif isinstance(effect, CallSuspicion):
            desk.suspected.append(effect)
        return []

    def _reduce(self, peer: PeerId, order: ReduceSlice) -> bytes:
        """Work on a slice; a liar's word may be another."""
        desk, lies = self.hosts[peer], getattr(self.machine(peer), "reduces", None)
        rows = [desk.tensors[order.call, digest] for digest in order.rows]
        found = reduction.compute_slice(desk.specs[order.call], order, rows, len(self.names))
        if lies is not None:
            found = lies(order, found)
        if isinstance(found, bytes):
            return found
        raw = arithmetic.as_bytes(found)
        digest = arithmetic.part_digest(self.group.id, order.call, order.part, raw)
        desk.tensors[order.call, digest] = found
        return digest

    def _fetch(self, peer: PeerId, fetch: FetchPart) -> None:
        desk, place = self.hosts[peer], (fetch.call, fetch.digest)
        if place in desk.tensors:
            self._stored(peer, fetch, desk.tensors[place])
            return
        for holder in fetch.holders:
            served = self.hosts[holder].tensors.get(place)
            if served is None or not self._serves(holder, peer, fetch):
                continue
            size = arithmetic.as_bytes(served).nbytes
            self.payload_bytes[holder] += size
            self.payload_bytes[peer] += size
            conditions = self.cluster.network.conditions
            delay = conditions.latency + size / conditions.bandwidth
            self.cluster.clock.after(delay, partial(self._stored, peer, fetch, served))
            return
        if fetch.call not in desk.decided:
            self.cluster.clock.after(POLL_SECONDS, lambda: self._fetch(peer, fetch))

    def _serves(self, holder: PeerId, asker: PeerId, fetch: FetchPart) -> bool:
        machine = self.machine(holder)
        if machine is None:
            return False
        serves = getattr(machine, "serves", None)
        return serves is None or bool(serves(asker, fetch))

    def _stored(self, peer: PeerId, fetch: FetchPart, tensor: Tensor) -> None:
        desk = self.hosts[peer]
        desk.tensors[fetch.call, fetch.digest] = tensor
        fit = not arithmetic.is_invalid_part(desk.specs[fetch.call], tensor)
        self.cluster.feed(peer, PartStored(fetch.call, fetch.digest, fit))
