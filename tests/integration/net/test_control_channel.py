"""The control channel over loopback: authentication, limits, restarts and addresses."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import ssl
import subprocess
import sys
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

from checks import raises
from torchbft.net import control
from torchbft.net.control import BYE, HELLO, MESSAGE, ControlChannel, Hello
from torchbft.net.endpoint import CONTROL, Contact, Endpoint, UnreachableError
from torchbft.net.framing import HEADER, frame
from torchbft.net.metering import Meter, Plane, get_congestion_control
from torchbft.net.ports import free_ports
from torchbft.net.preamble import encode_preamble
from torchbft.net.tls import client_context
from torchbft.primitives.errors import ConfigError, MisuseError
from torchbft.primitives.evidence import Fault
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.wire import MAX_CONTROL_BYTES, WIRE_VERSION, encode

LIMIT = 20.0
"""Timeout per test, in seconds. It is generous even for a busy machine."""

RUN = bytes(32)


def run(test: Callable[[], Coroutine[Any, Any, None]]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(LIMIT):
            await test()

    asyncio.run(bounded())


def key_of(name: str) -> SigningKey:
    return SigningKey.derive(bytes(32), name)


@pytest.fixture(autouse=True)
def _no_head_start(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control, "SECOND_DIALER_DELAY", 0.05)


class ControlPeer:
    """One peer's endpoint and channel, with queues of what they report."""

    def __init__(self, name: str, roster: dict[PeerId, Contact], run_id: bytes = RUN) -> None:
        self.name = PeerId(name)
        self.meter = Meter()
        self.endpoint = Endpoint(self.name, key_of(name), roster, run_id=run_id, meter=self.meter)
        self.messages: asyncio.Queue[tuple[PeerId, bytes]] = asyncio.Queue()
        self.peers: asyncio.Queue[tuple[PeerId, bool]] = asyncio.Queue()
        self.faults: asyncio.Queue[tuple[PeerId, Fault | None, str]] = asyncio.Queue()
        self.channel = ControlChannel(
            self.endpoint,
            lambda peer, message: self.messages.put_nowait((peer, message)),
            lambda peer, connected: self.peers.put_nowait((peer, connected)),
            lambda peer, fault, reason: self.faults.put_nowait((peer, fault, reason)),
        )

    async def close(self) -> None:
        await self.channel.close()
        await self.endpoint.close()


async def swarm(*names: str, host: str = "127.0.0.1") -> dict[str, ControlPeer]:
    """Return listening members that know each other but are not yet connected."""
    blank = {PeerId(name): Contact(host, 0, key_of(name).public) for name in names}
    members = {name: ControlPeer(name, blank) for name in names}
    ports = {name: await members[name].endpoint.listen(host, free_ports(1)[0]) for name in names}
    roster = {PeerId(n): Contact(host, ports[n], key_of(n).public) for n in names}
    for member in members.values():
        member.endpoint.update_roster(roster)
    return members


async def connect(*members: ControlPeer) -> None:
    """Connect members in turn. If two dialed each other, a message could be lost in the switch."""
    for member in members:
        member.channel.connect_all()
        for other in members:
            while other is not member and not are_connected(member, other):
                await asyncio.sleep(0)


def are_connected(one: ControlPeer, other: ControlPeer) -> bool:
    return other.name in one.channel.connected() and one.name in other.channel.connected()


async def close_all(members: dict[str, ControlPeer]) -> None:
    await asyncio.gather(*(member.close() for member in members.values()))


def rejections(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the endpoints' log lines about rejected connections."""
    return [r.getMessage() for r in caplog.records if r.name == "torchbft.net.endpoint"]


@pytest.fixture(autouse=True)
def _log_rejections(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("DEBUG", "torchbft.net.endpoint")


@pytest.fixture(autouse=True)
def _fake_resolver(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fail lookups of ``.invalid`` names without querying DNS."""
    resolve = socket.getaddrinfo

    def getaddrinfo(host: str, *arguments: Any, **options: Any) -> Any:
        if host.endswith(".invalid"):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return resolve(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)


async def until(holds: Callable[[], bool], wake: Callable[[], Awaitable[Any]]) -> None:
    while not holds():
        await wake()


def test_each_pair_of_members_uses_one_connection() -> None:
    async def scenario() -> None:
        members = await swarm("a", "b", "c", "d")
        await connect(*members.values())
        for name, member in members.items():
            member.channel.broadcast(b"from " + name.encode())
        for member in members.values():
            got = {await member.messages.get() for _ in range(3)}
            assert got == {(p, b"from " + p.encode()) for p in members if p != member.name}
            assert set(member.channel.status().values()) == {"connected"}
            assert set(member.channel._live.values()) <= member.channel._links
            assert len(member.channel._live) == 3
        await close_all(members)

    run(scenario)


def test_messages_keep_their_order_and_size() -> None:
    async def scenario() -> None:
        members = await swarm("a", "b")
        await connect(*members.values())
        sizes = [0, 1, 70_000, 2, control.WRITE_BYTES, MAX_CONTROL_BYTES, 3]
        sent = [os.urandom(size) for size in sizes]
        for message in sent:
            members["a"].channel.send(PeerId("b"), message)
        assert [await members["b"].messages.get() for _ in sent] == [("a", m) for m in sent]
        await close_all(members)

    run(scenario)


def test_messages_sent_before_connecting_are_queued() -> None:
    async def scenario() -> None:
        members = await swarm("a", "b")
        members["b"].channel.send(PeerId("a"), b"early")
        members["a"].channel.connect_all()
        assert await members["a"].messages.get() == ("b", b"early")
        await close_all(members)

    run(scenario)


def test_the_higher_name_connects_too_when_the_lower_cannot_dial(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(control, "SECOND_DIALER_DELAY", 0.01)

    async def scenario() -> None:
        members = await swarm("a", "b")
        members["b"].channel.connect_all()
        assert await members["a"].peers.get() == ("b", True)
        await close_all(members)

    run(scenario)


def test_simultaneous_dials_converge_on_one_connection() -> None:
    async def scenario() -> None:
        members = await swarm("a", "b")
        a, b = members["a"], members["b"]
        await asyncio.gather(a.channel._dial(b.name), b.channel._dial(a.name))
        while len(a.channel._links) > 1 or len(b.channel._links) > 1 or not are_connected(a, b):
            await asyncio.sleep(0)
        assert a.channel._live[b.name].dialed
        assert not b.channel._live[a.name].dialed
        for member, other in ((a, b), (b, a)):
            reports = [member.peers.get_nowait() for _ in range(member.peers.qsize())]
            assert reports.count((other.name, True)) <= 2, "at most one for each dial"
            assert reports[-1] == (other.name, True)
        a.channel.send(b.name, b"still there")
        assert await b.messages.get() == ("a", b"still there")
        await close_all(members)

    run(scenario)


def send_setup_upon_connecting(member: ControlPeer) -> None:
    """Send a message for each reported connection and never again, as a node sends its setup."""

    def on_peer(peer: PeerId, connected: bool) -> None:
        if connected:
            member.channel.send(peer, b"my setup")

    member.channel._on_peer = on_peer


def test_a_setup_message_survives_a_replaced_connection() -> None:
    async def scenario() -> None:
        members = await swarm("a", "b")
        a, b = members["a"], members["b"]
        await connect(b, a)
        send_setup_upon_connecting(a)  # only now, as if the first message had been lost
        await a.channel._dial(b.name)
        assert await b.messages.get() == ("a", b"my setup")
        assert a.channel._live[b.name].dialed
        await close_all(members)

    run(scenario)


def test_a_setup_message_survives_a_queue_that_filled_up_before_the_connection() -> None:
    async def scenario() -> None:
        members = await swarm("a", "b")
        a, b = members["a"], members["b"]
        send_setup_upon_connecting(a)
        for _ in range(control.QUEUE_MESSAGES):
            a.channel.send(b.name, b"vote")
        await connect(a, b)
        while await b.messages.get() != ("a", b"my setup"):
            pass
        await close_all(members)

    run(scenario)


def test_a_restarted_member_replaces_its_stale_connection() -> None:
    """The old connection is never closed; it just goes silent."""

    async def scenario() -> None:
        members = await swarm("a", "b")
        a, b = members["a"], members["b"]
        await connect(a, b)
        assert await a.peers.get() == ("b", True)
        stale = b.channel._live[PeerId("a")]
        stale.transport.pause_reading()  # it neither responds nor closes
        again = ControlPeer("b", b.endpoint.roster)
        port = a.endpoint.roster[PeerId("b")].port
        await b.endpoint.close()
        await again.endpoint.listen("127.0.0.1", port)
        again.channel.connect_all()
        assert await a.peers.get() == ("b", False)
        assert await a.peers.get() == ("b", True)
        a.channel.send(PeerId("b"), b"welcome back")
        assert await again.messages.get() == ("a", b"welcome back")
        assert a.channel.connected() == {"b"}
        await again.close()
        await close_all(members)

    run(scenario)


CHILD = """
import asyncio, sys
from torchbft.net.control import ControlChannel
from torchbft.net.endpoint import Contact, Endpoint
from torchbft.net.metering import Meter
from torchbft.primitives.keys import SigningKey
key = lambda name: SigningKey.derive(bytes(32), name)
async def main():
    roster = {"a": Contact("127.0.0.1", int(sys.argv[1]), key("a").public),
              "b": Contact("", 0, key("b").public)}
    endpoint = Endpoint("b", key("b"), roster, run_id=bytes(32), meter=Meter())
    channel = ControlChannel(endpoint, lambda peer, m: channel.send(peer, b"echo " + m))
    channel.connect_all()
    await asyncio.Event().wait()
asyncio.run(main())
"""


def start_child(port: int) -> subprocess.Popen[bytes]:
    return subprocess.Popen([sys.executable, "-c", CHILD, str(port)])


@pytest.mark.slow
def test_a_frozen_process_is_detected_and_a_restarted_one_reconnects(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """SIGSTOP neither sends nor closes anything, so only the missing heartbeats reveal it."""
    monkeypatch.setattr(control, "HEARTBEAT_SECONDS", 0.05)

    async def scenario() -> None:
        members = await swarm("a", "b")
        a = members["a"]
        await members["b"].close()
        a.channel.connect_all()
        child = start_child(a.endpoint.roster[PeerId("a")].port)
        try:
            assert await a.peers.get() == ("b", True)
            child.send_signal(signal.SIGSTOP)
            monkeypatch.setattr(control, "IDLE_SECONDS", 0.3)
            assert await a.peers.get() == ("b", False)
            assert "silent" in a.channel.status()[PeerId("b")]
            monkeypatch.setattr(control, "IDLE_SECONDS", 10.0)
            child.kill()
            child.wait()
            child = start_child(a.endpoint.roster[PeerId("a")].port)
            assert await a.peers.get() == ("b", True)
            a.channel.send(PeerId("b"), b"you again")
            assert await a.messages.get() == ("b", b"echo you again")
        finally:
            child.kill()
            child.wait()
        await a.close()

    run(scenario)


# Non-members, impostors and garbage


def replayed_preamble(dialer: str, listener: str) -> bytes:
    """Return a member's preamble, as an eavesdropper could replay it."""
    return encode_preamble(key_of(dialer), key_of(listener).public, 1)


async def raw_tls(
    member: ControlPeer, context: ssl.SSLContext, hello: bytes
) -> asyncio.StreamReader:
    """Connect to a member with a custom preamble and TLS context."""
    port = member.endpoint._sockets[0].getsockname()[1]
    sock = socket.create_connection(("127.0.0.1", port))
    sock.sendall(hello)
    reader, writer = await asyncio.open_connection(
        sock=sock, ssl=context, server_hostname="torchbft"
    )
    writer.write(frame(HELLO, encode(Hello(WIRE_VERSION, RUN, bytes(16), "outsider"))))
    return reader


async def is_dropped(reader: asyncio.StreamReader) -> bool:
    """Whether the other side closed the connection without sending anything."""
    try:
        return await reader.read(1) == b""
    except OSError:
        return True


@pytest.mark.parametrize("claimed", ["m", "a"])
def test_a_non_member_with_a_well_formed_certificate_is_rejected(
    claimed: str, caplog: pytest.LogCaptureFixture
) -> None:
    """It uses its own key, under its own or a member's name, with the right issuer."""

    async def scenario() -> None:
        members = await swarm("a", "b")
        b = members["b"]
        roster = {name: contact.public for name, contact in b.endpoint.roster.items()}
        context = client_context(PeerId(claimed), key_of("m"), roster, CONTROL)
        assert await is_dropped(await raw_tls(b, context, replayed_preamble("a", "b")))
        while not rejections(caplog):
            await asyncio.sleep(0)
        (line,) = rejections(caplog)
        assert "not in the roster" in line or "TLS" in line
        assert b.channel.connected() == set()
        assert b.peers.empty()
        await close_all(members)

    run(scenario)


def test_a_client_without_a_certificate_is_rejected() -> None:
    async def scenario() -> None:
        members = await swarm("a", "b")
        context = ssl.create_default_context()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        assert await is_dropped(await raw_tls(members["b"], context, replayed_preamble("a", "b")))
        assert members["b"].channel.connected() == set()
        await close_all(members)

    run(scenario)


def test_a_member_cannot_impersonate_another() -> None:
    """c is identified as c when it dials b, and cannot pose as a at a's address."""

    async def scenario() -> None:
        members = await swarm("a", "b", "c")
        a, b, c = (members[name] for name in "abc")
        await connect(b, c)
        c.channel.send(PeerId("b"), b"I am a")
        assert await b.messages.get() == ("c", b"I am a")
        wrong = dict(b.endpoint.roster)
        wrong[PeerId("a")] = Contact(
            "127.0.0.1", wrong[PeerId("c")].port, wrong[PeerId("a")].public
        )
        b.endpoint.update_roster(wrong)
        with pytest.raises(UnreachableError, match="is this a, and is our key"):
            await b.endpoint.dial(PeerId("a"), CONTROL, lambda peer: asyncio.Protocol())
        assert a.channel.connected() <= {"b", "c"}
        await close_all(members)

    run(scenario)


NOISE = [
    b"",
    b"GET / HTTP/1.1\r\n\r\n",
    b"\x16\x03\x01\x00\x05hello",
    b"\x16" * 4096,
    encode_preamble(key_of("m"), key_of("a").public, 1),
    encode_preamble(key_of("b"), key_of("b").public, 1),
    replayed_preamble("b", "a")[:-1] + b"\0",
    b"torchbft-clear/1" + bytes(64),
    bytes(range(256)) * 64,
]


def test_garbage_at_the_port_does_not_affect_members(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        members = await swarm("a", "b")
        a = members["a"]
        port = a.endpoint.roster[PeerId("a")].port
        for noise in NOISE:
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(noise)
            writer.write_eof()
            with contextlib.suppress(OSError):
                await reader.read()
            writer.close()
        while len(rejections(caplog)) < len(NOISE):
            await asyncio.sleep(0)
        for member in members.values():
            member.channel.connect_all()
        assert await a.peers.get() == ("b", True)
        await close_all(members)

    run(scenario)


@pytest.mark.parametrize("kind", ["silent", "noisy", "half", "recorded"])
def test_a_flood_of_non_members_does_not_evict_a_members_handshake(
    monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """That holds even for connections that replay another member's preamble."""
    monkeypatch.setattr("torchbft.net.admission.MAX_PENDING", 4)
    monkeypatch.setattr("torchbft.net.admission.PENDING_PER_MEMBER", 2)
    hello = replayed_preamble("c", "a")
    text = {"silent": b"", "noisy": b"\x16" * 500, "half": hello[:50], "recorded": hello}[kind]

    async def scenario() -> None:
        members = await swarm("a", "b", "c")
        endpoint = members["a"].endpoint
        port = endpoint.roster[PeerId("a")].port
        in_flight = await asyncio.open_connection("127.0.0.1", port)
        in_flight[1].write(replayed_preamble("b", "a"))
        while not endpoint._limiters.direct._by_member.get(key_of("b").public):
            await asyncio.sleep(0)
        (slot,) = endpoint._limiters.direct._by_member[key_of("b").public]
        outsiders = []
        for _ in range(40):
            outsiders.append(await asyncio.open_connection("127.0.0.1", port))
            outsiders[-1][1].write(text)
        members["b"].channel.connect_all()
        b = members["b"]
        await until(lambda: "a" in b.channel.connected(), b.peers.get)
        assert not slot.done(), "the first handshake keeps its slot"
        assert len(endpoint._limiters.direct._anonymous) <= 4
        assert all(len(slots) <= 2 for slots in endpoint._limiters.direct._by_member.values())
        for _, writer in [in_flight, *outsiders]:
            writer.close()
        await close_all(members)

    run(scenario)


def test_silent_connections_do_not_lock_members_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """There are more silent connections than slots, so the oldest are evicted."""
    monkeypatch.setattr("torchbft.net.admission.MAX_PENDING", 4)

    async def scenario() -> None:
        members = await swarm("a", "b")
        port = members["a"].endpoint.roster[PeerId("a")].port
        silent = [await asyncio.open_connection("127.0.0.1", port) for _ in range(12)]
        for member in members.values():
            member.channel.connect_all()
        assert await members["a"].peers.get() == ("b", True)
        assert len(members["a"].endpoint._limiters.direct._anonymous) <= 4
        for _, writer in silent:
            writer.close()
        await close_all(members)

    run(scenario)


# Protocol violations


async def send_raw(members: dict[str, ControlPeer], data: bytes, name: str = "b") -> None:
    """Open a control connection from a real member to a, and send raw bytes."""

    class Sender(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            transport.write(data)  # type: ignore[attr-defined]

    await members[name].endpoint.dial(PeerId("a"), CONTROL, lambda peer: Sender())


HELLO_FRAME = frame(HELLO, encode(Hello(WIRE_VERSION, RUN, bytes(16), "rogue")))


@pytest.mark.parametrize(
    ("data", "fault", "reason"),
    [
        (
            HELLO_FRAME + HEADER.pack(MESSAGE, MAX_CONTROL_BYTES + 1),
            Fault.OVERSIZED,
            "4194305 bytes",
        ),
        (HELLO_FRAME + HEADER.pack(MESSAGE, 2**32 - 1), Fault.OVERSIZED, "4194304"),
        (HEADER.pack(HELLO, 2**31), Fault.OVERSIZED, "256"),
        (HELLO_FRAME + HEADER.pack(77, 0), None, "kind 77"),
        (HELLO_FRAME + HELLO_FRAME, None, "second hello"),
        (frame(MESSAGE, b"before hello"), None, "before the hello"),
        (frame(HELLO, b"\xc1"), None, "Hello"),
        (
            frame(HELLO, encode(Hello(WIRE_VERSION, b"\1" * 32, bytes(16), "x"))),
            None,
            "different run file",
        ),
        (frame(HELLO, encode(Hello(9, RUN, bytes(16), "x"))), None, "wire version 9"),
    ],
)
def test_a_protocol_violation_disconnects_the_member_with_a_reason(
    data: bytes, fault: Fault | None, reason: str
) -> None:
    async def scenario() -> None:
        members = await swarm("a", "b")
        a = members["a"]
        await send_raw(members, data)
        peer, found, text = await a.faults.get()
        assert (peer, found) == ("b", fault)
        assert reason in text
        assert reason in a.channel.status()[PeerId("b")]
        assert a.channel.connected() == set()
        assert a.messages.empty()
        await close_all(members)

    run(scenario)


def test_a_connection_that_was_opened_beforehand_does_not_escape_the_cooldown(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(control, "COOLDOWN_SECONDS", LIMIT)

    async def scenario() -> None:
        members = await swarm("a", "b")
        a = members["a"]
        spare: list[asyncio.Transport] = []

        class Silent(asyncio.Protocol):
            connection_made = spare.append

        await members["b"].endpoint.dial(a.name, CONTROL, lambda peer: Silent())
        while not a.channel._links:
            await asyncio.sleep(0)
        await send_raw(members, frame(MESSAGE, b"before hello"))
        await a.faults.get()
        spare[0].write(HELLO_FRAME + frame(MESSAGE, b"back already"))
        while a.channel._links and a.messages.empty():
            await asyncio.sleep(0)
        assert a.messages.empty()
        assert a.peers.empty()
        await close_all(members)

    run(scenario)


def test_both_sides_report_a_run_file_mismatch() -> None:
    async def scenario() -> None:
        members = await swarm("a", "b")
        await members["b"].close()
        other = ControlPeer("b", members["a"].endpoint.roster, run_id=b"\7" * 32)
        other.channel.connect_all()
        await other.faults.get()
        assert "different run file" in other.channel.status()[PeerId("a")]
        await other.close()
        await members["a"].close()

    run(scenario)


def test_a_flood_is_throttled_and_other_peers_are_still_heard(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(control, "MESSAGES_BURST", 10.0)

    async def scenario() -> None:
        members = await swarm("a", "b", "c")
        a = members["a"]
        await send_raw(members, HELLO_FRAME + frame(MESSAGE, b"x") * 50_000)
        await connect(a, members["c"])
        members["c"].channel.send(PeerId("a"), b"me too")
        while (await a.messages.get())[0] != "c":
            pass
        assert "b" in a.channel.connected()
        assert a.messages.qsize() < 50_000
        await close_all(members)

    run(scenario)


def test_throttling_is_per_peer_not_per_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(control, "MESSAGES_BURST", 10.0)
    monkeypatch.setattr(control, "MESSAGES_PER_SECOND", 1e-6)

    async def scenario() -> None:
        members = await swarm("a", "b")
        channel = members["a"].channel
        await send_raw(members, HELLO_FRAME + frame(MESSAGE, b"x") * 20)
        for _ in range(20):
            await members["a"].messages.get()
        next(iter(channel._links)).abort("cut")
        await until(lambda: not channel.connected(), members["a"].peers.get)
        await send_raw(members, HELLO_FRAME + frame(MESSAGE, b"y"))
        assert await members["a"].messages.get() == ("b", b"y")
        (again,) = channel._links
        assert not again.transport.is_reading(), "the debt carries over"
        await close_all(members)

    run(scenario)


def test_a_peer_over_its_cpu_share_is_not_read_from() -> None:
    """Even a few messages can be expensive, because each forged signature is verified."""

    async def scenario() -> None:
        members = await swarm("a", "b", "c")
        channel = members["a"].channel
        assert channel.charge(PeerId("c"), control.CPU_BURST) == 0.0
        assert channel.charge(PeerId("b"), 1e6) > 0.0
        for name in "bc":
            await send_raw(members, HELLO_FRAME + frame(MESSAGE, b"x"), name)
            assert await members["a"].messages.get() == (name, b"x")
        reading = {link.peer: link.transport.is_reading() for link in channel._links}  # type: ignore[union-attr]
        assert reading == {"b": False, "c": True}
        await close_all(members)

    run(scenario)


def test_the_queue_to_a_peer_that_does_not_read_is_bounded() -> None:
    async def scenario() -> None:
        members = await swarm("a", "b")
        a, b = members["a"], members["b"]
        await connect(a, b)
        transport = b.channel._live[PeerId("a")].transport
        transport.pause_reading()
        message = bytes(MAX_CONTROL_BYTES // 4)
        outbox = a.channel._peers[PeerId("b")].outbox
        while outbox._bytes + len(message) <= control.QUEUE_BYTES:
            a.channel.send(PeerId("b"), message)
            await asyncio.sleep(0)
        full = outbox._bytes
        a.channel.send(PeerId("b"), message)
        assert outbox._bytes == full <= control.QUEUE_BYTES
        transport.resume_reading()
        assert await b.messages.get() == ("a", message)
        await close_all(members)

    run(scenario)


def test_oversized_messages_and_invalid_rosters_raise() -> None:
    async def scenario() -> None:
        members = await swarm("a", "b")
        a = members["a"]
        for use in (lambda m: a.channel.send(PeerId("b"), m), a.channel.broadcast):
            with pytest.raises(MisuseError):
                use(bytes(MAX_CONTROL_BYTES + 1))
        with raises(MisuseError, "not-a-member"):
            Endpoint(PeerId("z"), key_of("z"), a.endpoint.roster, run_id=RUN, meter=Meter())
        twins = {PeerId(name): Contact("", 0, key_of("a").public) for name in "ab"}
        with raises(MisuseError, "duplicate-key"):
            Endpoint(PeerId("a"), key_of("a"), twins, run_id=RUN, meter=Meter())
        await close_all(members)

    run(scenario)


def test_roster_changes_keep_the_other_connections() -> None:
    """A new member is one more roster entry. No certificates are distributed."""

    async def scenario() -> None:
        members = await swarm("a", "b")
        a, b = members["a"], members["b"]
        await connect(a, b)
        await a.peers.get()
        kept = a.channel._live[PeerId("b")]
        roster = {**a.endpoint.roster, PeerId("c"): Contact("", 0, key_of("c").public)}
        c = members["c"] = ControlPeer("c", roster)
        for member in (a, b):
            member.endpoint.update_roster(roster)
            member.channel.connect_all()
        c.channel.connect_all()
        assert await a.peers.get() == ("c", True)
        assert a.channel._live[PeerId("b")] is kept
        a.endpoint.update_roster({n: r for n, r in roster.items() if n != "c"})
        a.channel.connect_all()
        assert await a.peers.get() == ("c", False)
        assert a.channel._live[PeerId("b")] is kept
        await close_all(members)

    run(scenario)


# Addresses


def has_ipv6() -> bool:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


needs_ipv6 = pytest.mark.skipif(not has_ipv6(), reason="no IPv6 on this machine")


@pytest.mark.parametrize(
    "host", ["127.0.0.1", pytest.param("::1", marks=needs_ipv6), "localhost", "127.0.1.1"]
)
def test_ipv4_ipv6_and_host_names_work(host: str) -> None:
    async def scenario() -> None:
        members = await swarm("a", "b", host=host)
        for member in members.values():
            member.channel.connect_all()
        assert await members["a"].peers.get() == ("b", True)
        await close_all(members)

    run(scenario)


def link_local() -> str | None:
    """Return an IPv6 link-local address of this machine with its scope, if there is one."""
    table = Path("/proc/net/if_inet6")
    for line in table.read_text().splitlines() if table.exists() else ():
        digits, _, _, scope, _, device = line.split()
        if scope == "20":
            return ":".join(digits[i : i + 4] for i in range(0, 32, 4)) + f"%{device}"
    return None


@pytest.mark.skipif(link_local() is None, reason="no IPv6 link-local address on this machine")
def test_an_ipv6_link_local_address_with_a_scope_works() -> None:
    async def scenario() -> None:
        members = await swarm("a", "b", host=link_local() or "")
        for member in members.values():
            member.channel.connect_all()
        assert await members["a"].peers.get() == ("b", True)
        await close_all(members)

    run(scenario)


@needs_ipv6
@pytest.mark.parametrize("listen", ["", "*", "::"])
def test_a_wildcard_address_accepts_ipv4_and_ipv6_on_one_port(listen: str) -> None:
    async def scenario() -> None:
        roster = {PeerId(n): Contact("", 0, key_of(n).public) for n in "abc"}
        a = ControlPeer("a", roster)
        port = await a.endpoint.listen(listen, 0)
        a.endpoint.update_roster(roster | {a.name: Contact("::1", port, key_of("a").public)})
        members = {"a": a}
        for name, host in (("b", "127.0.0.1"), ("c", "::1")):
            theirs = {**roster, PeerId("a"): Contact(host, port, key_of("a").public)}
            members[name] = ControlPeer(name, theirs)
            members[name].channel.connect_all()
        arrived = {await a.peers.get() for _ in "bc"}
        assert arrived == {("b", True), ("c", True)}
        await close_all(members)

    run(scenario)


def test_a_port_in_use_names_the_process_that_holds_it() -> None:
    async def scenario() -> None:
        members = await swarm("a")
        port = members["a"].endpoint.roster[PeerId("a")].port
        with raises(ConfigError, "port-in-use") as caught:
            await members["a"].endpoint.listen("127.0.0.1", port)
        assert f"127.0.0.1:{port}" in str(caught.value)
        assert f"process {os.getpid()} " in str(caught.value)
        assert "--listen" in caught.value.hint
        await close_all(members)

    run(scenario)


@pytest.mark.parametrize(
    ("host", "code"),
    [("no-such-host.invalid", "unresolved-host"), ("192.0.2.1", "cannot-listen")],
)
def test_listening_on_a_foreign_address_fails_with_the_address(host: str, code: str) -> None:
    async def scenario() -> None:
        members = await swarm("a")
        with raises(ConfigError, code) as caught:
            await members["a"].endpoint.listen(host, 0)
        assert host in str(caught.value)
        await close_all(members)

    run(scenario)


def test_dial_errors_name_their_cause() -> None:
    async def scenario() -> None:
        members = await swarm("a", "b", "c", "d")
        a = members["a"]
        (free,) = free_ports(1)
        roster = dict(a.endpoint.roster)
        for name, host, port in (
            ("b", "127.0.0.1", free),
            ("c", "no-such-host.invalid", 1),
            ("d", "", 0),
        ):
            roster[PeerId(name)] = Contact(host, port, key_of(name).public)
        a.endpoint.update_roster(roster)
        for name, words in (
            ("b", f"b at 127.0.0.1:{free}: connection refused"),
            ("c", "does not resolve"),
            ("d", "must dial us"),
        ):
            with pytest.raises(UnreachableError, match=words):
                await a.endpoint.dial(PeerId(name), CONTROL, lambda peer: asyncio.Protocol())
        await close_all(members)

    run(scenario)


def test_a_dialer_that_is_not_in_the_roster_learns_why() -> None:

    async def scenario() -> None:
        members = await swarm("a", "b")
        roster = dict(members["a"].endpoint.roster)
        roster[PeerId("m")] = Contact("", 0, key_of("m").public)
        outsider = ControlPeer("m", roster)
        outsider.channel.connect_all()
        while "is our key in its roster" not in outsider.channel.status()[PeerId("a")]:
            await asyncio.sleep(0)
        assert outsider.peers.empty()
        await outsider.close()
        await close_all(members)

    run(scenario)


# Metering


def test_metered_bytes_include_tls_overhead() -> None:
    async def scenario() -> None:
        members = await swarm("a", "b")
        a, b = members["a"], members["b"]
        await connect(a, b)
        before, theirs_before = a.meter.total(Plane.CONTROL), b.meter.total(Plane.CONTROL)
        a.channel.send(PeerId("b"), bytes(100_000))
        await b.messages.get()
        after, theirs = a.meter.total(Plane.CONTROL), b.meter.total(Plane.CONTROL)
        assert 100_005 < theirs.received - theirs_before.received < 102_000
        assert after.sent - before.sent > 100_005, "retransmissions count as sent"
        await close_all(members)
        assert a.meter.total(Plane.CONTROL).sent >= after.sent
        assert a.meter.total(Plane.PAYLOAD).sent == 0

    run(scenario)


def test_congestion_control_is_set_on_each_socket() -> None:
    async def scenario() -> None:
        roster = {PeerId(n): Contact("127.0.0.1", 0, key_of(n).public) for n in "ab"}
        meter = Meter()
        for name in ("reno", "no-such-control"):
            endpoint = Endpoint(
                PeerId("a"), key_of("a"), roster, run_id=RUN, meter=meter, congestion=name
            )
            if name == "reno":
                port = await endpoint.listen("127.0.0.1", 0)
                b = ControlPeer(
                    "b", {**roster, PeerId("a"): Contact("127.0.0.1", port, key_of("a").public)}
                )
                a = ControlChannel(endpoint, lambda peer, message: None)
                b.channel.connect_all()
                assert await b.peers.get() == ("a", True)
                sock = a._live[PeerId("b")].transport.get_extra_info("socket")
                assert get_congestion_control(sock) == "reno"
                await a.close()
                await b.close()
            else:
                with pytest.raises(ConfigError, match="no-such-control"):
                    await endpoint.listen("127.0.0.1", 0)
            await endpoint.close()

    run(scenario)


def test_a_farewell_with_invalid_text_closes_the_connection() -> None:
    """The peer's reason is bounded and only displayed, never interpreted."""

    async def scenario() -> None:
        members = await swarm("a", "b")
        a = members["a"]
        await send_raw(members, HELLO_FRAME + frame(BYE, b"\xff" * 256))
        assert await a.peers.get() == ("b", True)
        assert await a.peers.get() == ("b", False)
        await close_all(members)

    run(scenario)
