"""Emulate ordinary internet connections between processes on one machine.

Each host is a network namespace whose only link is a TUN device. One process forwards the packets
between the devices, with a rate limit and a queue in each direction of each link, a delay, and
random loss. A host behind NAT is a second namespace, behind a router that masquerades it and drops
incoming connections.

Requires Linux, root, ``ip`` and for NAT ``nft``, but not ``netem``. The namespaces have no names
and no link to the machine's own network, and they disappear with their last process.
"""

from __future__ import annotations

import ctypes
import fcntl
import heapq
import itertools
import os
import random
import select
import shutil
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

from torchbft.net.metering import set_congestion_control

CLONE_NEWNET = 0x40000000
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
DESTINATION = slice(16, 20)
"""The destination address in an IPv4 header."""
BATCH = 64
"""Packets read from one device before moving on to the next."""
ROUTER, HIDDEN = "192.168.1.1", "192.168.1.2"
FIREWALL = """
table ip router {
    chain out { type nat hook postrouting priority 100; oifname "wan" masquerade; }
    chain in { type filter hook input priority 0; policy drop; }
    chain through {
        type filter hook forward priority 0; policy drop;
        ct state established,related accept
        iifname "lan" ct state new accept
    }
}
"""


@dataclass(frozen=True)
class Link:
    """A host's connection.

    Attributes:
        delay: One-way seconds between any two hosts.
        bits_per_second: The rate of the uplink, and of the downlink.
        loss: The probability that a packet is dropped on its way.
        queue: Seconds of packets that can wait in each direction. Further ones are dropped.
        mtu: The largest packet, in bytes.
    """

    delay: float = 0.05
    bits_per_second: float = 100e6
    loss: float = 0.01
    queue: float = 0.1
    mtu: int = 1500

    @classmethod
    def delay_only(cls, seconds: float) -> Link:
        """Return a link without loss or a rate limit. Large packets keep the forwarding cheap."""
        return cls(seconds, bits_per_second=float("inf"), loss=0.0, mtu=65_000)


def address(number: int, *, is_changed: bool = False) -> str:
    """Return the public address of a host, or the other one that its router can change to."""
    return f"10.78.{is_changed:d}.{number + 1}"


def support_error(*, nat: bool = True) -> str:
    """Return why this machine cannot emulate the network, or an empty string."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "network namespaces need Linux and root"
    if not os.path.exists("/dev/net/tun"):
        return "this kernel has no /dev/net/tun"
    tools = ("ip", "nft") if nat else ("ip",)
    if missing := [tool for tool in tools if shutil.which(tool) is None]:
        return f"the network needs {' and '.join(missing)}; install iproute2 and nftables"
    try:
        os.close(_new_namespace())
    except OSError as error:
        return f"cannot create a network namespace: {error}"
    return ""


class WideAreaNetwork:
    """``hosts`` namespaces, of which those in ``behind_nat`` can only dial out.

    The links of ``hubs`` have no rate limit. Create it before any thread, and use it as a context
    manager.
    """

    def __init__(
        self, hosts: int, link: Link, behind_nat: Collection[int] = (), hubs: Collection[int] = ()
    ) -> None:
        self._public = [_new_namespace() for _ in range(hosts)]
        self._hidden = {number: _new_namespace() for number in behind_nat}
        devices = [
            _inside(self._public[n], _open_device, address(n), link.mtu) for n in range(hosts)
        ]
        for number, hidden in self._hidden.items():
            _inside(self._public[number], _set_up_router, hidden)
            commands = (f"addr add {HIDDEN}/24 dev lan", "link set lan up")
            _inside(hidden, _ip, "link set lo up", *commands, f"route add default via {ROUTER}")
        closed, self._alive = os.pipe()
        self._forwarder = os.fork()
        if self._forwarder == 0:
            os.close(self._alive)
            _forward(devices, link, closed, unlimited={devices[number] for number in hubs})
        for descriptor in (closed, *devices):
            os.close(descriptor)

    def __enter__(self) -> WideAreaNetwork:
        return self

    def __exit__(self, *exception: object) -> None:
        with suppress(OSError):
            os.write(self._alive, b"x")
        os.waitpid(self._forwarder, 0)
        for descriptor in (self._alive, *self._public, *self._hidden.values()):
            os.close(descriptor)

    def namespace(self, number: int) -> int:
        """Return the file descriptor of a host's namespace."""
        return self._hidden.get(number, self._public[number])

    def enter(self, number: int) -> None:
        """Move this thread, and the threads and processes that it starts later, into a host."""
        _libc("setns", self.namespace(number), CLONE_NEWNET)

    def socket(self, number: int) -> socket.socket:
        """Return a new TCP socket of a host."""
        return _inside(self.namespace(number), socket.socket)

    def reset_router(self, number: int, *, is_changed: bool) -> None:
        """Make a router silently forget all connections, and optionally use its other address."""
        new = address(number, is_changed=is_changed)
        _inside(self._public[number], _ip, "addr flush dev wan", f"addr add {new}/16 dev wan")


def probe(net: WideAreaNetwork, congestion: str, seconds: float = 6.0) -> dict[str, float] | None:
    """Measure one connection from the second host to the first. None if the algorithm is absent."""
    with net.socket(0) as server, net.socket(1) as client:
        if not set_congestion_control(client, congestion):
            return None
        server.bind((address(0), 0))
        server.listen()
        began = time.monotonic()
        client.connect(server.getsockname())
        connected, received = time.monotonic(), 0
        client.setblocking(False)
        with server.accept()[0] as accepted:
            while time.monotonic() < connected + seconds:
                readable, writable, _ = select.select([accepted], [client], [], 0.1)
                received += len(accepted.recv(1 << 20)) if readable else 0
                if writable:
                    client.send(bytes(1 << 20))
    return {
        "handshake_ms": 1e3 * (connected - began),
        "mbit_per_second": received / seconds / 125e3,
    }


def _libc(call: str, *arguments: int) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), call)(*arguments) != 0:
        raise OSError(ctypes.get_errno(), f"{call}: {os.strerror(ctypes.get_errno())}")


def _new_namespace() -> int:
    def create() -> int:
        _libc("unshare", CLONE_NEWNET)
        return os.open("/proc/thread-self/ns/net", os.O_RDONLY)

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(create).result()


def _inside[T](namespace: int, function: Callable[..., T], *arguments: object) -> T:
    """Call a function in a namespace. A thread of its own keeps the caller where it is."""

    def call() -> T:
        _libc("setns", namespace, CLONE_NEWNET)
        return function(*arguments)

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(call).result()


def _ip(*commands: str, descriptors: Collection[int] = ()) -> None:
    script = "".join(f"{command}\n" for command in commands)
    subprocess.run(["ip", "-batch", "-"], input=script, text=True, check=True, pass_fds=descriptors)


def _open_device(own: str, mtu: int) -> int:
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"wan", IFF_TUN | IFF_NO_PI))
    _ip("link set lo up", f"addr add {own}/16 dev wan", f"link set wan up mtu {mtu} qlen 10000")
    return device


def _set_up_router(hidden: int) -> None:
    pair = f"link add lan type veth peer name lan netns /proc/self/fd/{hidden}"
    _ip(pair, f"addr add {ROUTER}/24 dev lan", "link set lan up", descriptors=[hidden])
    subprocess.run(["nft", "-f", "-"], input=FIREWALL, text=True, check=True)
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
    # Otherwise the router would pick up a connection that it has forgotten.
    Path("/proc/sys/net/netfilter/nf_conntrack_tcp_loose").write_text("0")


def _forward(devices: list[int], link: Link, closed: int, unlimited: set[int]) -> NoReturn:
    """Forward packets until ``closed`` is readable, then exit the process."""
    routes = {
        socket.inet_aton(address(number, is_changed=is_changed)): device
        for number, device in enumerate(devices)
        for is_changed in (False, True)
    }
    uplinks, downlinks = dict.fromkeys(devices, 0.0), dict.fromkeys(devices, 0.0)
    in_flight: list[tuple[float, int, bool, int, bytes]] = []
    order, chance = itertools.count(), random.Random(0).random

    def transmit(busy_until: dict[int, float], device: int, packet: bytes, now: float) -> float:
        """Return when a packet has passed a link, or 0 if the link's queue is full."""
        if device in unlimited:
            return now
        if busy_until[device] > now + link.queue:
            return 0.0
        busy_until[device] = max(busy_until[device], now) + 8 * len(packet) / link.bits_per_second
        return busy_until[device]

    try:
        while True:
            left = max(in_flight[0][0] - time.monotonic(), 0.001) if in_flight else None
            ready = select.select([closed, *devices], [], [], left)[0]
            if closed in ready:
                os._exit(0)
            for device in ready:
                with suppress(BlockingIOError):
                    for _ in range(BATCH):
                        packet = os.read(device, link.mtu)
                        to = routes.get(packet[DESTINATION]) if packet[0] >> 4 == 4 else None
                        # A packet may have been sent since the batch began.
                        sent = transmit(uplinks, device, packet, time.monotonic())
                        if to is not None and sent and chance() >= link.loss:
                            entry = (sent + link.delay, next(order), False, to, packet)
                            heapq.heappush(in_flight, entry)
            now = time.monotonic()
            while in_flight and in_flight[0][0] <= now:
                at, _, has_arrived, to, packet = heapq.heappop(in_flight)
                if has_arrived:
                    with suppress(OSError):
                        os.write(to, packet)
                elif done := transmit(downlinks, to, packet, at):
                    heapq.heappush(in_flight, (done, next(order), True, to, packet))
    finally:
        os._exit(1)
