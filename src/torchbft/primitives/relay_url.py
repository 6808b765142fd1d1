"""The URL of a relay, as run files and tokens hold it."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Annotated
from urllib.parse import urlsplit

import msgspec

from torchbft.primitives.errors import ConfigError
from torchbft.primitives.redaction import redact_secrets

MAX_RELAYS = 4
MAX_URL_CHARS = 120
_PORTS = {"http": 80, "https": 443}
_URL = r"^https?://([A-Za-z0-9_.-]+|\[[0-9A-Fa-f:.]+\])(:[0-9]{1,5})?(/[A-Za-z0-9._~/-]*)?\Z"

RelayUrls = Annotated[
    tuple[Annotated[str, msgspec.Meta(pattern=_URL, max_length=MAX_URL_CHARS)], ...],
    msgspec.Meta(min_length=1, max_length=MAX_RELAYS),
]


def relay_address(url: str) -> tuple[str, int]:
    """Return a relay's host and port. Raises ValueError if either is invalid."""
    parts = urlsplit(url)
    if parts.port == 0:
        raise ValueError("port 0 cannot be dialed")
    return parts.hostname or "", parts.port or _PORTS[parts.scheme]


def parse_relay_url(text: str, where: str) -> str:
    """Return the one spelling of a URL. Without a scheme, it uses HTTPS. Raises ConfigError.

    Example:
        >>> parse_relay_url("Relay.example.org:443/", "--relay")
        'https://relay.example.org'
    """
    scheme, _, rest = text.strip().rpartition("://")
    scheme = (scheme.lower() or "https").replace("ws", "http")
    site, slash, path = rest.partition("/")
    site = site.lower().removesuffix(f":{_PORTS.get(scheme)}")
    url = f"{scheme}://{site}{slash}{path}".rstrip("/")
    try:
        if len(url) <= MAX_URL_CHARS and re.match(_URL, url):
            relay_address(url)
            return url
    except ValueError:
        pass
    shown = redact_secrets(text[:1000], text[:1000])[:60]
    raise ConfigError(
        f"{shown!r} is not the URL of a relay",
        code="invalid-relay",
        where=where,
        hint=f"write https://HOST[:PORT][/PATH], in at most {MAX_URL_CHARS} ASCII characters and"
        " without a password or a query",
    )


def parse_relay_urls(texts: Iterable[str], where: str) -> tuple[str, ...]:
    """Return the distinct URLs. Raises ConfigError if one is invalid, or there are too many."""
    urls = tuple(dict.fromkeys(parse_relay_url(text, where) for text in texts))
    if len(urls) > MAX_RELAYS:
        what = f"a run has at most {MAX_RELAYS} relays, got {len(urls)}"
        raise ConfigError(what, code="invalid-relay", where=where, hint="two are usually enough")
    return urls
