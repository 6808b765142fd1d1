"""Limits on inbound handshakes, so that neither non-members nor one member can starve the rest.

A new connection holds one of ``MAX_PENDING`` shared slots until its preamble arrives. It then moves
to a slot of the member that the preamble names, subject to a rate limit. When a pool of slots is
full, its oldest handshake is cancelled.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict

from torchbft.net.metering import TokenBucket
from torchbft.primitives.errors import DecodeError

MAX_PENDING = 128
"""Connections waiting for their preamble. A member's preamble is already in flight when its
connection is accepted, so it needs this slot only briefly."""

PENDING_PER_MEMBER = 8
"""Concurrent handshakes per member: twice one dial per service before and after a restart."""

HANDSHAKES_RATE, HANDSHAKES_BURST = 1.0, 64.0
"""Handshakes per member, over all services. Each costs about a millisecond of CPU time. Honest
connections are long-lived, and a restart needs only a few handshakes."""

HOSTS_PER_MEMBER = 4
"""Recent addresses from which a member has authenticated. Each has its own rate limit, so replaying
the member's preamble from elsewhere does not lock it out."""

_Slots = dict["asyncio.Task[None]", None]
"""Handshake tasks, oldest first."""


class HandshakeLimiter:
    """Assigns slots to inbound handshakes. Members are identified by their public key."""

    def __init__(self) -> None:
        self._anonymous: _Slots = {}
        self._by_member: defaultdict[bytes, _Slots] = defaultdict(dict)
        self._shared_limits: defaultdict[bytes, TokenBucket] = defaultdict(_new_bucket)
        self._host_limits: defaultdict[bytes, dict[str, TokenBucket]] = defaultdict(dict)

    def add(self, task: asyncio.Task[None]) -> None:
        """Give a newly accepted connection a shared slot, until its task finishes."""
        _take_slot(self._anonymous, task, MAX_PENDING)
        task.add_done_callback(self._release)

    def claim(self, public: bytes, host: str) -> None:
        """Move the current task to a slot of the member that its preamble names.

        Raises:
            DecodeError: The member's rate limit is exceeded.
        """
        task = asyncio.current_task()
        assert task is not None
        self._anonymous.pop(task, None)
        shared = self._shared_limits[public]
        buckets = (self._host_limits[public].get(host, shared), shared)
        if not any(bucket.try_spend(1.0, task.get_loop().time()) for bucket in buckets):
            raise DecodeError("handshake rate limit exceeded", code="rate-limited")
        _take_slot(self._by_member[public], task, PENDING_PER_MEMBER)

    def trust(self, public: bytes, host: str) -> None:
        """Give an address from which a member authenticated its own, initially empty, bucket."""
        hosts = self._host_limits[public]
        if host not in hosts:
            hosts[host] = _new_bucket()
            hosts[host].spend(HANDSHAKES_BURST, asyncio.get_running_loop().time())
        if len(hosts) > HOSTS_PER_MEMBER:
            del hosts[next(iter(hosts))]

    def _release(self, task: asyncio.Task[None]) -> None:
        for slots in (self._anonymous, *self._by_member.values()):
            slots.pop(task, None)


def _new_bucket() -> TokenBucket:
    return TokenBucket(HANDSHAKES_RATE, HANDSHAKES_BURST)


def _take_slot(slots: _Slots, task: asyncio.Task[None], limit: int) -> None:
    if len(slots) >= limit:
        oldest = next(iter(slots))
        del slots[oldest]
        oldest.cancel()
    slots[task] = None


class HandshakeLimiters:
    """A limiter for the port, and one for each relay, which sees preambles and can replay them."""

    def __init__(self) -> None:
        self.direct = HandshakeLimiter()
        self._of_relays = defaultdict[str, HandshakeLimiter](HandshakeLimiter)

    def of(self, host: str) -> HandshakeLimiter:
        """Return the limiter for a connection from an IP address, or from a relay's URL."""
        return self._of_relays[host] if "://" in host else self.direct
