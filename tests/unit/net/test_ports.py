"""Address parsing, free ports, and the process that holds a port."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from checks import raises
from torchbft.net import ports as ports_module
from torchbft.net.ports import (
    PORTS_PER_PROCESS,
    find_port_holder,
    format_address,
    free_ports,
    parse_address,
)
from torchbft.primitives.errors import ConfigError

GOOD = {
    "127.0.0.1:7700": ("127.0.0.1", 7700),
    "[::1]:7700": ("::1", 7700),
    "[::]:0": ("::", 0),
    "[fe80::1%eth0]:65535": ("fe80::1%eth0", 65535),
    "clinic-c.example:7700": ("clinic-c.example", 7700),
    ":7700": ("", 7700),
    "*:7700": ("*", 7700),
}


@pytest.mark.parametrize("text", GOOD)
def test_addresses_round_trip(text: str) -> None:
    host, port = parse_address(text)
    assert (host, port) == GOOD[text]
    assert format_address(host, port) == text


@pytest.mark.parametrize(
    "text", ["", "7700", "::1:7700", "[::1]", "[::1]7700", "host:", "host:x", "host:65536", "a:1:2"]
)
def test_an_invalid_address_is_rejected_with_an_example(text: str) -> None:
    with raises(ConfigError, "bad-address") as caught:
        parse_address(text)
    assert repr(text) in str(caught.value)
    assert "[::1]:7700" in caught.value.hint


def test_the_process_listening_on_a_port_is_found() -> None:
    for family, host in ((socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")):
        try:
            sock = socket.socket(family)
            sock.bind((host, 0))
        except OSError:
            assert family == socket.AF_INET6, "a machine may lack IPv6"
            continue
        port = sock.getsockname()[1]
        assert find_port_holder(port) is None, "bound is not yet listening"
        sock.listen()
        assert (find_port_holder(port) or "").startswith(f"process {os.getpid()} (")
        sock.close()
        assert find_port_holder(port) is None


@pytest.mark.parametrize("count", [0, 1, 64])
def test_free_ports_are_distinct_bindable_and_not_ephemeral(count: int) -> None:
    ports = free_ports(count)
    assert len(ports) == len(set(ports)) == count
    assert all(port < ports_module._first_ephemeral_port() for port in ports)
    for port in ports[:3]:
        socket.create_server(("127.0.0.1", port)).close()


def test_a_busy_port_is_skipped() -> None:
    (port,) = free_ports(1)
    with socket.create_server(("127.0.0.1", port)):
        assert port not in free_ports(200)
        with pytest.raises(OSError, match="255"):
            free_ports(PORTS_PER_PROCESS - 1)


def test_two_processes_get_different_ports() -> None:
    ours = free_ports(200)
    program = "from torchbft.net.ports import free_ports; print(*free_ports(200))"
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    theirs = [int(port) for port in result.stdout.split()]
    assert len(theirs) == 200
    assert not set(ours) & set(theirs)


@pytest.mark.parametrize("text", ["1024 65535", "", "32768 60999"])
def test_ports_are_found_for_any_ephemeral_range(
    text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "range"
    path.write_text(text)
    monkeypatch.setattr(ports_module, "EPHEMERAL_RANGE_FILE", path)
    held, ports = ports_module._reserve_block.__wrapped__(os.getpid())
    with held:
        assert 10_000 < next(ports) < 65_536
