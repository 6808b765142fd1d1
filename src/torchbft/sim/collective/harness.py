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

from torchbft.attacks.protocol.collective import LyingPeer
from torchbft.primitives.digests import sha256
from torchbft.primitives.effects import Effect
from torchbft.primitives.evidence import Evidence
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.protocols.allreduce import arithmetic, reduction
from torchbft.protocols.allreduce.decisions import parts_of
from torchbft.protocols.allreduce.interface import (
    Accuse,
    Begin,
    Decided,
    Fetch,
    Reduce,
    Reduced,
    Stored,
    Suspect,
)
from torchbft.protocols.allreduce.messages import Spec
from torchbft.protocols.allreduce.state import Group
from torchbft.protocols.collective_peer import CollectivePeer, Pace
from torchbft.sim.pbft.harness import peer_names
from torchbft.sim.runtime.cluster import Cluster
from torchbft.sim.runtime.faults import HEALTHY
from torchbft.sim.runtime.network import Conditions, Network

POLL_SECONDS = 0.1
"""A fetch that nobody serves is tried again so often."""

PACE = Pace(timeout=5.0, proposal_wait=0.1, view_timeout=2.0)

Wrap = Callable[[LyingPeer, PeerId, SigningKey, Group], Any]
"""Makes an adversary of a peer: a machine that may also have ``contributes`` and ``serves``."""


@dataclass
class Desk:
    """What one peer's host has: bytes by call and digest, and what came of its calls."""

    tensors: dict[tuple[int, bytes], Tensor] = field(default_factory=dict)
    decided: dict[int, Decided] = field(default_factory=dict)
    at: dict[int, float] = field(default_factory=dict)
    specs: dict[int, Spec] = field(default_factory=dict)
    accused: list[Evidence] = field(default_factory=list)
    suspected: list[Suspect] = field(default_factory=list)


class Collectives:
    """n members; ``liars`` says which adversary sits in whose seat."""

    def __init__(
        self,
        members: int,
        *,
        seed: int = 0,
        liars: Mapping[int, Wrap] | None = None,
        conditions: Conditions = HEALTHY,
        pace: Pace = PACE,
    ) -> None:
        self.names = peer_names(members)
        self._wraps = {self.names[i]: wrap for i, wrap in (liars or {}).items()}
        self.honest = tuple(name for name in self.names if name not in self._wraps)
        self.keys = {name: SigningKey.derive(bytes(32), name) for name in self.names}
        publics = {name: key.public for name, key in self.keys.items()}
        self.group = Group(sha256("sim/group", seed.to_bytes(8, "big")), publics)
        self.desks = {name: Desk() for name in self.names}
        self.moved: Counter[PeerId] = Counter()
        """Payload bytes sent and received, by peer."""
        self.told: Counter[PeerId] = Counter()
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
        liar = LyingPeer(self.group, name, key, secret, self._pace)
        return wrap(liar, name, key, self.group)

    def machine(self, name: PeerId) -> Any:
        """The machine in a peer's seat."""
        return self.cluster.nodes[name].machine

    # -- what callers do

    def call(
        self,
        number: int,
        spec: Spec | Mapping[PeerId, Spec],
        tensors: Mapping[PeerId, Tensor | None],
        *,
        delays: Mapping[PeerId, float] | None = None,
        logical_parts: Mapping[PeerId, int] | None = None,
    ) -> None:
        """Let members make a call, each with its own tensor (None: it contributes nothing)."""
        for name, tensor in tensors.items():
            if not self.cluster.is_up(name):
                continue
            own = spec if isinstance(spec, Spec) else spec[name]
            lie = getattr(self.machine(name), "contributes", lambda tensor: tensor)
            pieces = [] if tensor is None else self._cut(own, lie(tensor))
            leaves = arithmetic.leaves(self.group.id, number, pieces)
            desk = self.desks[name]
            desk.specs[number] = own
            for part, piece in enumerate(pieces):
                digest = arithmetic.part_digest(self.group.id, number, part, arithmetic.raw(piece))
                desk.tensors[number, digest] = piece
            fit = tuple(not arithmetic.unfit(own, piece) for piece in pieces)
            begin = Begin(number, own, leaves, fit, (logical_parts or {}).get(name, 0))
            self.cluster.feed(name, begin, (delays or {}).get(name, 0.0))

    def _cut(self, spec: Spec, tensor: Tensor) -> list[Tensor]:
        parts = parts_of(spec, len(self.names))
        return arithmetic.cut(arithmetic.flat(tensor).clone(), parts)

    def run(self, number: int, *, seconds: float = 60.0) -> bool:
        """Let time pass until every honest peer that is up has finished the call."""
        return self.cluster.run(seconds, lambda: self.finished(number))

    def finished(self, number: int) -> bool:
        """Whether all honest peers that are up have."""
        up = [name for name in self.honest if self.cluster.is_up(name)]
        return all(number in self.desks[name].decided for name in up)

    def result(self, name: PeerId, number: int) -> Tensor:
        """A peer's result (D,) of an all-reduce."""
        desk = self.desks[name]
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
        self.told[sender] += len(message)

    def _on_effect(self, peer: PeerId, effect: Effect, now: float) -> list[tuple[float, object]]:
        desk = self.desks[peer]
        if isinstance(effect, Fetch):
            self._fetch(peer, effect)
        elif isinstance(effect, Reduce):
            return [(0.0, Reduced(effect, self._reduce(peer, effect)))]
        elif isinstance(effect, Decided):
            desk.decided[effect.call], desk.at[effect.call] = effect, now
        elif isinstance(effect, Accuse):
            desk.accused.append(effect.evidence)
        elif isinstance(effect, Suspect):
            desk.suspected.append(effect)
        return []

    def _reduce(self, peer: PeerId, order: Reduce) -> bytes:
        """Work on a slice; a liar's word may be another."""
        desk, lies = self.desks[peer], getattr(self.machine(peer), "reduces", None)
        rows = [desk.tensors[order.call, digest] for digest in order.rows]
        found = reduction.work(desk.specs[order.call], order, rows, len(self.names))
        if lies is not None:
            found = lies(order, found)
        if isinstance(found, bytes):
            return found
        raw = arithmetic.raw(found)
        digest = arithmetic.part_digest(self.group.id, order.call, order.part, raw)
        desk.tensors[order.call, digest] = found
        return digest

    def _fetch(self, peer: PeerId, fetch: Fetch) -> None:
        desk, place = self.desks[peer], (fetch.call, fetch.digest)
        if place in desk.tensors:
            self._stored(peer, fetch, desk.tensors[place])
            return
        for holder in fetch.holders:
            served = self.desks[holder].tensors.get(place)
            if served is None or not self._serves(holder, peer, fetch):
                continue
            size = arithmetic.raw(served).nbytes
            self.moved[holder] += size
            self.moved[peer] += size
            conditions = self.cluster.network.conditions
            delay = conditions.latency + size / conditions.bandwidth
            self.cluster.clock.after(delay, partial(self._stored, peer, fetch, served))
            return
        if fetch.call not in desk.decided:
            self.cluster.clock.after(POLL_SECONDS, lambda: self._fetch(peer, fetch))

    def _serves(self, holder: PeerId, asker: PeerId, fetch: Fetch) -> bool:
        machine = self.machine(holder)
        if machine is None:
            return False
        serves = getattr(machine, "serves", None)
        return serves is None or bool(serves(asker, fetch))

    def _stored(self, peer: PeerId, fetch: Fetch, tensor: Tensor) -> None:
        desk = self.desks[peer]
        desk.tensors[fetch.call, fetch.digest] = tensor
        fit = not arithmetic.unfit(desk.specs[fetch.call], tensor)
        self.cluster.feed(peer, Stored(fetch.call, fetch.digest, fit))
