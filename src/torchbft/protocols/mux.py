"""Run several sans-I/O machines as one, over a single control channel.

Each machine has a one-byte tag. The multiplexer prefixes the tag to every message that the machine
sends, and strips it from the messages that it delivers. The machines never import each other: a
subclass translates one machine's effects into another's inputs.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any, Protocol

from torchbft.primitives.effects import Broadcast, Effect, Received, Send, Tick

Routed = tuple[list[Effect], list[Effect]]
"""The effects that go to the host, and the follow-up effects that have yet to be routed."""


class TaggedMachine(Protocol):
    """A sans-I/O machine that a ``Multiplexer`` can run."""

    def start(self, now: float) -> list[Effect]:
        """Return the effects of starting."""

    def handle(self, event: Any, now: float) -> list[Effect]:
        """Process one input and return its effects."""

    def deadline(self) -> float | None:
        """Return when the machine next needs a ``Tick``."""


class Multiplexer:
    """Base class of a machine that is composed of other machines.

    Subclasses implement ``_machines``, ``_on_input`` and ``_on_effect``.
    """

    def start(self, now: float) -> list[Effect]:
        """Start all machines. Call this once, before ``handle``."""
        started = [e for tag, one in self._machines().items() for e in tagged(tag, one.start(now))]
        return self._route(started, now)

    def handle(self, event: object, now: float) -> list[Effect]:
        """Process one input, and return the effects that the host must carry out in order."""
        machines = self._machines()
        if isinstance(event, Tick):
            due = (tag for tag in machines if self._is_due(tag, now))
            effects = [effect for tag in due for effect in self._feed(tag, event, now)]
        elif isinstance(event, Received) and event.message[:1] in machines:
            effects = self._feed(event.message[:1], Received(event.sender, event.message[1:]), now)
        else:
            effects = self._on_input(event, now)
        return self._route(effects, now)

    def deadline(self) -> float | None:
        """Return when to call ``handle(Tick(), now)`` if no other input arrives first."""
        deadlines = (machine.deadline() for machine in self._machines().values())
        return min((at for at in deadlines if at is not None), default=None)

    def _machines(self) -> Mapping[bytes, TaggedMachine]:
        """Return the machines by tag, in the order in which they are started and ticked."""
        raise NotImplementedError

    def _on_input(self, event: object, now: float) -> list[Effect]:
        """Handle an input other than a tick or a message with a machine's tag."""
        raise NotImplementedError

    def _on_effect(self, effect: Effect, now: float) -> Routed:
        """Pass an effect to the host, to another machine, or both."""
        raise NotImplementedError

    def _is_due(self, tag: bytes, now: float) -> bool:
        """Return whether a machine gets a tick that arrives now."""
        deadline = self._machines()[tag].deadline()
        return deadline is not None and deadline <= now

    def _feed(self, tag: bytes, event: object, now: float) -> list[Effect]:
        """Give one machine an input, and return its effects, tagged but not yet routed."""
        return tagged(tag, self._machines()[tag].handle(event, now))

    def _route(self, effects: list[Effect], now: float) -> list[Effect]:
        """Route effects breadth first, until only those for the host are left."""
        for_host: list[Effect] = []
        queue = deque(effects)
        while queue:
            done, follow_ups = self._on_effect(queue.popleft(), now)
            for_host += done
            queue += follow_ups
        return for_host


def tagged(tag: bytes, effects: Iterable[Effect]) -> list[Effect]:
    """Prefix a tag to the message of every ``Send`` and ``Broadcast``.

    Example:
        >>> tagged(b"A", [Broadcast(b"hello")])
        [Broadcast(message=b'Ahello')]
    """
    return [_tag(tag, effect) for effect in effects]


def _tag(tag: bytes, effect: Effect) -> Effect:
    if isinstance(effect, Broadcast):
        return Broadcast(tag + effect.message)
    return Send(effect.to, tag + effect.message) if isinstance(effect, Send) else effect
