"""Members that meet at relays: who is served, and what a faulty relay or member can do."""

import asyncio
import socket
from contextlib import AsyncExitStack

import pytest
from msgspec.structs import replace

from small_runs import run_among
from torchbft.net import sockets
from torchbft.net.control import ControlChannel
from torchbft.net.endpoint import Contact, Endpoint
from torchbft.net.metering import Meter
from torchbft.net.payloads.plane import DataPlane
from torchbft.net.ports import free_ports
from torchbft.net.proxy import HopError
from torchbft.net.relay import client, messages, pipe
from torchbft.net.relay.client import Callee, RelayClient, RelayRejectedError
from torchbft.net.relay.messages import RelayResult, receive_bytes
from torchbft.net.relay.server import RelayServer
from torchbft.net.routes import DIRECT
from torchbft.net.tasks import TaskSet
from torchbft.primitives import wire
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import MAX_ROSTER
from torchbft.storage.payloads import PayloadStore

DATA = bytes(range(256)) * 10_000


def key(name):
    return SigningKey.derive(bytes(32), name)


def signed_run(*names):
    run = run_among(names, identity=key, voting=lambda name: key(f"{name} votes"))
    return run.signed(names[0], key(names[0]))


RUN = signed_run("a", "b", "c")


async def until(holds):
    while not holds():
        await asyncio.sleep(0.005)


class FaultyRelay(RelayServer):
    """Passes on only the messages that ``passes`` accepts, each after ``delay``."""

    delay = 0.0

    def passes(self, message):
        return True

    async def _forward(self, source, sink):
        while True:
            message = await receive_bytes(source)
            if self.passes(message):
                await asyncio.sleep(self.delay)
                await sink.send(message)


class World(AsyncExitStack):
    def __init__(self):
        super().__init__()
        self.tasks = TaskSet()
        self.relays = []

    async def relay(self, kind=RelayServer, limit=64, path=""):
        sock = socket.create_server(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{sock.getsockname()[1]}"
        relay = kind(url + path, [key("a").public], limit)
        relay.url = url
        relay.server = await self.enter_async_context(await relay.serve(sock))
        self.push_async_callback(self.tasks.cancel)
        self.relays.append(relay)
        return relay

    def client(self, name):
        return RelayClient(self.relays[0].url, key(name), self.tasks)

    async def listener(self, name, knows="abc", guests=""):
        """Listen, and return the queue of accepted sockets."""
        accepted = asyncio.Queue()
        callee = Callee(
            RUN,
            lambda: [key(other).public for other in knows],
            lambda public: public in [key(guest).public for guest in guests],
            lambda sock, _: accepted.put_nowait(self.enter_context(sock)),
            print,
        )
        self.tasks.spawn(self.client(name).listen(callee))
        await until(lambda: key(name).public in self.relays[0]._listeners)
        return accepted

    async def dial(self, caller, member):
        return self.enter_context(await self.client(caller).dial(key(member).public))

    async def member(self, name, address_of_a=("", 0)):
        roster = {
            "a": Contact(*address_of_a, key("a").public),
            "b": Contact("", 0, key("b").public),
        }
        urls = [relay.url for relay in self.relays]
        endpoint = Endpoint(name, key(name), roster, run_id=RUN.run_id, meter=Meter(), relays=urls)
        self.push_async_callback(endpoint.close)
        received = []
        control = ControlChannel(endpoint, lambda _, message: received.append(message))
        control.received = received
        self.push_async_callback(control.close)
        endpoint.listen_at_relays(RUN, print)
        await until(lambda: all(key(name).public in relay._listeners for relay in self.relays))
        return control


def play(scenario):
    async def main():
        async with asyncio.timeout(60), World() as world:
            await scenario(world)

    asyncio.run(main())


async def result_of(request):
    try:
        await request
    except RelayRejectedError as error:
        return error.result
    return RelayResult.OK


async def deliver(sender, receiver, message):
    while message not in receiver.received:
        sender.broadcast(message)
        await asyncio.sleep(0.05)


async def carries(near, far):
    near.send(b"x" * 1000)
    return bool(await asyncio.get_running_loop().sock_recv(far, 1000))


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(pipe, "LAG_SECONDS", 1.0)
    monkeypatch.setattr(pipe, "REPORT_SECONDS", 0.05)
    monkeypatch.setattr(client, "PING_SECONDS", 0.05)


@pytest.mark.parametrize("encrypt", [True, False])
def test_a_payload_passes_and_is_unreadable_unless_the_run_says_so(tmp_path, encrypt):
    seen = []

    async def scenario(world):
        relay = await world.relay(FaultyRelay)
        relay.passes = lambda message: seen.append(message) or True
        stores = [PayloadStore(tmp_path / name) for name in "ab"]
        planes = []
        for name, store in zip("ab", stores, strict=True):
            endpoint = (await world.member(name)).endpoint
            planes.append(
                DataPlane(endpoint, store, encrypt=encrypt, max_payload=len(DATA), on_stored=print)
            )
            world.push_async_callback(planes[-1].close)
        root = stores[0].put(DATA, 0)
        planes[1].fetch(root, len(DATA), ["a"], (0, "a"))
        await until(lambda: stores[1].has(root))

    play(scenario)
    assert (DATA[:512] in b"".join(seen)) != encrypt


@pytest.mark.parametrize("is_open", [True, False])
def test_an_address_is_used_if_it_can_be_reached(is_open):
    async def scenario(world):
        relay = await world.relay()
        address = "127.0.0.1", free_ports(1)[0]
        a, b = [await world.member(name, address) for name in "ab"]
        if is_open:
            await a.endpoint.listen(*address)
        a.connect_all()
        b.connect_all()
        await deliver(a, b, b"hello")
        assert b.endpoint.routes.taken == {key("a").public: DIRECT if is_open else relay.url}
        assert not a.endpoint.routes.taken

    play(scenario)


@pytest.mark.parametrize("fault", ["stops", "withholds everything", "withholds large messages"])
def test_members_switch_to_the_other_relay(impatient, fault):
    async def scenario(world):
        first = await world.relay(FaultyRelay)
        second = await world.relay()
        a, b = [await world.member(name) for name in "ab"]
        a.connect_all()
        await deliver(a, b, b"before")
        if fault == "stops":
            first.server.close()
            await first.server.wait_closed()
        first.passes = lambda message: "large" in fault and len(message) < 4000
        await deliver(a, b, bytes(8000))
        assert any(second.url in member.endpoint.routes.taken.values() for member in (a, b))

    play(scenario)


def test_a_tunnel_that_falls_behind_is_closed_although_reports_keep_coming(impatient):
    async def scenario(world):
        relay = await world.relay(FaultyRelay)
        accepted = await world.listener("a")
        near = await world.dial("b", "a")
        assert await carries(near, await accepted.get())
        relay.delay = 0.2
        assert await asyncio.get_running_loop().sock_recv(near, 1) == b""

    play(scenario)


def test_only_members_and_those_they_vouch_for_may_listen(impatient):
    async def scenario(world):
        relay = await world.relay()
        forged = replace(signed_run("a", "x"), signatures=RUN.signatures)
        for run in (RUN, signed_run("x"), forged):
            assert await result_of(world.client("x").test(run)) == RelayResult.NOT_SERVED
        await world.listener("b", knows="abx")
        await until(lambda: relay._listeners[key("b").public].vouched)
        await world.listener("x", knows="xy")
        await world.dial("y", "x")  # so x has sent its list
        assert await result_of(world.client("y").test(RUN)) == RelayResult.NOT_SERVED

    play(scenario)


def test_only_members_and_guests_get_a_tunnel():
    async def scenario(world):
        await world.relay()
        await world.listener("a", guests="g")
        assert await result_of(world.dial("g", "a")) == RelayResult.OK
        assert await result_of(world.dial("x", "a")) == RelayResult.DECLINED
        assert await result_of(world.dial("a", "b")) == RelayResult.ABSENT
        results = [await result_of(world.dial("b", "a")) for _ in range(17)]
        assert results == [RelayResult.OK] * 16 + [RelayResult.BUSY]

    play(scenario)


def test_a_greeting_for_another_relay_is_rejected():
    async def scenario(world):
        await world.relay(path="/other")
        assert await result_of(world.client("a").test(RUN)) == RelayResult.WRONG_URL

    play(scenario)


def test_neither_strangers_nor_a_member_with_accomplices_crowd_others_out():
    async def scenario(world):
        relay = await world.relay(limit=16)
        accepted = await world.listener("a")
        near = await world.dial("b", "a")
        await world.listener("c", guests="mnopqrstuvwxyz")
        for accomplice in "mnopqrstuvwxyz":
            await world.dial(accomplice, "c")
        for _ in range(50):
            world.enter_context(socket.create_connection(relay.server.sockets[0].getsockname()))
        await world.dial("b", "a")
        assert len(relay._accounts._owners) <= 16
        assert await carries(near, await accepted.get())

    play(scenario)


def test_invented_runs_crowd_nobody_out_and_fill_no_table(monkeypatch):
    monkeypatch.setattr("torchbft.net.relay.server.REMEMBERED_KEYS", 8)

    async def scenario(world):
        relay = await world.relay(limit=16)
        accepted = await world.listener("b")
        await world.listener("c")
        near = await world.dial("c", "b")
        for name in (f"x{number}" for number in range(30)):
            request = client._listen_request(signed_run("a", "b", name))
            async with world.client(name)._request(request) as connection:
                world.callback(connection.transport.abort)
        assert await carries(near, await accepted.get())
        assert await carries(await world.dial("c", "b"), await accepted.get())
        assert len(relay._runs[key("a").public]) <= 8 + 3

    play(scenario)


def test_a_member_that_does_not_listen_pays_for_its_own_tunnels():
    async def scenario(world):
        relay = await world.relay()
        await world.listener("b")
        await world.dial("c", "b")
        assert relay._accounts.load((key("a").public, RUN.run_id, key("c").public))[-1] == 2

    play(scenario)


def test_members_go_on_to_a_run_that_the_founder_has_not_signed():
    async def scenario(world):
        await world.relay()
        assert (
            await result_of(world.client("c").test(signed_run("b", "c"))) == RelayResult.NOT_SERVED
        )
        await world.listener("b")
        assert await result_of(world.client("c").test(signed_run("b", "c"))) == RelayResult.OK

    play(scenario)


@pytest.mark.parametrize(("status", "named"), [(302, "to https://login.test/ "), (401, "password")])
def test_a_web_servers_answer_is_named(monkeypatch, status, named):
    def answer(connection, _):
        response = connection.respond(status, "")
        response.headers["Location"] = "https://login.test/?token=1"
        return response

    async def scenario(world):
        await world.relay()
        with pytest.raises(HopError, match=named):
            await world.client("a").test(RUN)

    monkeypatch.setattr("torchbft.net.relay.server._answer_plain_request", answer)
    play(scenario)


def test_a_newcomer_does_not_crowd_out_another(impatient):
    async def scenario(world):
        relay = await world.relay(limit=12)
        accepted = await world.listener("a", knows="axy")
        near = await world.dial("x", "a")
        for _ in range(12):
            await world.dial("y", "a")
        assert await carries(near, await accepted.get())
        assert len(relay._accounts._owners) <= 12

    play(scenario)


def test_a_relay_that_withholds_does_not_win_by_answering_first(impatient, monkeypatch):
    monkeypatch.setattr(sockets, "HEAD_START_SECONDS", 0.01)

    class Distant(RelayServer):
        async def _dial(self, *arguments):
            await asyncio.sleep(0.3)
            await super()._dial(*arguments)

    async def scenario(world):
        (await world.relay(FaultyRelay)).passes = lambda message: len(message) < 4000
        second = await world.relay(Distant)
        a, b = [await world.member(name) for name in "ab"]
        a.connect_all()
        await deliver(a, b, bytes(8000))
        assert any(second.url in member.endpoint.routes.taken.values() for member in (a, b))

    play(scenario)


@pytest.mark.parametrize("frame", [b"\x89\x00", b"\x8a\x00"], ids=["pings", "pongs"])
def test_a_relay_that_floods_is_cut_off(frame):
    class Flooding(RelayServer):
        count = 1

        async def _listen(self, connection, *arguments):
            connection.admit()
            connection.transport.write(frame * self.count)
            await super()._listen(connection, *arguments)

    async def scenario(world):
        relay = await world.relay(Flooding)
        await world.client("a").test(RUN)
        relay.count = 1000
        with pytest.raises(HopError, match="broke"):
            await world.client("a").test(RUN)

    play(scenario)


def test_a_malformed_redirect_is_an_ordinary_failure(monkeypatch):
    def redirect(connection, _):
        response = connection.respond(302, "")
        response.headers["Location"] = "/a"
        response.headers["Location"] = "/b"
        return response

    async def scenario(world):
        await world.relay()
        with pytest.raises(HopError, match="WebSocket"):
            await world.client("a").test(RUN)

    monkeypatch.setattr("torchbft.net.relay.server._answer_plain_request", redirect)
    play(scenario)


def test_the_largest_run_fits_in_a_request():
    run = signed_run(*(f"{number:032}" for number in range(MAX_ROSTER)))
    request = messages.Listen(run.hashed_bytes, ((bytes(32), bytes(64)),) * MAX_ROSTER)
    assert len(wire.encode(request)) < messages.MAX_MESSAGE_BYTES
