"""The tensor plane over loopback: integrity, hedged requests and per-peer limits."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack

import pytest
import torch

from torchbft.net import tensor_plane
from torchbft.net.endpoint import Contact, Endpoint
from torchbft.net.metering import Meter
from torchbft.net.tensor_plane import TensorPlane
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from trickling import trickle

NAMES = [PeerId(name) for name in "abcd"]
KEYS = {name: SigningKey.derive(bytes(32), name) for name in NAMES}
DIGEST = b"c" * 32


async def endpoints(stack: AsyncExitStack) -> dict[PeerId, Endpoint]:
    """Return one listening endpoint per name, all with the same roster."""
    planes, contacts = {}, {}
    for name, key in KEYS.items():
        own = Contact("127.0.0.1", 0, key.public)
        planes[name] = Endpoint(name, key, {name: own}, run_id=bytes(32), meter=Meter())
        port = await planes[name].listen("127.0.0.1")
        contacts[name] = Contact("127.0.0.1", port, key.public)
        stack.push_async_callback(planes[name].close)
    for endpoint in planes.values():
        endpoint.update_roster(contacts)
    return planes


def with_planes(
    scenario: Callable[[dict[PeerId, TensorPlane]], Awaitable[None]], encrypt: bool = True
) -> None:
    async def run() -> None:
        async with AsyncExitStack() as stack:
            listening = await endpoints(stack)
            planes = {name: TensorPlane(one, encrypt) for name, one in listening.items()}
            await scenario(planes)
            for plane in planes.values():
                await plane.close()

    asyncio.run(run())


async def fetch(
    plane: TensorPlane, length: int, holders: str, right: bytes, call: int = 1
) -> bytes:
    future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
    names = tuple(PeerId(name) for name in holders)
    plane.fetch(
        (call, DIGEST),
        length,
        names,
        lambda data: bytes(data) == right,
        lambda data: future.set_result(bytes(data)),
        30.0,
    )
    return await asyncio.wait_for(future, 30.0)


@pytest.mark.parametrize("size", [0, 1, 3 * tensor_plane.PIECE_BYTES + 1])
def test_parts_arrive_intact(size: int) -> None:
    data = bytes(range(256)) * (size // 256 + 1)

    async def scenario(planes: dict[PeerId, TensorPlane]) -> None:
        planes[NAMES[0]].hold(1, DIGEST, memoryview(data[:size]))
        assert await fetch(planes[NAMES[1]], size, "a", data[:size]) == data[:size]
        assert (
            await fetch(planes[NAMES[2]], size, "b", data[:size]) == data[:size]
        )  # b now holds it too

    with_planes(scenario)


@pytest.mark.slow
@pytest.mark.xdist_group("swarms")
def test_a_part_over_2_gib_arrives() -> None:
    """The sender's untouched zeros take no memory, so this needs memory for one part."""
    size, held = 2**31 + 5, torch.zeros(2**31 + 5, dtype=torch.uint8).numpy()
    held[-1] = 7

    async def scenario(planes: dict[PeerId, TensorPlane]) -> None:
        arrived: asyncio.Future[memoryview] = asyncio.get_running_loop().create_future()
        planes[NAMES[0]].hold(1, DIGEST, held.data)
        planes[NAMES[1]].fetch(
            (1, DIGEST), size, (NAMES[0],), lambda data: True, arrived.set_result
        )
        assert (await arrived)[-2:] == b"\0\7"

    with_planes(scenario, encrypt=False)


@pytest.mark.parametrize("wrong", [b"wrong", b"longer than it is", b"", None])
def test_a_holder_with_wrong_or_no_data_is_skipped(wrong: bytes | None) -> None:
    async def scenario(planes: dict[PeerId, TensorPlane]) -> None:
        if wrong is not None:
            planes[NAMES[0]].hold(1, DIGEST, memoryview(wrong))
        planes[NAMES[1]].hold(1, DIGEST, memoryview(b"right"))
        assert await fetch(planes[NAMES[2]], 5, "ab", b"right") == b"right"

    with_planes(scenario)


def test_a_stalled_holder_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tensor_plane, "TRIAL_SECONDS", 0.2)

    async def scenario(planes: dict[PeerId, TensorPlane]) -> None:
        planes[NAMES[1]].hold(1, DIGEST, memoryview(b"right"))
        monkeypatch.setattr(planes[NAMES[0]], "serve", lambda peer, key: memoryview(b"right"))
        link = await planes[NAMES[2]]._connect(NAMES[0])
        monkeypatch.setattr(link, "buffer_updated", lambda nbytes: None)
        assert await fetch(planes[NAMES[2]], 5, "ab", b"right") == b"right"

    with_planes(scenario)


def test_a_trickling_holder_is_hedged_and_ranked_last_next_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(tensor_plane, "TRIAL_SECONDS", 0.2)
    data = bytes(5000)

    async def scenario(planes: dict[PeerId, TensorPlane]) -> None:
        attacker, honest, requester = (planes[name] for name in (NAMES[0], NAMES[1], NAMES[3]))
        trickle(attacker, NAMES[3])
        await requester._connect(NAMES[1])  # on a busy machine that alone may take a whole trial
        for call in (1, 2, 3):
            attacker.hold(call, DIGEST, memoryview(data))
        for call in (1, 2):
            honest.hold(call, DIGEST, memoryview(data))
            assert await fetch(requester, len(data), "ab", data, call) == data
        assert {key[0] for _, key in attacker._served} == {1}
        trickle(attacker, NAMES[2])
        assert await fetch(requester, len(data), "a", data, 3) == data, (
            "cancelled requests do not block the link"
        )

    with_planes(scenario)


@pytest.mark.slow
def test_a_slow_holder_that_is_on_course_is_not_hedged(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(tensor_plane, "TRIAL_SECONDS", 0.5)
    data = bytes(5000)

    async def scenario(planes: dict[PeerId, TensorPlane]) -> None:
        trickle(planes[NAMES[0]], NAMES[3], piece=70)
        for holder in NAMES[:2]:
            planes[holder].hold(1, DIGEST, memoryview(data))
        assert await fetch(planes[NAMES[3]], len(data), "ab", data) == data
        assert [sum(planes[holder]._served.values()) for holder in NAMES[:2]] == [1, 0]

    with_planes(scenario)


@pytest.mark.slow
def test_cancelling_one_request_does_not_disturb_the_others() -> None:
    data = bytes(5000)

    async def scenario(planes: dict[PeerId, TensorPlane]) -> None:
        holder, requester = planes[NAMES[0]], planes[NAMES[3]]
        trickle(holder, NAMES[3], piece=200)
        for call in (1, 2, 3):
            holder.hold(call, DIGEST, memoryview(data))
        first = asyncio.ensure_future(fetch(requester, len(data), "a", data, 1))
        second = asyncio.ensure_future(fetch(requester, len(data), "a", data, 2))
        while not any(len(link._requests) == 2 for link in requester.links):
            await asyncio.sleep(0.01)
        requester.forget(2)
        second.cancel()
        assert await first == await fetch(requester, len(data), "a", data, 3) == data
        assert holder._served[NAMES[3], (1, DIGEST)] == 1

    with_planes(scenario)


def test_a_hanging_handshake_does_not_block_a_fetch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tensor_plane, "TRIAL_SECONDS", 0.5)

    async def hang(*_: object) -> None:
        await asyncio.Event().wait()

    async def scenario(planes: dict[PeerId, TensorPlane]) -> None:
        monkeypatch.setattr(planes[NAMES[0]].endpoint, "_admit_encrypted", hang)
        calls = range(1, 17)
        for call in calls:
            planes[NAMES[1]].hold(call, DIGEST, memoryview(b"right"))
        requester = planes[NAMES[2]]
        await asyncio.gather(*(fetch(requester, 5, "ab", b"right", call) for call in calls))

    with_planes(scenario)


def test_serving_is_limited_per_peer_and_part() -> None:
    async def scenario(planes: dict[PeerId, TensorPlane]) -> None:
        plane = planes[NAMES[0]]
        plane.hold(1, DIGEST, memoryview(b"right"))
        served = [
            plane.serve(NAMES[1], (1, DIGEST)) for _ in range(tensor_plane.SERVES_PER_PART + 1)
        ]
        assert [one is None for one in served] == [False] * tensor_plane.SERVES_PER_PART + [True]
        assert plane.serve(NAMES[2], (1, DIGEST)) is not None
        plane.forget(1)
        assert plane.serve(NAMES[3], (1, DIGEST)) is None
        assert plane.held_bytes() == 0

    with_planes(scenario)


def test_connections_per_member_are_bounded() -> None:
    async def scenario() -> None:
        async with AsyncExitStack() as stack:
            planes = await endpoints(stack)
            holder = TensorPlane(planes[NAMES[0]])
            requesters = [
                TensorPlane(planes[NAMES[1]]) for _ in range(tensor_plane.LINKS_PER_PEER + 3)
            ]
            links = [await plane._connect(NAMES[0]) for plane in requesters]
            while any(link.is_open for link in links[:3]):
                await asyncio.sleep(0.01)
            assert all(link.is_open for link in links[3:])
            assert len(holder.links) == tensor_plane.LINKS_PER_PEER

    asyncio.run(asyncio.wait_for(scenario(), 60.0))
