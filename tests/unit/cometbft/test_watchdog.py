"""The watchdog: when CometBFT is restarted, and which members it is asked to dial."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Collection
from contextlib import suppress
from typing import Any

import pytest

from comet_run import NAMES, RUN
from torchbft.cometbft import watchdog
from torchbft.cometbft.address_book import AddressBook, PeerAddress
from torchbft.cometbft.rpc.client import RpcError
from torchbft.cometbft.watchdog import EngineWatchdog

BOOK = AddressBook.from_run(RUN)
IDS = {peer.name: peer.ledger_id for peer in BOOK.peers}
POLLS = 120


class FakeEngine:
    """The process and RPC client of the first of four members. Each poll takes a virtual second."""

    pid = -1

    def __init__(self) -> None:
        self.peers: Collection[str] = NAMES[1:]
        self.reachable: Collection[str] = NAMES
        self.listening: Collection[str] = NAMES
        self.book, self.responds_until = BOOK, POLLS
        self.has_old_key = self.is_catching_up = False
        self.dialed: list[tuple[str, bool]] = []
        self.restarts: list[tuple[int, str]] = []
        self.bounded: list[int] = []
        self.now = 0

    async def connected(self) -> frozenset[str]:
        self.now += 1
        if self.now >= POLLS:
            raise asyncio.CancelledError
        if self.now > self.responds_until:
            raise RpcError("no response", where="net_info")
        return frozenset(IDS[name] for name in self.peers)

    async def catching_up(self) -> bool:
        return self.is_catching_up

    async def dial(self, addresses: list[str], *, unconditional: bool) -> None:
        self.dialed += [(address, unconditional) for address in addresses]

    async def is_listening(self, peer: PeerAddress) -> bool:
        return peer.name in self.listening

    def restart(self, reason: str) -> None:
        self.restarts.append((self.now, reason))

    def watch(self, **changes: Any) -> list[int]:
        """Apply the changes, run the watchdog and return the times of its restarts."""
        vars(self).update(changes)

        async def main() -> None:
            dog = EngineWatchdog(NAMES[0], self, self, lambda: self.book, lambda: self.reachable)
            dog._now = lambda: self.now
            with suppress(asyncio.CancelledError):
                await dog.run(lambda: self.has_old_key)

        asyncio.run(main())
        return [time for time, _ in self.restarts]


@pytest.fixture
def engine(monkeypatch: pytest.MonkeyPatch) -> FakeEngine:
    engine = FakeEngine()
    monkeypatch.setattr(watchdog, "POLL_SECONDS", 0.0)
    monkeypatch.setattr(watchdog, "is_listening", engine.is_listening)
    monkeypatch.setattr(watchdog, "set_child_tcp_user_timeout", engine.bounded.append)
    return engine


def test_an_engine_that_stays_disconnected_is_restarted_less_and_less_often(
    engine: FakeEngine,
) -> None:
    times = engine.watch(peers=NAMES[1:2])
    assert [b - a for a, b in itertools.pairwise([0, *times])] == [1 + 12, 1 + 24, 1 + 48]
    assert all(reason.endswith("peer-c, peer-d") for _, reason in engine.restarts)


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"peers": NAMES[1:3]},
        {"peers": (), "reachable": NAMES[:2]},
        {"peers": (), "listening": NAMES[:2]},
        {"peers": (), "responds_until": 0},
        {"has_old_key": True, "is_catching_up": True},
    ],
    ids=["healthy", "f missing", "unreachable", "not listening", "still replaying", "catching up"],
)
def test_harmless_conditions_cause_no_restart(engine: FakeEngine, changes: dict[str, Any]) -> None:
    """In particular, f Byzantine members cannot provoke one by disconnecting."""
    assert engine.watch(**changes) == []


def test_an_engine_that_stops_responding_is_restarted_once(engine: FakeEngine) -> None:
    assert engine.watch(responds_until=3) == [3 + watchdog.UNRESPONSIVE_SECONDS + 1]


def test_one_missing_member_suffices_when_f_is_zero(engine: FakeEngine) -> None:
    assert engine.watch(book=AddressBook(BOOK.peers[:3]), peers=NAMES[1:2])


def test_a_missing_member_is_dialed_repeatedly_but_allowed_once(engine: FakeEngine) -> None:
    engine.watch(peers=NAMES[1:3])
    address = BOOK.peers[3].dial_address
    assert engine.dialed[0] == (address, True)
    assert set(engine.dialed[1:]) == {(address, False)}


@pytest.mark.parametrize("rank", [1, 2])
def test_a_connection_to_a_former_member_causes_a_staggered_restart(
    engine: FakeEngine, rank: int
) -> None:
    remaining = BOOK.peers[:2] if rank == 1 else BOOK.peers[1::-1]
    times = engine.watch(book=AddressBook(remaining), peers=NAMES[1:3])
    assert times[0] == 1 + watchdog.FORMER_MEMBER_SECONDS + rank * watchdog.STAGGER_SECONDS
    assert "former member" in engine.restarts[0][1]


def test_an_engine_that_keeps_a_rotated_key_is_restarted(engine: FakeEngine) -> None:
    assert engine.watch(has_old_key=True)[0] == 1 + watchdog.OLD_KEY_SECONDS


def test_the_tcp_timeout_is_set_after_each_response(engine: FakeEngine) -> None:
    engine.watch(responds_until=3)
    assert engine.bounded == [engine.pid] * 3
