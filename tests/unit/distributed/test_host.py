"""Collective calls over real sockets, and the plane that carries their tensors."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor

from torchbft import robust
from torchbft.distributed import host as collective
from torchbft.distributed.host import CallResult, CollectiveHost
from torchbft.net import tensor_plane as parts
from torchbft.net.endpoint import Contact, Endpoint
from torchbft.net.metering import Meter
from torchbft.net.tensor_plane import TensorPlane
from torchbft.primitives.digests import sha256
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.wire import encode
from torchbft.protocols.allreduce import messages, reduction, state
from torchbft.protocols.allreduce.machine import AllReduceMachine
from torchbft.protocols.allreduce.messages import CallSpec
from torchbft.protocols.allreduce.state import Group
from torchbft.protocols.collective_peer import CollectiveTimeouts

NAMES = [PeerId(name) for name in "abcd"]
KEYS = {name: SigningKey.derive(bytes(32), name) for name in NAMES}
D = 1000
PACE = CollectiveTimeouts(timeout=20.0)
CALL = b"c" * 32


async def endpoints(stack: AsyncExitStack) -> dict[PeerId, Endpoint]:
    """One for each name, listening on loopback; all know each other."""
    found, contacts = {}, {}
    for name, key in KEYS.items():
        own = Contact("127.0.0.1", 0, key.public)
        found[name] = Endpoint(name, key, {name: own}, run_id=bytes(32), meter=Meter())
        port = await found[name].listen("127.0.0.1")
        contacts[name] = Contact("127.0.0.1", port, key.public)
        stack.push_async_callback(found[name].close)
    for endpoint in found.values():
        endpoint.update_roster(contacts)
    return found


def spec(mode: str, rule: str = "", op: str = "sum", collective: str = "all_reduce") -> CallSpec:
    checks = 1000 if mode == "robust" else 0
    return CallSpec(collective, mode, op, "float32", (D,), rule, "", checks)  # type: ignore[arg-type]


async def meet(
    stack: AsyncExitStack, lies: dict[PeerId, Any] | None = None, **options: Any
) -> dict[PeerId, CollectiveHost]:
    group = Group(sha256("test/group"), {name: key.public for name, key in KEYS.items()})
    nodes = {}
    for name, endpoint in (await endpoints(stack)).items():
        secret, reduce = (
            sha256("test", name.encode()),
            (lies or {}).get(name, reduction.compute_slice),
        )
        nodes[name] = CollectiveHost(
            group, name, KEYS[name], secret, endpoint, pace=PACE, reduce=reduce, **options
        )
    return nodes


async def leave(nodes: dict[PeerId, CollectiveHost]) -> None:
    await asyncio.gather(*(node.close() for node in nodes.values()))


def called(
    specs: Sequence[CallSpec], lies: dict[PeerId, Any] | None = None, **options: Any
) -> tuple[dict[PeerId, Tensor], list[dict[PeerId, CallResult]]]:
    """What all gave, and what each got of one call after the other."""
    given = {
        name: torch.randn(D, generator=torch.Generator().manual_seed(ord(name))) for name in NAMES
    }

    async def run() -> list[dict[PeerId, CallResult]]:
        async with AsyncExitStack() as stack:
            nodes = await meet(stack, lies, **options)
            outcomes = []
            for number, one in enumerate(specs, 1):
                calls = [node.call(number, one, given[name]) for name, node in nodes.items()]
                outcomes.append(dict(zip(nodes, await asyncio.gather(*calls), strict=True)))
            await leave(nodes)
            return outcomes

    return given, asyncio.run(run())


@pytest.mark.parametrize("encrypt", [True, False])
def test_all_get_the_sum_over_sockets(encrypt: bool) -> None:
    given, (outcomes,) = called([spec("commitment")], encrypt=encrypt)
    a, b, c, d = given.values()
    for outcome in outcomes.values():
        assert outcome.accepted == tuple(NAMES)
        assert outcome.result is not None
        assert torch.equal(outcome.result, a + b + c + d)


def test_a_gather_gives_every_contribution_and_a_barrier_nothing() -> None:
    given, (gathered, met) = called(
        [
            spec("commitment", op="gather", collective="all_gather"),
            CallSpec("barrier", "commitment", "gather", "uint8", ()),
        ]
    )
    for outcome in gathered.values():
        assert all(torch.equal(outcome.rows[name], given[name]) for name in NAMES)
    assert {outcome.accepted for outcome in met.values()} == {tuple(NAMES)}


def test_a_lying_reducer_is_found_over_sockets() -> None:
    def lie(*arguments: Any) -> bytes | Tensor:
        found = reduction.compute_slice(*arguments)
        return found if isinstance(found, bytes) else found * -10

    rule = "nnm+trimmed_mean"
    given, outcomes = called([spec("robust", rule, "mean")] * 2, {NAMES[1]: lie})
    for call, counted in enumerate((NAMES, [NAMES[0], *NAMES[2:]])):
        want = robust.get(rule)(torch.stack([given[name] for name in counted]), 1 - call)
        for outcome in outcomes[call].values():
            assert outcome.accepted == tuple(counted)
            assert outcome.result is not None
            assert torch.allclose(outcome.result, want, atol=1e-6)
    assert "found" in outcomes[1][NAMES[0]].excluded[NAMES[1]]  # others did, for good


def test_a_liar_that_sends_its_part_byte_by_byte_fails_no_call(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(parts, "SPELL_SECONDS", 0.5)

    async def run() -> None:
        async with AsyncExitStack() as stack:
            nodes = await meet(stack)
            trickle(nodes[NAMES[0]]._parts, NAMES[3])
            given = [torch.full((D,), float(place)) for place in range(len(NAMES))]
            for call in (1, 2):
                made = zip(nodes.values(), given, strict=True)
                calls = [node.call(call, spec("commitment"), own_D) for node, own_D in made]
                for outcome in await asyncio.gather(*calls):
                    assert outcome.result is not None, outcome.failure
                    assert torch.equal(outcome.result, sum(given, torch.zeros(D)))
            await leave(nodes)

    asyncio.run(run())


class NeverDone(AllReduceMachine):
    """Says in each commitment that it still needs the parts of all calls."""

    def _commit(self, own: Any, call: Any) -> None:
        if (0, "item") not in own.slots:
            digest = messages.commitment(
                self._group.id, call.number, self._me, own.salt, own.begin.leaves
            )
            self._say(own, call, 0, encode(messages.CallCommitment(own.begin.spec, digest, 0, 0)))


@pytest.mark.parametrize("at_once", [1, 3])
@pytest.mark.parametrize("bound", ["bytes", "calls"])
def test_who_says_that_it_needs_all_parts_fills_nobodys_memory(
    at_once: int, bound: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nor does who is behind by as many calls as are made at once lose any."""
    last = 4 * at_once
    if bound == "bytes":
        monkeypatch.setattr(collective, "KEPT_BYTES", 0)
    else:
        monkeypatch.setattr(state, "CALLS_KEPT", 2 * at_once - 1)

    async def run() -> None:
        async with AsyncExitStack() as stack:
            nodes = await meet(stack)
            nodes[NAMES[0]]._machine._calls.__class__ = NeverDone
            for first in range(1, last + 1, at_once):
                calls = range(first, first + at_once)
                made = [
                    node.call(call, spec("commitment"), torch.ones(D))
                    for node in nodes.values()
                    for call in calls
                ]
                await asyncio.gather(*made)
            for node in nodes.values():
                held = {call for call, _ in node._parts._held}
                assert {*range(last - at_once, last + 1)} <= held
                assert held <= {*range(last - 2 * at_once + 1, last + 1)}
                assert {*node._futures} == held
            await leave(nodes)

    asyncio.run(run())


# --- the plane -------------------------------------------------------------------------------


class Trickling(parts._Link):
    """Sends some bytes at a time to its victim."""

    victim, piece = NAMES[3], 1

    def _write(self) -> None:
        if self._asks or self.peer != self.victim:
            super()._write()
        elif not hasattr(self, "waiting"):
            self.waiting = bytearray()
            self._trickle()

    def _trickle(self) -> None:
        while self._answers:
            self.waiting += b"".join(self._answers.popleft())
        if self.is_open:
            assert self._transport is not None
            self._transport.write(bytes(self.waiting[: self.piece]))
            del self.waiting[: self.piece]
            asyncio.get_running_loop().call_later(0.02, self._trickle)


def trickle(plane: TensorPlane, to: PeerId, piece: int = 1) -> None:
    """Let a plane serve one member so many bytes at a time, 50 times a second."""
    link = type("Link", (Trickling,), {"victim": to, "piece": piece})
    plane.endpoint.serve(plane._service, partial(link, plane, asks=False))


def planes(
    story: Callable[[dict[PeerId, TensorPlane]], Awaitable[None]], encrypt: bool = True
) -> None:
    async def run() -> None:
        async with AsyncExitStack() as stack:
            met = await endpoints(stack)
            found = {name: TensorPlane(one, encrypt) for name, one in met.items()}
            await story(found)
            for plane in found.values():
                await plane.close()

    asyncio.run(run())


async def got(plane: TensorPlane, length: int, holders: str, right: bytes, call: int = 1) -> bytes:
    future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
    names = tuple(PeerId(name) for name in holders)
    plane.fetch(
        (call, CALL),
        length,
        names,
        lambda data: bytes(data) == right,
        lambda data: future.set_result(bytes(data)),
        30.0,
    )
    return await asyncio.wait_for(future, 30.0)


@pytest.mark.parametrize("size", [0, 1, 3 * parts.PIECE_BYTES + 1])
def test_parts_arrive_whole(size: int) -> None:
    data = bytes(range(256)) * (size // 256 + 1)

    async def story(found: dict[PeerId, TensorPlane]) -> None:
        found[NAMES[0]].hold(1, CALL, memoryview(data[:size]))
        assert await got(found[NAMES[1]], size, "a", data[:size]) == data[:size]
        assert await got(found[NAMES[2]], size, "b", data[:size]) == data[:size]  # from who has it

    planes(story)


@pytest.mark.xdist_group("swarms")
def test_a_part_whose_bytes_no_32_bits_count_arrives() -> None:
    """Zeros that the sender never touched take no memory, so this needs that of one part."""
    size, held = 2**31 + 5, torch.zeros(2**31 + 5, dtype=torch.uint8).numpy()
    held[-1] = 7

    async def story(found: dict[PeerId, TensorPlane]) -> None:
        arrived: asyncio.Future[memoryview] = asyncio.get_running_loop().create_future()
        found[NAMES[0]].hold(1, CALL, held.data)
        found[NAMES[1]].fetch((1, CALL), size, (NAMES[0],), lambda data: True, arrived.set_result)
        assert (await arrived)[-2:] == b"\0\7"

    planes(story, encrypt=False)


@pytest.mark.parametrize("wrong", [b"wrong", b"longer than it is", b"", None])
def test_who_sends_something_else_or_nothing_is_left_for_the_next(wrong: bytes | None) -> None:
    async def story(found: dict[PeerId, TensorPlane]) -> None:
        if wrong is not None:
            found[NAMES[0]].hold(1, CALL, memoryview(wrong))
        found[NAMES[1]].hold(1, CALL, memoryview(b"right"))
        assert await got(found[NAMES[2]], 5, "ab", b"right") == b"right"

    planes(story)


def test_who_stalls_is_left_for_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parts, "SPELL_SECONDS", 0.2)

    async def story(found: dict[PeerId, TensorPlane]) -> None:
        found[NAMES[1]].hold(1, CALL, memoryview(b"right"))
        monkeypatch.setattr(found[NAMES[0]], "served", lambda peer, key: memoryview(b"right"))
        link = await found[NAMES[2]]._link(NAMES[0])
        monkeypatch.setattr(link, "buffer_updated", lambda nbytes: None)
        assert await got(found[NAMES[2]], 5, "ab", b"right") == b"right"

    planes(story)


def test_beside_who_trickles_another_is_asked_and_first_the_next_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(parts, "SPELL_SECONDS", 0.2)
    data = bytes(5000)

    async def story(found: dict[PeerId, TensorPlane]) -> None:
        liar, honest, asker = (found[name] for name in (NAMES[0], NAMES[1], NAMES[3]))
        trickle(liar, NAMES[3])
        await asker._link(NAMES[1])  # on a busy machine that alone may take a spell
        for call in (1, 2, 3):
            liar.hold(call, CALL, memoryview(data))
        for call in (1, 2):
            honest.hold(call, CALL, memoryview(data))
            assert await got(asker, len(data), "ab", data, call) == data
        assert {key[0] for _, key in liar._served} == {1}
        trickle(liar, NAMES[2])
        assert await got(asker, len(data), "a", data, 3) == data, "nothing old is in its way"

    planes(story)


def test_who_is_slow_and_will_be_done_in_time_is_waited_for(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(parts, "SPELL_SECONDS", 0.5)
    data = bytes(5000)

    async def story(found: dict[PeerId, TensorPlane]) -> None:
        trickle(found[NAMES[0]], NAMES[3], piece=70)
        for holder in NAMES[:2]:
            found[holder].hold(1, CALL, memoryview(data))
        assert await got(found[NAMES[3]], len(data), "ab", data) == data
        assert [sum(found[holder]._served.values()) for holder in NAMES[:2]] == [1, 0]

    planes(story)


def test_what_is_no_longer_wanted_stops_nothing_that_is() -> None:
    data = bytes(5000)

    async def story(found: dict[PeerId, TensorPlane]) -> None:
        holder, asker = found[NAMES[0]], found[NAMES[3]]
        trickle(holder, NAMES[3], piece=200)
        for call in (1, 2, 3):
            holder.hold(call, CALL, memoryview(data))
        first = asyncio.ensure_future(got(asker, len(data), "a", data, 1))
        second = asyncio.ensure_future(got(asker, len(data), "a", data, 2))
        while not any(len(link._expected) == 2 for link in asker.links):
            await asyncio.sleep(0.01)
        asker.forget(2)
        second.cancel()
        assert await first == await got(asker, len(data), "a", data, 3) == data
        assert holder._served[NAMES[3], (1, CALL)] == 1

    planes(story)


def test_who_lets_handshakes_hang_holds_up_no_part(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parts, "SPELL_SECONDS", 0.5)

    async def hang(sock: object) -> None:
        await asyncio.Event().wait()

    async def story(found: dict[PeerId, TensorPlane]) -> None:
        monkeypatch.setattr(found[NAMES[0]].endpoint, "_admit_sealed", hang)
        calls = range(1, 17)
        for call in calls:
            found[NAMES[1]].hold(call, CALL, memoryview(b"right"))
        asker = found[NAMES[2]]
        await asyncio.gather(*(got(asker, 5, "ab", b"right", call) for call in calls))

    planes(story)


def test_nobody_gets_the_same_bytes_again_and_again() -> None:
    async def story(found: dict[PeerId, TensorPlane]) -> None:
        plane = found[NAMES[0]]
        plane.hold(1, CALL, memoryview(b"right"))
        served = [plane.served(NAMES[1], (1, CALL)) for _ in range(parts.SERVES_PER_PART + 1)]
        assert [one is None for one in served] == [False] * parts.SERVES_PER_PART + [True]
        assert plane.served(NAMES[2], (1, CALL)) is not None
        plane.forget(1)
        assert plane.served(NAMES[3], (1, CALL)) is None
        assert plane.held_bytes() == 0

    planes(story)


def test_connections_of_one_member_are_bounded() -> None:
    async def story() -> None:
        async with AsyncExitStack() as stack:
            found = await endpoints(stack)
            holder = TensorPlane(found[NAMES[0]])
            askers = [TensorPlane(found[NAMES[1]]) for _ in range(parts.LINKS_PER_PEER + 3)]
            links = [await plane._link(NAMES[0]) for plane in askers]
            while any(link.is_open for link in links[:3]):
                await asyncio.sleep(0.01)
            assert all(link.is_open for link in links[3:])
            assert len(holder.links) == parts.LINKS_PER_PEER

    asyncio.run(asyncio.wait_for(story(), 60.0))
