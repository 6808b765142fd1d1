"""Sockets select BBR, and payloads to a distant member are striped where that is not allowed."""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from torchbft.cli import doctor
from torchbft.net import endpoint as endpoints
from torchbft.net import stripes
from torchbft.net.control import ControlChannel
from torchbft.net.endpoint import Contact, Endpoint
from torchbft.net.messages import SEGMENT_BYTES
from torchbft.net.metering import BBR, Meter, Plane, get_congestion_control, set_congestion_control
from torchbft.net.payloads.plane import DataPlane
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.ids import PeerId, Round
from torchbft.primitives.keys import SigningKey
from torchbft.storage.payloads import PayloadStore

A, B = PeerId("a"), PeerId("b")
KEYS = {name: SigningKey.derive(bytes(32), name) for name in (A, B)}
SIZE = SEGMENT_BYTES + 12_345


class DistantPeer:
    def __init__(self, name: PeerId, directory: Path, encrypt: bool) -> None:
        roster = {other: Contact("127.0.0.1", 0, key.public) for other, key in KEYS.items()}
        self.endpoint = Endpoint(name, KEYS[name], roster, run_id=bytes(32), meter=Meter())
        self.store = PayloadStore(directory / name)
        self.stored: asyncio.Queue[bytes] = asyncio.Queue()
        self.plane = DataPlane(
            self.endpoint, self.store, encrypt=encrypt, max_payload=SIZE,
            on_stored=lambda peer, root: self.stored.put_nowait(root),
        )  # fmt: skip

    async def send(self, to: DistantPeer, number: int) -> None:
        data = random.Random(number).randbytes(SIZE)
        root = self.store.put(data, Round(number))
        self.plane.push(root, [to.endpoint.me], (Round(number), self.endpoint.me))
        assert await to.stored.get() == root
        assert to.store.path(root).read_bytes() == data


@asynccontextmanager
async def pair(directory: Path, encrypt: bool = True) -> AsyncIterator[list[DistantPeer]]:
    members = [DistantPeer(name, directory, encrypt) for name in KEYS]
    ports = {m.endpoint.me: await m.endpoint.listen("127.0.0.1") for m in members}
    for member in members:
        member.endpoint.update_roster(
            {name: Contact("127.0.0.1", port, KEYS[name].public) for name, port in ports.items()}
        )
    try:
        async with asyncio.timeout(30):
            yield members
    finally:
        for member in members:
            await member.plane.close()
            await member.endpoint.close()


def allow_bbr(monkeypatch: pytest.MonkeyPatch, allowed: bool) -> None:
    """Mock the socket option. The system's default is CUBIC, and no socket inherits another."""
    option, chosen = getattr(socket, "TCP_CONGESTION", 13), {}
    set_option, get_option = socket.socket.setsockopt, socket.socket.getsockopt

    def setsockopt(sock: socket.socket, *arguments) -> None:
        if arguments[:2] != (socket.IPPROTO_TCP, option):
            return set_option(sock, *arguments)
        if not allowed:
            raise PermissionError
        chosen[sock] = arguments[2]
        return None

    def getsockopt(sock: socket.socket, *arguments) -> object:
        if arguments[:2] == (socket.IPPROTO_TCP, option):
            return chosen.get(sock, b"cubic")
        return get_option(sock, *arguments)

    monkeypatch.setattr("torchbft.net.metering._TCP_CONGESTION", option)
    monkeypatch.setattr(socket.socket, "setsockopt", setsockopt)
    monkeypatch.setattr(socket.socket, "getsockopt", getsockopt)


@pytest.fixture
def distant(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat loopback as a long path."""
    monkeypatch.setattr(endpoints, "is_loopback", lambda host: False)
    monkeypatch.setattr(stripes, "DISTANT_SECONDS", 0.0)


@pytest.mark.parametrize("allowed", [True, False])
def test_dialed_and_accepted_connections_select_bbr(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, allowed: bool
) -> None:
    allow_bbr(monkeypatch, allowed)

    async def scenario() -> None:
        async with pair(tmp_path) as (a, b):
            channels = [ControlChannel(m.endpoint, lambda *_: None) for m in (a, b)]
            channels[0].connect_all()
            await a.send(b, 0)
            while not all(channel.connected() for channel in channels):
                await asyncio.sleep(0.01)
            for member in (a, b):
                for plane in (Plane.CONTROL, Plane.PAYLOAD):
                    found = {
                        get_congestion_control(s._sock) for s in member.endpoint.meter._open[plane]
                    }
                    assert found == {BBR if allowed else "cubic"}
                assert not member.endpoint.stripes.tasks, "loopback is never striped"
            for channel in channels:
                await channel.close()

    asyncio.run(scenario())
    assert ("connections use BBR" in str(doctor._check_congestion_control())) == allowed


def test_the_kernel_accepts_bbr_for_a_listener(tmp_path: Path) -> None:
    with socket.socket() as probe:
        if not set_congestion_control(probe, BBR):
            pytest.skip("this system does not allow BBR")

    async def scenario() -> None:
        async with pair(tmp_path) as (a, _):
            assert get_congestion_control(a.endpoint._sockets[0]) == BBR

    asyncio.run(scenario())


@pytest.mark.usefixtures("distant")
@pytest.mark.parametrize(("allowed", "encrypt"), [(True, True), (False, True), (False, False)])
def test_without_bbr_a_payload_is_spread_over_all_lanes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, allowed: bool, encrypt: bool
) -> None:
    allow_bbr(monkeypatch, allowed)
    blocks: dict[socket.socket, int] = {}

    async def counting(sock: socket.socket, count: int, real=stripes.recv_exactly) -> bytes:
        blocks[sock] = blocks.get(sock, 0) + 1
        return await real(sock, count)

    monkeypatch.setattr(stripes, "recv_exactly", counting)

    async def scenario() -> None:
        async with pair(tmp_path, encrypt) as (a, b):
            await a.send(b, 0)
            await b.send(a, 1)
            assert b.endpoint.meter.total(Plane.PAYLOAD).received >= SIZE

    asyncio.run(scenario())
    share = SIZE // stripes.BLOCK_BYTES // stripes.LANES
    assert sum(count >= share for count in blocks.values()) == (0 if allowed else 2 * stripes.LANES)
    assert all(sock.fileno() < 0 for sock in blocks)


@pytest.mark.usefixtures("distant")
def test_a_lost_lane_closes_the_link_and_the_next_payload_arrives(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    allow_bbr(monkeypatch, False)
    lanes: list[socket.socket] = []

    async def recording(self, sock: socket.socket, *rest, real=stripes.Stripes.admit) -> None:
        lanes.append(sock)
        await real(self, sock, *rest)

    monkeypatch.setattr(stripes.Stripes, "admit", recording)

    async def scenario() -> None:
        async with pair(tmp_path) as (a, b):
            await a.send(b, 0)
            lanes[2].shutdown(socket.SHUT_RDWR)
            await a.send(b, 1)
            assert len(lanes) == 2 * stripes.LANES

    asyncio.run(scenario())


@pytest.mark.usefixtures("distant")
def test_a_listener_that_rejects_lanes_gets_one_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    allow_bbr(monkeypatch, False)

    async def reject(*_: object) -> None:
        raise DecodeError("unknown service")

    monkeypatch.setattr(stripes.Stripes, "admit", reject)

    async def scenario() -> None:
        async with pair(tmp_path) as (a, b):
            await a.send(b, 0)
            assert not a.endpoint.stripes.tasks

    asyncio.run(scenario())


@pytest.mark.parametrize("indices", [(0, 0), (stripes.LANES,), (0, 1)])
def test_invalid_and_incomplete_groups_are_closed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, indices: tuple[int, ...]
) -> None:
    monkeypatch.setattr(stripes, "GROUP_SECONDS", 0.05)

    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        async with pair(tmp_path) as (a, b):
            lanes = [await a.endpoint.dial_with_challenge(B, stripes.STRIPE) for _ in indices]
            for lane, index in zip(lanes, indices, strict=True):
                await loop.sock_sendall(lane, bytes(stripes.ID_BYTES) + bytes([index]))
            for lane in lanes:
                with lane:
                    assert await loop.sock_recv(lane, 1) == b""
            assert not b.endpoint.stripes.tasks

    asyncio.run(scenario())
