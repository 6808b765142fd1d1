"""Addresses and ports: parsing, listening on IPv4 and IPv6, and finding free or busy ports."""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import os
import re
import socket
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from itertools import cycle, islice
from pathlib import Path

from torchbft.primitives.errors import ConfigError

BACKLOG = 1024
"""The kernel's accept queue. It holds the connections of 320 members reconnecting at once."""

WILDCARD_HOSTS = ("", "*")
PORT_TRIES = 8
"""Attempts to find one port number that is free on all of a host's addresses."""

FIRST_FREE_PORT = 10_000
"""Where the search for free ports starts, above those of well-known services."""
PORTS_PER_PROCESS = 256
"""Size of a process's block of ports: two for each of 64 members, and as many again before one is
reused.
"""
EPHEMERAL_RANGE_FILE = Path("/proc/sys/net/ipv4/ip_local_port_range")
DEFAULT_FIRST_EPHEMERAL = 32_768
"""Linux's default for the first ephemeral port."""

_ADDRESS = re.compile(r"(?:\[(?P<v6>[^\]]*)\]|(?P<host>[^:\[\]]*)):(?P<port>\d{1,5})")


def parse_address(text: str, where: str = "") -> tuple[str, int]:
    """Split ``host:port``. An empty host or ``*`` means all IPv4 and IPv6 interfaces.

    Raises:
        ConfigError: The text is not an address.

    Example:
        >>> parse_address("[fe80::1%eth0]:7700")
        ('fe80::1%eth0', 7700)
    """
    match = _ADDRESS.fullmatch(text)
    if match is None or int(match["port"]) > 65535:
        raise ConfigError(
            f"expected an address as host:port, got {text[:80]!r}",
            where=where,
            code="bad-address",
            hint="use a port up to 65535, and put an IPv6 address in brackets, as in [::1]:7700",
        )
    return match["v6"] if match["v6"] is not None else match["host"], int(match["port"])


def format_address(host: str, port: int) -> str:
    """Format ``host:port``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_loopback(host: str) -> bool:
    """Whether ``host`` is ``localhost`` or a loopback address. Names are not resolved."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def is_wildcard(host: str) -> bool:
    """Whether ``host`` is a spelling of "all interfaces", which can be bound but not dialed.

    Example:
        >>> [is_wildcard(host) for host in ("0.0.0.0", "0", "[::]", "::ffff:0.0.0.0", "::1")]
        [True, True, True, True, False]
    """
    with suppress(ValueError):
        address = ipaddress.IPv6Address(host.strip("[]"))
        return not int(address.ipv4_mapped or address)
    return re.fullmatch(r"\*|0+(\.0+){0,3}", host) is not None


def bind_host(host: str) -> str:
    """Return the address that a member with this host should bind: loopback, or all interfaces."""
    if is_loopback(host):
        return "127.0.0.1" if host == "localhost" else host
    return "::" if ":" in host else "0.0.0.0"


async def listening_sockets(host: str, port: int) -> list[socket.socket]:
    """Listen on every address of a host, with the same port on all.

    Port 0 lets the system choose. ``::`` also accepts IPv4 where the system supports it.

    Raises:
        ConfigError: The address is unusable. The message names the process holding a busy port, if
            it can be found.
    """
    addresses = await _resolve(host, port)
    for _ in range(PORT_TRIES):
        try:
            return _bind_all(addresses, port)
        except OSError as error:
            failure = error
            if port != 0 or error.errno != errno.EADDRINUSE:
                break
    raise _listen_error(failure, host, port) from failure


def check_port(host: str, port: int) -> None:
    """Check that the address can be listened on, and release it again. Raises ConfigError."""
    for sock in asyncio.run(listening_sockets(host, port)):
        sock.close()


def free_ports(count: int) -> list[int]:
    """Return ``count`` distinct free TCP ports, at most ``PORTS_PER_PROCESS - 1``.

    The ports stay available while a listener restarts: other processes that call this function get
    different ones, and they are outside the system's ephemeral range.

    Raises:
        OSError: Too few ports are free.
    """
    _, ports = _reserve_block(os.getpid())
    found = list(islice(filter(_is_free, islice(ports, PORTS_PER_PROCESS - 1)), count))
    if len(found) < count:
        raise OSError(errno.EADDRINUSE, f"fewer than {count} ports are free")
    return found


@cache
def _reserve_block(pid: int) -> tuple[socket.socket, Iterator[int]]:
    """Reserve a block of ports by binding its first. Return that socket and a cycle of the rest."""
    end = _first_ephemeral_port()
    if end < FIRST_FREE_PORT + PORTS_PER_PROCESS:
        end = 65_536  # the ephemeral range leaves no ports for listeners
    blocks = range(FIRST_FREE_PORT, end - PORTS_PER_PROCESS + 1, PORTS_PER_PROCESS)
    # A process may write its ports to a run file and exit, so the next one starts elsewhere.
    start = pid % len(blocks)
    for first in (*blocks[start:], *blocks[:start]):
        held = socket.socket()
        try:
            held.bind(("127.0.0.1", first))
        except OSError:
            held.close()
        else:
            return held, cycle(range(first + 1, first + PORTS_PER_PROCESS))
    raise OSError(errno.EADDRINUSE, f"all ports from {FIRST_FREE_PORT} to {end} are taken")


def _first_ephemeral_port() -> int:
    try:
        return int(EPHEMERAL_RANGE_FILE.read_text().split()[0])
    except OSError, ValueError, IndexError:
        return DEFAULT_FIRST_EPHEMERAL


def _is_free(port: int) -> bool:
    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as the listener will
        try:
            sock.bind(("", port))
        except OSError:
            return False
    return True


async def _resolve(host: str, port: int) -> list[tuple[int, tuple[object, ...]]]:
    loop = asyncio.get_running_loop()
    if host in WILDCARD_HOSTS:
        found = [(socket.AF_INET, ("0.0.0.0", port)), (socket.AF_INET6, ("::", port, 0, 0))]
        return list(found[: 2 if socket.has_ipv6 else 1])
    try:
        infos = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except OSError as error:
        raise ConfigError(
            f"the host name does not resolve ({error.strerror})",
            code="unresolved-host",
            where=host,
            hint="use an address of this machine, or [::]:PORT for all of them",
        ) from error
    return list(dict.fromkeys((info[0], info[4]) for info in infos))


def _bind_all(addresses: list[tuple[int, tuple[object, ...]]], port: int) -> list[socket.socket]:
    bound: list[socket.socket] = []
    try:
        for family, address in addresses:
            sock = _bind(family, (address[0], port, *address[2:]), len(addresses) > 1)
            if sock is not None:
                bound.append(sock)
                port = port or sock.getsockname()[1]
        if not bound:
            raise OSError(errno.EADDRNOTAVAIL, "none of its addresses is on this machine")
    except OSError:
        for sock in bound:
            sock.close()
        raise
    return bound


def _bind(family: int, address: tuple[object, ...], optional: bool) -> socket.socket | None:
    """Listen on one address. Return None if it is ``optional`` and its family is disabled."""
    try:
        sock = socket.socket(family, socket.SOCK_STREAM)
    except OSError:
        if optional:
            return None
        raise
    try:
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            only_v6 = optional or address[0] != "::"
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, only_v6)
        sock.bind(address)
        sock.listen(BACKLOG)
    except OSError as error:
        sock.close()
        if optional and error.errno == errno.EADDRNOTAVAIL:
            return None
        raise
    return sock


def _listen_error(error: OSError, host: str, port: int) -> ConfigError:
    where = format_address(host, port)
    if error.errno == errno.EADDRINUSE:
        holder = find_port_holder(port)
        return ConfigError(
            f"the port is in use{f' by {holder}' if holder else ''}",
            where=where,
            code="port-in-use",
            hint="stop that process (for a node, run `torchbft leave` next to its run file), pass"
            " --listen or set TORCHBFT_LISTEN, or ask to be admitted with another port",
        )
    return ConfigError(
        f"cannot listen on this address ({error.strerror})",
        code="cannot-listen",
        where=where,
        hint="use an address of this machine, or [::]:PORT for all of them",
    )


def find_port_holder(port: int) -> str | None:
    """Return ``"process PID (name)"`` for the listener on a TCP port, if this user can see it."""
    import psutil  # only an error needs it

    with suppress(psutil.Error, OSError):  # it has exited, or the system hides its sockets
        for found in psutil.net_connections("tcp"):
            if found.status == psutil.CONN_LISTEN and found.laddr.port == port and found.pid:
                return f"process {found.pid} ({psutil.Process(found.pid).name()})"
    return None
