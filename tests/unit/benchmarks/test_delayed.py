"""The emulated network delays every packet and delivers it unchanged."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
from support.delayed import address, support_error

BENCHMARKS = Path(__file__).parents[3] / "benchmarks"
needs_root = pytest.mark.skipif(bool(support_error()), reason=support_error())


@pytest.mark.slow
@needs_root
def test_a_round_trip_and_a_handshake_take_twice_the_delay() -> None:
    """Only lower bounds are checked, because load on the machine adds to the delay."""
    command = [sys.executable, str(BENCHMARKS / "support" / "delayed.py"), "--delay-ms", "30"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)
    measured = json.loads(done.stdout)
    assert measured["handshake_ms"] >= 60
    assert measured["round_trip_ms"] >= 60


@pytest.mark.slow
@needs_root
def test_what_is_sent_arrives_unchanged() -> None:
    code = (
        "import hashlib, os, socket\n"
        "from support.delayed import DelayedNetwork, address\n"
        "net, data = DelayedNetwork(2, 0.0), os.urandom(1 << 20)\n"
        "read, write = os.pipe()\n"
        "if os.fork() == 0:\n"
        "    net.enter(1)\n"
        "    with socket.create_server((address(1), 7)) as server:\n"
        "        os.write(write, b'x')\n"
        "        client, _ = server.accept()\n"
        "        client.sendall(data)\n"
        "    os._exit(0)\n"
        "os.read(read, 1)\n"
        "net.enter(0)\n"
        "got = b''\n"
        "with socket.create_connection((address(1), 7)) as mine:\n"
        "    while piece := mine.recv(1 << 16):\n"
        "        got += piece\n"
        "net.close()\n"
        "print(got == data)\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", code],
        cwd=BENCHMARKS,
        capture_output=True,
        text=True,
        timeout=120,
        check=True,
    )
    assert done.stdout.strip() == "True"


def test_hosts_have_addresses_of_one_network() -> None:
    assert [address(n) for n in range(3)] == ["10.77.0.1", "10.77.0.2", "10.77.0.3"]
