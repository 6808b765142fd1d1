"""The emulated network delays every packet and delivers it unchanged."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
from parts.wan.network import address, support_error

BENCHMARKS = Path(__file__).parents[3] / "benchmarks"
UNSUPPORTED = support_error(nat=False)
EXCHANGE = """
import json, os, socket, threading, time
from parts.wan.network import Link, WideAreaNetwork, address

data = os.urandom(1 << 20)
with WideAreaNetwork(2, Link.delay_only(0.03)) as net:
    server, client = net.socket(0), net.socket(1)
    server.bind((address(0), 0))
    server.listen()
    began = time.monotonic()
    client.connect(server.getsockname())
    connected = time.monotonic()
    client.sendall(b"x")
    accepted, _ = server.accept()
    accepted.sendall(accepted.recv(1))
    client.recv(1)
    echoed = time.monotonic()
    threading.Thread(target=accepted.sendall, args=(data,)).start()
    is_unchanged = client.recv(len(data), socket.MSG_WAITALL) == data
print(json.dumps([connected - began, echoed - connected, is_unchanged]))
"""


@pytest.mark.slow
@pytest.mark.skipif(bool(UNSUPPORTED), reason=UNSUPPORTED)
def test_data_arrives_unchanged_and_a_round_trip_takes_twice_the_delay() -> None:
    """Only lower bounds are checked, because load on the machine adds to the delay."""
    printed = subprocess.check_output([sys.executable, "-c", EXCHANGE], cwd=BENCHMARKS, timeout=120)
    handshake, round_trip, is_unchanged = json.loads(printed)
    assert handshake >= 0.06
    assert round_trip >= 0.06
    assert is_unchanged


def test_hosts_have_addresses_of_one_network() -> None:
    assert [address(n) for n in range(3)] == ["10.78.0.1", "10.78.0.2", "10.78.0.3"]
