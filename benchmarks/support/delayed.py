"""Emulate intercontinental latency between processes on one machine.

    python benchmarks/support/delayed.py --delay-ms 50    measure the latency and throughput

Each host is a network namespace whose only link is a TUN device. One process reads the packets of
all devices and forwards each, in order, after a fixed delay. This adds only latency: packets do not
queue behind each other, handshakes take a round trip, and there is no rate limit. Requires Linux
and root, but not ``netem``.
"""

from __future__ import annotations

import argparse
import ctypes
import fcntl
import json
import os
import selectors
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from collections import deque
from contextlib import suppress

NETWORK = "10.77.0"
MTU = 65_000
"""Large packets keep the forwarding process from becoming the bottleneck."""
CLONE_NEWNET = 0x40000000
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
DESTINATION = slice(16, 20)
"""The destination address in an IPv4 header."""
BATCH = 64
"""Packets read from one device before moving on to the next."""


def address(number: int) -> str:
    """Return the IP address of a host."""
    return f"{NETWORK}.{number + 1}"


def support_error() -> str:
    """Return why this machine cannot emulate the network, or an empty string."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "network namespaces need Linux and root"
    return "" if os.path.exists("/dev/net/tun") else "this kernel has no /dev/net/tun"


class DelayedNetwork:
    """``hosts`` namespaces with a one-way delay of ``seconds``. Create it before any thread."""

    def __init__(self, hosts: int, seconds: float) -> None:
        self.namespaces: list[int] = []
        devices = [self._host(number) for number in range(hosts)]
        self._forwarder = os.fork()
        if self._forwarder == 0:
            with suppress(KeyboardInterrupt):
                forward_packets(
                    {socket.inet_aton(address(n)): fd for n, fd in enumerate(devices)}, seconds
                )
            os._exit(0)
        for device in devices:
            os.close(device)

    def _host(self, number: int) -> int:
        """Create a namespace and return its TUN device."""
        ours, theirs = socket.socketpair()
        child = os.fork()
        if child == 0:
            _libc("unshare", CLONE_NEWNET)
            device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
            fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"delayed", IFF_TUN | IFF_NO_PI))
            for command in (
                "link set lo up",
                f"addr add {address(number)}/24 dev delayed",
                f"link set delayed up mtu {MTU}",
            ):
                subprocess.run(["ip", *command.split()], check=True)
            namespace = os.open("/proc/self/ns/net", os.O_RDONLY)
            socket.send_fds(theirs, [b"x"], [device, namespace])
            os._exit(0)
        theirs.close()
        _, (device, namespace), _, _ = socket.recv_fds(ours, 1, 2)
        os.waitpid(child, 0)
        ours.close()
        os.set_inheritable(namespace, True)
        self.namespaces.append(namespace)
        return device

    def enter(self, number: int) -> None:
        """Move this process, and the processes it starts later, into a host's namespace."""
        _libc("setns", self.namespaces[number], CLONE_NEWNET)

    def close(self) -> None:
        """Stop forwarding. Each namespace disappears when its last process exits."""
        os.kill(self._forwarder, signal.SIGKILL)
        os.waitpid(self._forwarder, 0)
        for namespace in self.namespaces:
            os.close(namespace)


def _libc(call: str, *arguments: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if getattr(libc, call)(*arguments) != 0:
        raise OSError(ctypes.get_errno(), call)


def forward_packets(devices: dict[bytes, int], seconds: float) -> None:
    """Forward each packet after the delay, until the process is killed."""
    selector = selectors.DefaultSelector()
    for device in devices.values():
        selector.register(device, selectors.EVENT_READ)
    in_flight: deque[tuple[float, int, bytes]] = deque()
    while True:
        left = max(in_flight[0][0] - time.monotonic(), 0.0) if in_flight else None
        for key, _ in selector.select(left):
            with suppress(BlockingIOError):
                for _ in range(BATCH):
                    packet = os.read(key.fd, MTU)
                    to = devices.get(packet[DESTINATION]) if packet[0] >> 4 == 4 else None
                    if to is not None:
                        in_flight.append((time.monotonic() + seconds, to, packet))
        while in_flight and in_flight[0][0] <= time.monotonic():
            _, to, packet = in_flight.popleft()
            with suppress(OSError):  # the queue is full, so the packet is dropped
                os.write(to, packet)


def main() -> int:
    """Print the measured properties of a two-host network and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--delay-ms", type=float, default=50.0)
    args = parser.parse_args()
    if reason := support_error():
        print(reason, file=sys.stderr)
        return 1
    net = DelayedNetwork(2, args.delay_ms / 1e3)
    try:
        print(json.dumps(probe(net)))
    finally:
        net.close()
    return 0


def probe(net: DelayedNetwork, size: int = 16 << 20) -> dict[str, float]:
    """Measure handshake time, round-trip time and throughput between the first two hosts."""
    ready_in, ready_out = os.pipe()
    echo = os.fork()
    if echo == 0:
        net.enter(1)
        with socket.create_server((address(1), 7)) as server:
            os.write(ready_out, b"x")
            for _ in range(2):
                client, _ = server.accept()
                threading.Thread(target=_echo, args=(client,)).start()
            time.sleep(3600)
    os.read(ready_in, 1)
    net.enter(0)
    try:
        began = time.monotonic()
        with socket.create_connection((address(1), 7)) as small:
            connected = time.monotonic()
            small.sendall(b"x")
            small.recv(1)
            echoed = time.monotonic()
        with socket.create_connection((address(1), 7)) as bulk:
            start = time.monotonic()
            threading.Thread(target=bulk.sendall, args=(bytes(size),)).start()
            left = size
            while left:
                left -= len(bulk.recv(1 << 20))
            seconds = time.monotonic() - start
        return {
            "handshake_ms": 1e3 * (connected - began),
            "round_trip_ms": 1e3 * (echoed - connected),
            "megabytes_per_second_there_and_back": size / seconds / 1e6,
        }
    finally:
        os.kill(echo, signal.SIGKILL)
        os.waitpid(echo, 0)


def _echo(client: socket.socket) -> None:
    with client, suppress(OSError):
        while data := client.recv(1 << 20):
            client.sendall(data)


if __name__ == "__main__":
    sys.exit(main())
