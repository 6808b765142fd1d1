"""Detects a CometBFT process that is alive but no longer useful, and restarts it.

The watchdog polls the list of CometBFT's peers. It asks CometBFT to dial missing members, and
restarts it when it:

- stops responding;
- stays disconnected from more than f voting power that is reachable;
- stays connected to a former member; or
- keeps voting with a rotated key.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress

from torchbft.cometbft.address_book import AddressBook, PeerAddress
from torchbft.cometbft.probes import is_listening
from torchbft.cometbft.process import EngineProcess
from torchbft.cometbft.rpc.client import RpcClient, RpcError
from torchbft.cometbft.tcp_user_timeout import set_child_tcp_user_timeout
from torchbft.primitives.ids import PeerId

POLL_SECONDS = 1.0
UNRESPONSIVE_SECONDS = 30.0
"""Applies only once a process has responded. Before that it may be replaying blocks."""
DISCONNECTED_SECONDS = 12.0
"""Time allowed for reconnecting to reachable members. CometBFT redials every 5 to 8 s for two
minutes, then backs off to hours, and finally gives up."""
MAX_DISCONNECTED_SECONDS = 240.0
"""The time allowed doubles with each restart that did not help, up to this."""
DIAL_SECONDS = 3.0
"""Interval between dial requests. CometBFT never dials members admitted after it started."""
FORMER_MEMBER_SECONDS, STAGGER_SECONDS = 30.0, 8.0
"""Time for a former member to leave by itself. Only a restart makes CometBFT drop it, and members
restart at staggered times so that a quorum stays up."""
OLD_KEY_SECONDS = 20.0
"""How long CometBFT may keep a rotated key. It asks for the key after each height that it decides,
but not after heights that it only downloaded."""


class EngineWatchdog:
    """Monitors the CometBFT process of member ``me``.

    Args:
        me: This member.
        process: The process to restart.
        rpc: Its RPC client.
        address_book: Returns the current members, including ``me``.
        reachable: Returns the members that the control channel reaches. If None, all count as
            reachable and none are dialed.

    Attributes:
        allowed_ids: Node IDs that the running process accepts. The owner resets it at each start.
    """

    def __init__(
        self,
        me: PeerId,
        process: EngineProcess,
        rpc: RpcClient,
        address_book: Callable[[], AddressBook],
        reachable: Callable[[], Collection[str]] | None,
    ) -> None:
        self._me, self._process, self._rpc = me, process, rpc
        self._address_book, self._reachable = address_book, reachable
        self._now = asyncio.get_running_loop().time
        self.allowed_ids: frozenset[str] = frozenset()
        self._disconnect_limit, self._dialed_at = DISCONNECTED_SECONDS, 0.0
        self._since: dict[str, float] = {}
        """When each ongoing problem was first seen."""

    async def run(self, has_old_key: Callable[[], bool]) -> None:
        """Monitor until cancelled. ``has_old_key`` returns whether CometBFT's key was rotated."""
        responsive_pid, responded_at = None, 0.0
        while True:
            await asyncio.sleep(POLL_SECONDS)
            try:
                connected = await self._rpc.connected()
            except RpcError:  # it is starting, stopping or hung
                is_same = responsive_pid is not None and responsive_pid == self._process.pid
                if is_same and self._now() > responded_at + UNRESPONSIVE_SECONDS:
                    self._process.restart(f"no RPC response for {UNRESPONSIVE_SECONDS:g} s")
                    responsive_pid = None
                continue
            responsive_pid, responded_at = self._process.pid, self._now()
            if responsive_pid is not None:
                # If this is denied, long partitions heal late. A race with a closing socket is
                # harmless, because the next poll covers the remaining sockets.
                with suppress(OSError):
                    set_child_tcp_user_timeout(responsive_pid)
            reason = await self._staleness_error(connected, has_old_key())
            if reason := reason or await self._connectivity_error(connected):
                self._process.restart(reason)

    def _persists(self, problem: str, is_present: bool, seconds: float) -> bool:
        """Record whether a problem is present. Return whether it has lasted for ``seconds``."""
        if not is_present:
            self._since.pop(problem, None)
            return False
        now = self._now()
        return now >= self._since.setdefault(problem, now) + seconds

    async def _staleness_error(self, connected: frozenset[str], has_old_key: bool) -> str | None:
        """Return the membership change that the process needs a restart for, or None."""
        book = self._address_book()
        rank = [peer.name for peer in book.peers].index(self._me) + 1
        grace = FORMER_MEMBER_SECONDS + rank * STAGGER_SECONDS
        key_is_overdue = self._persists("old key", has_old_key, OLD_KEY_SECONDS)
        if self._persists("former member", not connected <= book.ids, grace):
            del self._since["former member"]
            return "still connected to a former member"
        with suppress(RpcError):
            if key_is_overdue and not await self._rpc.catching_up():
                del self._since["old key"]
                return "still voting with a rotated key"
        return None

    async def _connectivity_error(self, connected: frozenset[str]) -> str | None:
        """Dial missing members. Return a reason to restart if too many stay missing, or None."""
        reachable = None if self._reachable is None else set(self._reachable())
        absent = [
            peer
            for peer in self._address_book().others(self._me)
            if peer.ledger_id not in connected and (reachable is None or peer.name in reachable)
        ]
        if absent and reachable is not None and self._now() > self._dialed_at + DIAL_SECONDS:
            self._dialed_at = self._now()
            await self._dial([peer for peer in absent if peer.is_dialable])
        missing = [peer for peer in absent if peer.power]
        if not missing:
            self._disconnect_limit = DISCONNECTED_SECONDS
        if not self._persists("disconnected", self._exceeds_f(missing), self._disconnect_limit):
            return None
        listening = await asyncio.gather(*map(is_listening, missing))
        if not self._exceeds_f([peer for peer, up in zip(missing, listening, strict=True) if up]):
            return None
        del self._since["disconnected"]
        self._disconnect_limit = min(2 * self._disconnect_limit, MAX_DISCONNECTED_SECONDS)
        return f"not connected to reachable members {', '.join(peer.name for peer in missing)}"

    async def _dial(self, peers: Collection[PeerAddress]) -> None:
        """Have CometBFT dial these members, and accept connections from the new ones.

        Each member is allowed only once, because CometBFT updates that set without a lock.
        """
        for is_new in (True, False):
            if group := [p for p in peers if (p.ledger_id not in self.allowed_ids) == is_new]:
                with suppress(RpcError):
                    await self._rpc.dial([p.dial_address for p in group], unconditional=is_new)
                    self.allowed_ids |= {peer.ledger_id for peer in group}

    def _exceeds_f(self, peers: Collection[PeerAddress]) -> bool:
        """Whether these members have more than f voting power.

        Fewer cannot halt the chain, and could be Byzantine peers that try to provoke a restart.
        """
        return sum(peer.power for peer in peers) > self._address_book().faults.f
