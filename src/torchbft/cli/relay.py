"""``torchbft relay``: connect members that can only dial out."""

from __future__ import annotations

import asyncio
import re
import resource
import signal
import socket
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Annotated

import typer

from torchbft.cli.options import Json
from torchbft.cli.output import print_result
from torchbft.net.ports import format_address, is_loopback, listening_sockets, parse_address
from torchbft.net.relay.certificate import RenewedCertificate
from torchbft.net.relay.server import RelayServer
from torchbft.primitives.console import print_status
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.relay_url import parse_relay_url, relay_address
from torchbft.primitives.runspec import load_run

SPARE_FILES = 256
"""Descriptors beyond the connections. They also bound the TLS handshakes in progress."""


def relay(
    url: Annotated[str, typer.Argument(help="This relay's URL, as given to init --relay.")],
    founder: Annotated[
        list[str] | None,
        typer.Option(
            metavar="IDENTITY",
            help="Serve the runs that this member signs. init prints its identity. Repeatable.",
        ),
    ] = None,
    run: Annotated[
        list[Path] | None,
        typer.Option(help="Take every member of this run file as a founder. Repeatable."),
    ] = None,
    listen: Annotated[
        str, typer.Option(help="HOST:PORT to bind, behind a web server. Default: the URL's port.")
    ] = "",
    certificate: Annotated[
        Path | None, typer.Option(help="Serve HTTPS with this certificate chain (PEM).")
    ] = None,
    key: Annotated[
        Path | None, typer.Option(help="The certificate's private key, if it has its own file.")
    ] = None,
    max_connections: Annotated[
        int, typer.Option(help="A run of n members needs up to 4 n² connections.", min=8)
    ] = 512,
    as_json: Json = False,
) -> None:
    """Connect members that can only dial out, over HTTPS.

    A relay has no vote, stores nothing, and cannot read or change what members send each other.
    It runs until it is stopped. For HTTPS, give it a certificate, or put a web server in front.
    It loads a renewed certificate by itself, and on SIGHUP.

    Example: torchbft relay https://relay.example.org --founder IDENTITY --listen 127.0.0.1:7800
    """
    url = parse_relay_url(url, "URL")
    founders = _founders(founder or [], run or [])
    if certificate is None and (key or (url.startswith("https") and not listen)):
        hint = "pass --certificate and --key, or --listen 127.0.0.1:PORT behind a web server"
        raise ConfigError("HTTPS needs a certificate", code="relay-certificate", hint=hint)
    if certificate and not url.startswith("https"):
        what = f"members would dial {url} without TLS"
        raise ConfigError(what, code="relay-certificate", hint="use https://, or no --certificate")
    tls = RenewedCertificate(certificate, key, _notice) if certificate else None
    host, port = relay_address(url)
    address = parse_address(listen) if listen else (host if is_loopback(host) else "*", port)
    _limit_open_files(max_connections)

    def log(identity: bytes, is_connected: bool) -> None:
        _notice(f"member {identity.hex()[:16]}… {'connected' if is_connected else 'left'}")

    async def serve() -> None:
        server = RelayServer(url, founders, max_connections, log)
        stopped = asyncio.Event()
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, stopped.set)
        loop.add_signal_handler(signal.SIGHUP, tls.reload if tls else lambda: None)
        context = tls.context if tls else None
        async with AsyncExitStack() as stack:
            for sock in await _bind(*address):
                await stack.enter_async_context(await server.serve(sock, context))
            bound = format_address(address[0], sock.getsockname()[1])
            data = {"url": url, "listen": bound, "max_connections": max_connections}
            text = f"relay {url} listens on {bound}, and waits for members"
            print_result(data, as_json=as_json, text=text)
            await stopped.wait()

    asyncio.run(serve())


def _notice(text: str) -> None:
    with suppress(OSError):  # its terminal may have been closed
        print_status(text)


async def _bind(host: str, port: int) -> list[socket.socket]:
    try:
        return await listening_sockets(host, port)
    except ConfigError as error:
        error.hint = "choose a free address of this machine with --listen; port 443 may need root"
        raise


def _founders(identities: list[str], run_files: list[Path]) -> set[bytes]:
    hint = "pass --founder with the identity that torchbft init printed, or --run run.toml"
    for identity in identities:
        if not re.fullmatch("[0-9a-fA-F]{64}", identity.strip()):
            what = f"an identity has 64 hexadecimal digits, got {identity[:70]!r}"
            raise ConfigError(what, code="relay-founder", where="--founder", hint=hint)
    listed = [member.identity for path in run_files for member in load_run(path).members]
    if not (identities or listed):
        raise ConfigError("a relay must know whom it serves", code="relay-founder", hint=hint)
    return set(map(bytes.fromhex, identities + listed))


def _limit_open_files(connections: int) -> None:
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (connections + SPARE_FILES, most))
    except OSError, ValueError, OverflowError:
        what = f"this process may not open {connections:,} connections"
        hint = "lower --max-connections, or raise the limit on open files (ulimit -n)"
        raise ConfigError(what, code="usage", hint=hint) from None
