"""Addresses as people write them (C30)."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from torchbft.net import ports as ports_module
from torchbft.net.ports import (
    PORTS_PER_PROCESS,
    format_address,
    free_ports,
    holder_of,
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
def test_c30_addresses_are_read_and_written_back(text: str) -> None:
    host, port = parse_address(text)
    assert (host, port) == GOOD[text]
    assert format_address(host, port) == text


@pytest.mark.parametrize(
    "text", ["", "7700", "::1:7700", "[::1]", "[::1]7700", "host:", "host:x", "host:65536", "a:1:2"]
)
def test_c30_what_is_not_an_address_says_how_to_write_one(text: str) -> None:
    with pytest.raises(ConfigError, match="is not an address") as refused:
        parse_address(text)
    assert "[::1]:7700" in refused.value.hint


def test_the_holder_of_a_port_is_found_and_a_free_port_has_none() -> None:
    for family, host in ((socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")):
        try:
            sock = socket.socket(family)
            sock.bind((host, 0))
        except OSError:
            assert family == socket.AF_INET6, "a machine may lack IPv6"
            continue
        port = sock.getsockname()[1]
        assert holder_of(port) is None, "bound is not yet listening"
        sock.listen()
        assert (holder_of(port) or "").startswith(f"process {os.getpid()} (")
        sock.close()
        assert holder_of(port) is None


@pytest.mark.parametrize("count", [0, 1, 64])
def test_free_ports_are_distinct_free_and_never_an_outgoing_connections(count: int) -> None:
    ports = free_ports(count)
    assert len(ports) == len(set(ports)) == count
    assert all(port < ports_module._first_outgoing() for port in ports)
    for port in ports[:3]:
        socket.create_server(("127.0.0.1", port)).close()


def test_a_port_that_somebody_listens_on_is_passed_over() -> None:
    (port,) = free_ports(1)
    with socket.create_server(("127.0.0.1", port)):
        assert port not in free_ports(200)
        with pytest.raises(OSError, match="no 255 free ports"):
            free_ports(PORTS_PER_PROCESS - 1)


def test_two_processes_that_look_at_the_same_time_find_different_ports() -> None:
    ours = free_ports(200)
    program = "from torchbft.net.ports import free_ports; print(*free_ports(200))"
    told = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    theirs = [int(port) for port in told.stdout.split()]
    assert len(theirs) == 200
    assert not set(ours) & set(theirs)


@pytest.mark.parametrize("text", ["1024 65535", "", "32768 60999"])
def test_ports_are_found_whatever_the_system_keeps_for_outgoing_connections(
    text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    told = tmp_path / "range"
    told.write_text(text)
    monkeypatch.setattr(ports_module, "OUTGOING", told)
    held, ports = ports_module._ports_of_process.__wrapped__(os.getpid())
    with held:
        assert 10_000 < next(ports) < 65_536
