"""Collective calls over real sockets."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import Any

import pytest
import torch
from torch import Tensor

from torchbft import robust
from torchbft.distributed.allreduce import reduction, slices, state
from torchbft.distributed.allreduce.machine import AllReduceMachine
from torchbft.distributed.allreduce.messages import CallSpec
from torchbft.distributed.allreduce.peer import CollectiveTimeouts
from torchbft.distributed.allreduce.state import RankGroup
from torchbft.distributed.allreduce.unanimous.route import LABEL, Hop
from torchbft.distributed.host import CallResult, CollectiveHost, HostedCall
from torchbft.net import mesh, tensor_plane
from torchbft.net.endpoint import Contact, Endpoint
from torchbft.net.metering import Meter
from torchbft.primitives.digests import sha256
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from trickling import trickle

NAMES = [PeerId(name) for name in "abcd"]
KEYS = {name: SigningKey.derive(bytes(32), name) for name in NAMES}
D = 1000
PACE = CollectiveTimeouts(timeout=20.0)


async def endpoints(stack: AsyncExitStack) -> dict[PeerId, Endpoint]:
    """Return one loopback endpoint for each member, all with the full roster."""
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


async def start_hosts(
    stack: AsyncExitStack, reducers: dict[PeerId, Any] | None = None, **options: Any
) -> dict[PeerId, CollectiveHost]:
    group = RankGroup(sha256("test/group"), {name: key.public for name, key in KEYS.items()})
    hosts = {}
    for name, endpoint in (await endpoints(stack)).items():
        secret, reduce = (
            sha256("test", name.encode()),
            (reducers or {}).get(name, reduction.compute_slice),
        )
        hosts[name] = CollectiveHost(
            group, name, KEYS[name], secret, endpoint, pace=PACE, reduce=reduce, **options
        )
    await asyncio.gather(*(host.connect() for host in hosts.values()))
    return hosts


def call_of(host: CollectiveHost, number: int, spec: CallSpec, vector: Tensor | None) -> Any:
    future = asyncio.get_running_loop().create_future()
    host.call(HostedCall(number, spec, vector, future.set_result))
    return future


@pytest.fixture
def only_the_ledger(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state.GroupState, "may_be_unanimous", lambda state, number: False)


async def close_hosts(hosts: dict[PeerId, CollectiveHost]) -> None:
    await asyncio.gather(*(host.close() for host in hosts.values()))


def run_calls(
    specs: Sequence[CallSpec], reducers: dict[PeerId, Any] | None = None, **options: Any
) -> tuple[dict[PeerId, Tensor], list[dict[PeerId, CallResult]]]:
    """Make the calls in order, and return each member's input and the results of each call."""
    given = {
        name: torch.randn(D, generator=torch.Generator().manual_seed(ord(name))) for name in NAMES
    }

    async def run() -> list[dict[PeerId, CallResult]]:
        async with AsyncExitStack() as stack:
            hosts = await start_hosts(stack, reducers, **options)
            outcomes = []
            for number, one in enumerate(specs, 1):
                calls = [
                    call_of(host, number, one, given[name] if one.shape else None)
                    for name, host in hosts.items()
                ]
                outcomes.append(dict(zip(hosts, await asyncio.gather(*calls), strict=True)))
            await close_hosts(hosts)
            return outcomes

    return given, asyncio.run(run())


@pytest.mark.parametrize("encrypt", [True, False])
@pytest.mark.usefixtures("only_the_ledger")
def test_every_member_gets_the_sum(encrypt: bool) -> None:
    given, (outcomes,) = run_calls([spec("commitment")], encrypt=encrypt)
    a, b, c, d = given.values()
    for outcome in outcomes.values():
        assert outcome.accepted == tuple(NAMES)
        assert outcome.result is not None
        assert torch.equal(outcome.result, a + b + c + d)


def test_gather_returns_every_contribution_and_barrier_completes() -> None:
    given, (gathered, barrier) = run_calls(
        [
            spec("commitment", op="gather", collective="all_gather"),
            CallSpec("barrier", "commitment", "gather", "uint8", ()),
        ]
    )
    for outcome in gathered.values():
        assert all(torch.equal(outcome.rows[name], given[name]) for name in NAMES)
    assert {outcome.accepted for outcome in barrier.values()} == {tuple(NAMES)}


def test_a_byzantine_reducer_is_detected_and_excluded() -> None:
    def corrupt(*arguments: Any) -> bytes | Tensor:
        found = reduction.compute_slice(*arguments)
        return found if isinstance(found, bytes) else found * -10

    rule = "nnm+trimmed_mean"
    given, outcomes = run_calls([spec("robust", rule, "mean")] * 2, {NAMES[1]: corrupt})
    for call, counted in enumerate((NAMES, [NAMES[0], *NAMES[2:]])):
        want = robust.get(rule)(torch.stack([given[name] for name in counted]), 1 - call)
        for outcome in outcomes[call].values():
            assert outcome.accepted == tuple(counted)
            assert outcome.result is not None
            assert torch.allclose(outcome.result, want, atol=1e-6)
    reason = outcomes[1][NAMES[0]].excluded[NAMES[1]]
    assert reason in (slices.WRONG_SLICE, slices.FALSE_ACCUSATION)


@pytest.mark.slow
@pytest.mark.usefixtures("only_the_ledger")
def test_a_member_that_trickles_its_part_fails_no_call(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(tensor_plane, "TRIAL_SECONDS", 0.5)

    async def run() -> None:
        async with AsyncExitStack() as stack:
            hosts = await start_hosts(stack)
            trickle(hosts[NAMES[0]]._plane, NAMES[3])
            given = [torch.full((D,), float(place)) for place in range(len(NAMES))]
            for call in (1, 2):
                made = zip(hosts.values(), given, strict=True)
                calls = [call_of(host, call, spec("commitment"), own_D) for host, own_D in made]
                for outcome in await asyncio.gather(*calls):
                    assert outcome.result is not None, outcome.failure
                    assert torch.equal(outcome.result, sum(given, torch.zeros(D)))
            await close_hosts(hosts)

    asyncio.run(run())


class NeverDone(AllReduceMachine):
    """A Byzantine member that claims to still need the parts of all calls."""

    def _finished_through(self) -> int:
        return 0


@pytest.mark.parametrize("at_once", [1, pytest.param(3, marks=pytest.mark.slow)])
@pytest.mark.parametrize("bound", ["bytes", "calls"])
@pytest.mark.usefixtures("only_the_ledger")
def test_a_member_that_never_releases_parts_cannot_exhaust_memory(
    at_once: int, bound: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A member that lags by the number of concurrent calls must still get its parts."""
    last = 4 * at_once
    if bound == "bytes":
        monkeypatch.setattr("torchbft.distributed.ledger_parts.KEPT_BYTES", 0)
    else:
        monkeypatch.setattr(state, "CALLS_KEPT", 2 * at_once - 1)

    async def run() -> None:
        async with AsyncExitStack() as stack:
            hosts = await start_hosts(stack)
            hosts[NAMES[0]]._machine._calls.__class__ = NeverDone
            for first in range(1, last + 1, at_once):
                calls = range(first, first + at_once)
                made = [
                    call_of(host, call, spec("commitment"), torch.ones(D))
                    for host in hosts.values()
                    for call in calls
                ]
                await asyncio.gather(*made)
            for host in hosts.values():
                held = {call for call, _ in host._plane._held}
                assert {*range(last - at_once, last + 1)} <= held
                assert held <= {*range(last - 2 * at_once + 1, last + 1)}
                assert {*host._parts._specs} == held
            await close_hosts(hosts)

    asyncio.run(run())


LONG = 3 * mesh.RECORD_BYTES + 4
"""Elements of a tensor whose slices take several records."""


def sum_on_sockets(mode: str, disturb: Any, calls: int = 1) -> dict[PeerId, CollectiveHost]:
    """Check that all members get the sum in each call, and return their closed hosts."""
    given = [torch.arange(LONG) % 1000 + float(place) for place in range(len(NAMES))]
    one = CallSpec("all_reduce", mode, "sum", "float32", (LONG,))  # type: ignore[arg-type]

    async def run() -> dict[PeerId, CollectiveHost]:
        async with AsyncExitStack() as stack:
            hosts = await start_hosts(stack)
            disturb(hosts)
            pairs = [*zip(hosts.values(), given, strict=True)]
            made = [call_of(h, n + 1, one, x) for n in range(calls) for h, x in pairs]
            for outcome in await asyncio.gather(*made):
                assert torch.equal(outcome.result, sum(given))
            await asyncio.gather(*(host.close(0) for host in hosts.values()))
            return hosts

    return asyncio.run(run())


@pytest.mark.parametrize("mode", ["unfiltered", "commitment"])
def test_concurrent_long_calls_leave_the_ledger_empty(mode: str) -> None:
    hosts = sum_on_sockets(mode, lambda hosts: None, calls=2)
    assert not any(host._machine.state.calls for host in hosts.values())


@pytest.mark.parametrize("fault", ["lost", "modified"])
def test_a_link_that_fails_within_a_message_costs_no_contribution(fault: str) -> None:
    def disturb(hosts: dict[PeerId, CollectiveHost]) -> None:
        link = hosts[NAMES[0]]._mesh._links[NAMES[2]]
        write = link.write

        def fail(data: Any) -> None:
            if len(data) > mesh.RECORD_BYTES:
                data[-100] ^= 1
            write(data)
            if fault == "lost" and len(data) > mesh.RECORD_BYTES:
                link.abort("lost")

        link.write = fail

    hosts = sum_on_sockets("unfiltered", disturb)
    assert all(host._machine.state.call(1).accepted == tuple(NAMES) for host in hosts.values())


def test_members_fetch_a_result_for_which_only_one_honest_member_voted() -> None:
    def disturb(hosts: dict[PeerId, CollectiveHost]) -> None:
        attacker = hosts[NAMES[1]]
        send = attacker._mesh.send

        def is_sent(receiver: PeerId, label: bytes, data: Any) -> bool:
            hop = LABEL.unpack(label)[2]
            if hop == Hop.VOTE:  # once the first member has voted too
                attacker._loop.call_later(0.5, attacker._mesh._links[NAMES[0]].abort, "gone")
            return hop != Hop.VOTE and (hop != Hop.DIGEST or receiver == NAMES[0])

        attacker._mesh.send = lambda messages: send([x for x in messages if is_sent(*x)])

    sum_on_sockets("unfiltered", disturb)


def test_a_message_that_nobody_expects_takes_no_memory() -> None:
    def disturb(hosts: dict[PeerId, CollectiveHost]) -> None:
        victim, junk = hosts[NAMES[1]]._mesh, bytes(2 * mesh.RECORD_BYTES + 1)
        deliver = victim.deliver
        victim.deliver = lambda *given: (lengths.append(len(given[2])), deliver(*given))
        labels = [LABEL.pack(call, bytes(16), Hop.INPUT, 0) for call in (0, 1, 2, 2**63)]
        hosts[NAMES[0]]._mesh.send([(NAMES[1], label, junk) for label in labels])

    lengths: list[int] = []
    sum_on_sockets("unfiltered", disturb)
    assert lengths
    assert 2 * mesh.RECORD_BYTES + 1 not in lengths


def test_a_member_that_votes_without_reading_takes_no_memory(monkeypatch: Any) -> None:
    monkeypatch.setattr(mesh, "BACKLOG_BYTES", 8 * mesh.RECORD_BYTES)
    root, deaf = NAMES[0], NAMES[3]
    one = CallSpec("broadcast", "commitment", "gather", "float32", (LONG,), "", root)

    async def run() -> None:
        async with AsyncExitStack() as stack:
            hosts = await start_hosts(stack)
            attacker, link = hosts[deaf]._mesh, hosts[root]._mesh._links[deaf]
            deliver = attacker.deliver

            def copy_as_root(sender: PeerId, label: bytes, data: Any) -> None:
                number, tag, hop, _ = LABEL.unpack(label)
                deliver(sender, label, data)
                if hop == Hop.VOTE:
                    deliver(root, LABEL.pack(number, tag, Hop.INPUT, 0), bytearray(4 * LONG))
                deliver(root, label, data)

            attacker.deliver = copy_as_root
            attacker._links[root].transport.pause_reading()
            for number in (1, 2, 3):
                given = {root: torch.zeros(LONG)}
                await asyncio.gather(*(call_of(hosts[x], number, one, given.get(x)) for x in NAMES))
            assert not hosts[root]._machine.state.calls
            assert link.is_open
            assert not link._long
            hosts[root]._mesh.send([(deaf, bytes(LABEL.size), bytes(mesh.RECORD_BYTES))] * 9)
            assert not link.is_open
            await asyncio.gather(*(host.close(0) for host in hosts.values()))

    asyncio.run(run())
