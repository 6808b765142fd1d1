"""Members that only dial out: call-backs, tunnels through relays, and faulty relays."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from checks import raises
from torchbft.net import tunnel
from torchbft.net.control import ControlChannel
from torchbft.net.endpoint import CONTROL, Contact, Endpoint, UnreachableError
from torchbft.net.metering import Meter
from torchbft.net.payloads.plane import DataPlane
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.ids import PeerId, Round
from torchbft.primitives.keys import SigningKey
from torchbft.storage.payloads import PayloadStore

RELAYS, HIDDEN = ("r1", "r2"), ("x", "y")
X, Y = map(PeerId, HIDDEN)
DATA = bytes(range(256)) * 10_000


def key_of(name: str) -> SigningKey:
    return SigningKey.derive(bytes(32), name)


class Peer:
    def __init__(self, name: str, folder: Path) -> None:
        own = {PeerId(name): Contact("", 0, key_of(name).public)}
        self.endpoint = Endpoint(PeerId(name), key_of(name), own, run_id=bytes(32), meter=Meter())
        self.messages: asyncio.Queue[tuple[PeerId, bytes]] = asyncio.Queue()
        self.stored: asyncio.Queue[bytes] = asyncio.Queue()
        self.control = ControlChannel(self.endpoint, lambda *got: self.messages.put_nowait(got))
        self.store = PayloadStore(folder / name)
        self.data = DataPlane(
            self.endpoint,
            self.store,
            encrypt=True,
            max_payload=len(DATA),
            on_stored=lambda peer, root: self.stored.put_nowait(root),
        )


async def until(holds: Callable[[], object]) -> None:
    while not holds():
        await asyncio.sleep(0.005)


@asynccontextmanager
async def network(folder: Path) -> AsyncIterator[dict[str, Peer]]:
    peers = {name: Peer(name, folder) for name in (*RELAYS, *HIDDEN)}
    roster = {PeerId(name): Contact("", 0, key_of(name).public, False) for name in HIDDEN}
    for name in RELAYS:
        port = await peers[name].endpoint.listen("127.0.0.1")
        roster[PeerId(name)] = Contact("127.0.0.1", port, key_of(name).public)
    for peer in peers.values():
        peer.endpoint.update_roster(roster)
        peer.control.connect_all()
    try:
        await until(lambda: all(len(peers[name].control.connected()) == 3 for name in RELAYS))
        await until(lambda: all(len(peers[name].control.connected()) == 2 for name in HIDDEN))
        yield peers
    finally:
        for peer in peers.values():
            await peer.data.close()
            await peer.control.close()
            await peer.endpoint.close()


def play(folder: Path, story: Callable[[dict[str, Peer]], Awaitable[None]]) -> None:
    async def main() -> None:
        async with asyncio.timeout(60), network(folder) as peers:
            await story(peers)

    asyncio.run(main())


@pytest.fixture(autouse=True)
def _no_head_start(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("torchbft.net.control.SECOND_DIALER_DELAY", 0.0)


def test_messages_and_payloads_reach_a_member_without_an_address(tmp_path: Path) -> None:
    async def story(peers: dict[str, Peer]) -> None:
        peers[X].control.broadcast(b"neighbours only")
        peers[X].control.send(Y, b"question")
        assert await peers[Y].messages.get() == (X, b"question")
        peers[Y].control.send(X, b"answer")
        assert await peers[X].messages.get() == (Y, b"answer")
        assert peers[X].control.connected() == set(RELAYS)
        root = peers[Y].store.put(DATA, Round(0))
        for name in (X, "r1"):  # through a tunnel, and by a call-back
            peers[name].data.fetch(root, len(DATA), [Y], (Round(0), Y))
            assert await peers[name].stored.get() == root
            assert peers[name].store.path(root).read_bytes() == DATA
        assert not peers["r2"].store.has(root)

    play(tmp_path, story)


@pytest.mark.parametrize("faulty", RELAYS)
def test_a_relay_that_cuts_tunnels_is_replaced(tmp_path: Path, faulty: str) -> None:
    async def story(peers: dict[str, Peer]) -> None:
        async def cut(near: socket.socket, target: PeerId) -> None:
            attempts.append(target)

        attempts: list[PeerId] = []
        peers[faulty].endpoint.tunnels._relay = cut
        peers[X].endpoint.tunnels._turns[Y] = RELAYS.index(faulty) + 1  # it is tried first
        peers[X].control.send(Y, b"hello")
        assert await peers[Y].messages.get() == (X, b"hello")
        assert attempts == [Y]

    play(tmp_path, story)


def test_a_relay_cannot_connect_the_caller_to_another_member(tmp_path: Path) -> None:
    async def story(peers: dict[str, Peer]) -> None:
        for name, other in zip(RELAYS, reversed(RELAYS), strict=True):
            relay = peers[name].endpoint.tunnels
            relay.call = lambda target, call=relay.call, other=other: call(other)
        with raises(UnreachableError, "unreachable"):
            await peers[X].endpoint.dial(Y, CONTROL, lambda peer: asyncio.Protocol())

    play(tmp_path, story)


def test_a_relay_limits_the_tunnels_of_one_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story(peers: dict[str, Peer]) -> None:
        tunnels = peers[X].endpoint.tunnels
        first, second = await tunnels.through_relay(Y), await tunnels.through_relay(Y)
        with first, second, raises(DecodeError, "handshake-failed"):
            await tunnels.through_relay(Y)
        await until(lambda: not any(peers[name].endpoint.tunnels.tasks for name in RELAYS))
        (await tunnels.through_relay(Y)).close()

    monkeypatch.setattr(tunnel, "TUNNELS_PER_MEMBER", 1)
    play(tmp_path, story)


def test_a_member_redials_its_relays_and_expired_tunnels(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story(peers: dict[str, Peer]) -> None:
        control = peers[X].control
        control.send(Y, b"first")
        assert await peers[Y].messages.get() == (X, b"first")
        monkeypatch.setattr("torchbft.net.control.TEMPORARY_SECONDS", 0.0)
        control._sweeper.cancel()
        control._sweep()
        assert Y not in control._live
        for link in list(control._links):
            link.abort("the router dropped the connection")
        await until(lambda: not control.connected())
        control.send(Y, b"second")
        assert await peers[Y].messages.get() == (X, b"second")

    play(tmp_path, story)
