"""An organisation's HTTP proxy and certificate authority, from the usual environment variables."""

from __future__ import annotations

import asyncio
import base64
import ipaddress
import math
import os
import re
import socket
import ssl
import sys
import time
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from urllib.parse import unquote, urlsplit

import h11

from torchbft.net.ports import format_address, is_loopback
from torchbft.net.sockets import AttemptsError, connect_directly, describe_failure
from torchbft.primitives.printable import printable

PROXY_SECONDS = 10.0
"""Time for the proxy to connect and to answer."""
RETRY_SECONDS = (60.0, 600.0, 3600.0)
"""The pauses before a rejected password is sent again. The proxy's directory may have been down."""
LOGIN_SECONDS, ACCEPTED_SECONDS = 1.0, 10.0
"""The least time between two logins, unless one was accepted so recently."""
MAX_REPLY_BYTES = 16 * 1024
AUTHORITY_VARIABLES = ("SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE")
_SYSTEM_BUNDLES = ("/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt")
"""Where administrators install their authority. conda's Python does not look there."""
_HAS_KEYCHAIN = sys.platform == "darwin"
_FORM = "set HTTPS_PROXY=http://USER:PASSWORD@HOST:PORT, with special characters percent-encoded"


class HopError(OSError):
    """One hop on the way to a member has failed. The message names it, and has no credentials."""

    def __init__(self, hop: str, cause: str, hint: str = "") -> None:
        super().__init__(f"{hop}: {cause}")
        self.hint = hint


def hop_hint(failure: BaseException) -> str:
    """Return the remedy for a failed connection if each route had a faulty hop, or else ``""``."""
    errors = failure.errors if isinstance(failure, AttemptsError) else [failure]
    hints = [error.hint for error in errors if isinstance(error, HopError)]
    return hints[-1] if hints and all(hints) else ""


def proxy_for(host: str, port: int) -> str:
    """Return the URL of the proxy for an address, which may hold a password, or ``""``."""
    exceptions = _variable("no_proxy").lower().replace(",", " ").split()
    if is_loopback(host) or any(_matches(entry, host.lower(), port) for entry in exceptions):
        return ""
    return _variable("https_proxy") or _variable("all_proxy")


def _variable(name: str) -> str:
    return os.environ.get(name, os.environ.get(name.upper(), "")).strip()


def _matches(entry: str, host: str, port: int) -> bool:
    """An entry of NO_PROXY is ``*``, a network, or a domain. It may end with a port."""
    entry = entry.removesuffix(f":{port}").strip("[]")
    with suppress(ValueError):
        address = ipaddress.ip_address(host)
        return address in ipaddress.ip_network(entry, strict=False)
    return entry == "*" or f".{host.rstrip('.')}".endswith(f".{entry.strip('*.')}")


def describe_proxy(proxy: str) -> str:
    """Name a proxy without its credentials. Raises HopError if its URL is unusable."""
    return f"proxy {format_address(*_parse(proxy)[0])}"


def _parse(proxy: str) -> tuple[tuple[str, int], str]:
    """Return a proxy's address, and ``USER:PASSWORD`` or ``""``."""
    scheme, _, rest = proxy.rpartition("://")
    credentials, _, site = rest.rpartition("@")
    if scheme.lower() not in ("", "http"):
        raise HopError("proxy", "its URL must begin with http://", _FORM)
    with suppress(ValueError):
        parts = urlsplit(f"//{site}")
        if parts.hostname:
            return (parts.hostname, parts.port or 80), unquote(credentials)
    raise HopError("proxy", "its URL has no valid host and port", _FORM)


class _Login:
    """Limits how often a process sends one password. A few failures can lock an account."""

    def __init__(self) -> None:
        self._sent_at = self._accepted_at = self._retry_at = -math.inf
        self._rejections = 0
        self._rejection = HopError("proxy", "")

    async def await_turn(self) -> None:
        """Let one attempt go ahead of the others. Raises the last rejection while it stands."""
        while (now := time.monotonic()) >= self._retry_at:
            is_known = now < self._accepted_at + ACCEPTED_SECONDS
            if is_known or now >= self._sent_at + LOGIN_SECONDS:
                self._sent_at = now
                return
            await asyncio.sleep(0.02)
        raise self._rejection.with_traceback(None)

    def accepted(self) -> None:
        self._accepted_at = time.monotonic()
        self._rejections = 0

    def rejected(self, error: HopError) -> None:
        self._rejection = error
        self._accepted_at = -math.inf
        if (now := time.monotonic()) >= self._retry_at:
            self._retry_at = now + RETRY_SECONDS[min(self._rejections, len(RETRY_SECONDS) - 1)]
            self._rejections += 1


@lru_cache(maxsize=4)
def _login(proxy: str) -> _Login:
    return _Login()


async def connect_through(proxy: str, host: str, port: int) -> socket.socket:
    """Return a socket to an address, by a proxy's CONNECT method. Raises HopError."""
    address, credentials = _parse(proxy)
    hop = describe_proxy(proxy)
    target = format_address(host, port)
    login = _login(proxy)
    if credentials:
        await login.await_turn()
    try:
        sock = await connect_directly(*address)
    except OSError as error:
        hint = f"correct HTTPS_PROXY, or add {host} to NO_PROXY"
        raise HopError(hop, describe_failure(error), hint) from None
    with sock:
        try:
            async with asyncio.timeout(PROXY_SECONDS):
                reply = await _request_tunnel(sock, target, credentials)
        except OSError, h11.ProtocolError:
            hint = "check that HTTPS_PROXY names an HTTP proxy, and that it can reach this address"
            raise HopError(hop, f"no valid answer to CONNECT {target}", hint) from None
        if (status := reply.status_code) // 100 == 2:
            login.accepted()
            return sock.dup()
    if status in (401, 407):  # tinyproxy answers a wrong password with 401
        rejection = _login_error(hop, reply, has_password=bool(credentials))
        login.rejected(rejection)
        raise rejection
    if status // 100 == 3:
        hint = "sign in on that page, or ask its administrator to exempt this address"
        raise HopError(hop, describe_redirect(status, _header(reply, b"location")), hint)
    if status >= 500:
        raise HopError(hop, f"it cannot reach {target} (HTTP {status})", "check that address")
    hint = f"ask its administrator to allow CONNECT to {target}; many allow only port 443"
    raise HopError(hop, f"it forbids {target} (HTTP {status})", hint)


def describe_redirect(status: int, location: str) -> str:
    """Name a redirect's target, without its query, which may hold a token."""
    target = printable(location.partition("?")[0][:200]) or "another address"
    return f"it redirects to {target} (HTTP {status})"


def _header(reply: h11.Response, *names: bytes) -> str:
    return ", ".join(value.decode("latin1") for name, value in reply.headers if name in names)


def _login_error(hop: str, reply: h11.Response, *, has_password: bool) -> HopError:
    status = f"(HTTP {reply.status_code})"
    challenges = re.sub(r'"[^"]*"', "", _header(reply, b"proxy-authenticate", b"www-authenticate"))
    words = (part.strip().partition(" ")[0] for part in challenges.split(","))
    schemes = [word[:20] for word in words if word.isalnum()]
    if schemes and "basic" not in map(str.lower, schemes):
        hint = "ask its administrator for Basic authentication, or run a local proxy such as px"
        return HopError(hop, f"it accepts only {' or '.join(schemes[:4])} {status}", hint)
    if not has_password:
        return HopError(hop, f"it needs a user and password {status}", _FORM)
    return HopError(hop, f"it rejects the user or password {status}", f"{_FORM}, and start again")


async def _request_tunnel(sock: socket.socket, target: str, credentials: str) -> h11.Response:
    """Send CONNECT, and return the reply."""
    loop = asyncio.get_running_loop()
    http = h11.Connection(h11.CLIENT, max_incomplete_event_size=MAX_REPLY_BYTES)
    headers = [("Host", target)]
    if credentials:
        encoded = base64.b64encode(os.fsencode(credentials)).decode()
        headers.append(("Proxy-Authorization", f"Basic {encoded}"))
    request = h11.Request(method="CONNECT", target=target, headers=headers)
    await loop.sock_sendall(sock, http.send(request))
    while not isinstance(event := http.next_event(), h11.Response):
        # One byte at a time, because what follows the reply belongs to the caller.
        http.receive_data(await loop.sock_recv(sock, 1))
    return event


def https_context() -> ssl.SSLContext:
    """Return a context that trusts the system's and the user's authorities. Raises HopError."""
    return _https_context(tuple(os.environ.get(name, "") for name in AUTHORITY_VARIABLES))


@lru_cache(maxsize=1)
def _https_context(paths: tuple[str, ...]) -> ssl.SSLContext:
    context = _system_context()
    # Like curl, accept the certificates of inspecting proxies, which often lack a key identifier.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    # Also like curl, trust a listed authority that is not self-signed.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    for name, path in zip(AUTHORITY_VARIABLES, paths, strict=True):
        try:
            if path and Path(path).is_dir():
                context.load_verify_locations(capath=path)
            elif path:
                _load_authorities(context, Path(path))
        except OSError, ValueError:
            hint = "name a file of certificates in PEM format"
            raise HopError(name, f"cannot read a certificate from {path}", hint) from None
    return context


def _load_authorities(context: ssl.SSLContext, path: Path) -> None:
    try:
        context.load_verify_locations(path)
    except ssl.SSLError:  # Windows exports a certificate as DER
        with path.open("rb") as file:
            context.load_verify_locations(cadata=file.read(1 << 20))


def _system_context() -> ssl.SSLContext:
    """On Linux, ``truststore`` would miss the system's bundle if Python brings its own."""
    if _HAS_KEYCHAIN:
        import truststore

        keychain: ssl.SSLContext = truststore.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        return keychain
    context = ssl.create_default_context()
    for bundle in _SYSTEM_BUNDLES:
        with suppress(OSError):
            context.load_verify_locations(bundle)
    return context
