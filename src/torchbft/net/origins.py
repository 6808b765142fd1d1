"""Reject the requests that a web site makes a browser send to an HTTP server without a key.

A cross-origin POST names the site in ``Origin``. After DNS rebinding a request is same-origin, but
names the site in ``Host``. A page can forge neither header.
"""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Iterable

HOSTS_VARIABLE = "TORCHBFT_ALLOWED_HOSTS"
"""Environment variable with further names of this machine, separated by commas."""

_NO_SITE = re.compile(r"[0-9.]+|\[[0-9a-f:.]+\]|[\w-]+|[\w.-]+\.(localhost|internal)")
"""IP addresses and names outside the public DNS, which a web site cannot rebind."""


def cross_site_error(
    headers: Iterable[tuple[bytes, bytes]], *, only_posts: bool = False
) -> str | None:
    """Return why a request is taken to come from another web site, or None.

    Args:
        headers: The request's headers, with lowercase names.
        only_posts: The server answers only POST, which a browser never sends without ``Origin``.
            Other clients may then use any name for it.
    """
    fields = {name: value.decode("latin-1").lower() for name, value in headers}
    host, origin = fields.get(b"host", "localhost"), fields.get(b"origin")
    allowed = os.environ.get(HOSTS_VARIABLE, "").lower().replace(",", " ").split()
    hint = f"if it is yours, add its name to {HOSTS_VARIABLE}"
    if origin is not None and re.match("https?:|null", origin):  # not a desktop app's own scheme
        site = origin.partition("://")[2]
        if site != host and _without_port(site) not in allowed:
            return f"the request's Origin is another site; {hint}"
    name = _without_port(host)
    is_own = _NO_SITE.fullmatch(name) or name in (*allowed, socket.gethostname().lower())
    # Prometheus sends exactly this. A browser lists more, and a page cannot set the header.
    is_scraper = fields.get(b"accept-encoding") == "gzip"
    if is_own or (origin is None and (only_posts or is_scraper)):
        return None
    return f"the request's Host is another site; {hint}"


def _without_port(address: str) -> str:
    return re.sub(r":[0-9]+\Z", "", address)
