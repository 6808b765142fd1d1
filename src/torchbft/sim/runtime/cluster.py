"""Run sans-I/O state machines on a simulated network and simulated disks.

The cluster executes effects in order and syncs persisted records before the next send. It passes
any other effect to a callback. A crash can occur between any two effects. A Byzantine peer is a
machine like any other, so it can send arbitrary messages.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any, NoReturn, Protocol

from torchbft.primitives.effects import Broadcast, Effect, Persist, Received, Send, Tick
from torchbft.primitives.errors import HaltError, MisuseError
from torchbft.primitives.ids import PeerId
from torchbft.sim.runtime.clock import Clock
from torchbft.sim.runtime.disk import Disk
from torchbft.sim.runtime.network import Network

STUCK_TICKS = 1000
"""More consecutive ticks than this at one instant mean that a deadline is stuck."""


class SimulatedMachine(Protocol):
    """The interface of every protocol state machine and of their compositions."""

    def start(self, now: float) -> list[Effect]:
        """Return the initial effects."""

    def handle(self, event: Any, now: float) -> list[Effect]:
        """Return the effects of one input."""

    def deadline(self) -> float | None:
        """Return when the machine next needs a ``Tick``, or None."""


Records = Mapping[str, Sequence[bytes]]
Build = Callable[[PeerId, Records], SimulatedMachine]
"""Builds a peer's machine from the records on its disk, at the first start and at each restart."""

OnEffect = Callable[[PeerId, Effect, float], Iterable[tuple[float, object]]]
"""Executes an apply effect and returns (delay, event) pairs to feed back to the same peer."""

OnMessage = Callable[[PeerId, bytes], None]
"""Called for every message when it is sent."""


class ClusterObserver:
    """Callbacks for events other than effects and sends."""

    def on_record(self, peer: PeerId, log: str, record: bytes) -> None:
        """Observe a write to a peer's log. A crash may still lose it."""

    def on_durable(self, peer: PeerId, log: str, record: bytes) -> None:
        """Observe a record once it is synced or has survived a crash."""

    def on_receive(self, peer: PeerId, event: Received) -> None:
        """Observe a message just before a running peer handles it."""

    def on_halt(self, peer: PeerId, error: HaltError) -> None:
        """Observe a ``HaltError``, by default by raising it. Otherwise the peer is crashed."""
        raise error


@dataclass(slots=True)
class Node:
    """One simulated peer. Its disk outlives its machine.

    Attributes:
        skew: The local clock shows ``skew + rate * time``.
        life: The number of starts. Events meant for an earlier life are dropped.
        stuck: The time of the last tick, and the number of ticks at that time.
        crash_in: The number of effects until an injected crash.
    """

    name: PeerId
    disk: Disk = field(default_factory=Disk)
    machine: SimulatedMachine | None = None
    skew: float = 0.0
    rate: float = 1.0
    life: int = 0
    tick_at: float | None = None
    stuck: tuple[float, int] = (-1.0, 0)
    crash_in: int | None = None

    def local(self, time: float) -> float:
        """Convert simulation time to this peer's local time."""
        return self.skew + self.rate * time

    def when(self, local: float) -> float:
        """Convert this peer's local time to simulation time."""
        return (local - self.skew) / self.rate

    def is_running(self, life: int) -> bool:
        """Return whether the peer is up and has not restarted since ``life``."""
        return self.machine is not None and self.life == life


def reject_effect(peer: PeerId, effect: Effect, now: float) -> NoReturn:
    """Raise for an effect without a handler. Ignoring it would look like a hang."""
    raise MisuseError(f"no handler for {effect!r} from {peer}", code="unhandled-effect")


class Cluster:
    """A deterministic host for several machines: equal inputs give an equal ``trace_hash``.

    Args:
        peers: The peers' names.
        build: Builds a peer's machine at each start.
        network: Decides when messages arrive.
        random: Decides how much unsynced data survives a crash.
        on_effect: Executes apply effects. By default any such effect raises ``MisuseError``.
        on_message: Observes every message sent.
        watcher: Observes writes, deliveries and halts.
        sync_seconds: How long a disk sync delays the following sends.
    """

    def __init__(
        self,
        peers: Iterable[str],
        build: Build,
        network: Network,
        random: Random,
        *,
        on_effect: OnEffect = reject_effect,
        on_message: OnMessage = lambda peer, message: None,
        watcher: ClusterObserver | None = None,
        sync_seconds: float = 0.002,
    ) -> None:
        self.clock, self.network = Clock(), network
        self.nodes = {PeerId(name): Node(PeerId(name)) for name in peers}
        self._build, self._random = build, random
        self._on_effect, self._on_message = on_effect, on_message
        self._watcher = watcher or ClusterObserver()
        self._sync_seconds = sync_seconds
        self._trace = hashlib.sha256()
        self.messages = 0
        self.on_crash: Callable[[PeerId], None] = lambda peer: None
        """Called whenever a peer goes down."""
        self.on_up_or_down: Callable[[], None] = lambda: None
        """Called after a peer has started or gone down."""
        self.are_neighbours: Callable[[PeerId, PeerId], bool] = lambda one, other: True
        """Whether a broadcast of one peer reaches another."""

    @property
    def trace_hash(self) -> str:
        """A digest of every event delivered so far, with its time and receiver."""
        return self._trace.hexdigest()

    def is_up(self, peer: PeerId) -> bool:
        """Return whether a peer is running."""
        return self.nodes[peer].machine is not None

    def start(self, *peers: PeerId) -> None:
        """Start the given peers, or all that are down, from the records on their disks."""
        for name in peers or tuple(self.nodes):
            node = self.nodes[name]
            if node.machine is None:
                node.life += 1
                node.crash_in = None
                self._add_to_trace(name, b"start")
                self._step(node, partial(self._boot, node))
                self.on_up_or_down()

    def crash(self, peer: PeerId) -> None:
        """Kill a peer, losing its machine and possibly its unsynced writes."""
        node = self.nodes[peer]
        if node.machine is not None:
            self._add_to_trace(peer, b"crash")
            node.machine, node.tick_at = None, None
            for log, record in node.disk.crash(self._random):
                self._watcher.on_durable(peer, log, record)
            self.on_crash(peer)
            self.on_up_or_down()

    def crash_in(self, peer: PeerId, effects: int) -> None:
        """Kill a peer after it has executed this many more effects."""
        self.nodes[peer].crash_in = effects

    def call_later(self, peer: PeerId, delay: float, action: Callable[[], None]) -> None:
        """Run an action after a delay, unless the peer is down by then or has restarted."""
        node, life = self.nodes[peer], self.nodes[peer].life
        self.clock.after(delay, lambda: action() if node.is_running(life) else None)

    def feed(self, peer: PeerId, event: object, delay: float = 0.0) -> None:
        """Deliver an event after a delay, unless the peer is down by then or has restarted."""
        self.call_later(peer, delay, partial(self._deliver, self.nodes[peer], event))

    def run(self, seconds: float, stop: Callable[[], bool] = lambda: False) -> bool:
        """Advance virtual time. Return True early if ``stop()`` becomes true."""
        return self.clock.run(self.clock.now + seconds, stop)

    def _boot(self, node: Node) -> list[Effect]:
        node.machine = self._build(node.name, node.disk.read())
        return node.machine.start(node.local(self.clock.now))

    def _step(self, node: Node, step: Callable[[], list[Effect]]) -> None:
        """Call a machine and execute its effects. A machine that halts is crashed."""
        try:
            effects = step()
        except HaltError as error:
            self._watcher.on_halt(node.name, error)
            self.crash(node.name)
        else:
            self._execute(node, effects)

    def _add_to_trace(self, peer: PeerId, what: bytes) -> None:
        self._trace.update(f"{self.clock.now:.9f} {peer} {len(what)} ".encode() + what)

    def _deliver(self, node: Node, event: object) -> None:
        machine = node.machine
        if machine is None:
            return
        self._add_to_trace(node.name, _fingerprint(event))
        if isinstance(event, Received):
            self._watcher.on_receive(node.name, event)
        now = node.local(self.clock.now)
        self._step(node, lambda: machine.handle(event, now))

    def _execute(self, node: Node, effects: Sequence[Effect]) -> None:
        """Execute effects in order, syncing before each send and injecting a pending crash."""
        delay = 0.0
        for effect in effects:
            if node.crash_in is not None:
                node.crash_in -= 1
                if node.crash_in < 0:
                    node.crash_in = None
                    self.crash(node.name)
                    return
            if isinstance(effect, Persist):
                node.disk.append(effect.log, effect.record)
                self._watcher.on_record(node.name, effect.log, effect.record)
                continue
            if node.disk.dirty:
                for log, record in node.disk.sync():
                    self._watcher.on_durable(node.name, log, record)
                delay += self._sync_seconds
            self._apply(node, effect, delay)
            if node.machine is None:  # the effect's handler stopped the peer
                return
        self._schedule_tick(node)

    def _apply(self, node: Node, effect: Effect, delay: float) -> None:
        if isinstance(effect, Send):
            self._transmit(node.name, effect.to, effect.message, delay)
        elif isinstance(effect, Broadcast):
            for peer in self.nodes:
                if peer != node.name and self.are_neighbours(node.name, peer):
                    self._transmit(node.name, peer, effect.message, delay)
        else:
            for after, event in self._on_effect(node.name, effect, self.clock.now):
                self.feed(node.name, event, after)

    def _transmit(self, sender: PeerId, to: PeerId, message: bytes, delay: float) -> None:
        self.messages += 1
        self._on_message(sender, message)
        node = self.nodes.get(to)
        if node is None:
            return
        event = Received(sender, message)
        for at in self.network.arrivals(sender, to, len(message), self.clock.now + delay):
            self.clock.at(at, lambda: self._arrive(node, event))

    def _arrive(self, node: Node, event: Received) -> None:
        done = self.network.downlink(node.name, len(event.message), self.clock.now)
        if done > self.clock.now:
            self.clock.at(done, lambda: self._deliver(node, event))
        else:
            self._deliver(node, event)

    def _schedule_tick(self, node: Node) -> None:
        deadline = None if node.machine is None else node.machine.deadline()
        if deadline is None:
            node.tick_at = None
            return
        at = max(node.when(deadline), self.clock.now)
        if node.tick_at is None or at < node.tick_at:
            node.tick_at = at
            life = node.life
            self.clock.at(at, lambda: self._tick(node, at, life))

    def _tick(self, node: Node, at: float, life: int) -> None:
        machine = node.machine
        if node.life != life or machine is None or node.tick_at != at:
            return
        node.tick_at = None
        deadline = machine.deadline()
        if deadline is None or node.when(deadline) > at:
            self._schedule_tick(node)
            return
        node.stuck = (at, node.stuck[1] + 1 if node.stuck[0] == at else 1)
        if node.stuck[1] > STUCK_TICKS:
            raise MisuseError(
                f"the deadline of {node.name} does not advance", code="stuck-deadline"
            )
        self._add_to_trace(node.name, b"tick")
        now = max(node.local(at), deadline)
        self._step(node, lambda: machine.handle(Tick(), now))


def _fingerprint(event: object) -> bytes:
    if isinstance(event, Received):
        return event.sender.encode() + event.message
    return repr(event).encode()


def peer_names(peers: int) -> tuple[PeerId, ...]:
    """Return the names of the peers in a simulation."""
    return tuple(PeerId(f"peer-{i:02d}") for i in range(peers))
