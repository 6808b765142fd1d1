"""The tokens that ``torchbft invite`` prints and ``torchbft join`` takes.

Its text is ``PREFIX``, then in base32 the token's wire encoding and a checksum. The checksum
catches damage in transit. A deliberate change yields another guest key, which the inviter rejects.
"""

from __future__ import annotations

import base64
import os
import re
import unicodedata
from contextlib import suppress
from itertools import accumulate, product
from typing import Annotated, Self, cast

import msgspec

from torchbft.primitives import wire
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.relay_url import RelayUrls
from torchbft.primitives.telemetry import MAX_TIMESTAMP
from torchbft.protocols.round.ledger.changes import Host, Port

PREFIX = "tbft1"
SECRET_BYTES = 16
CHECKSUM_BYTES = 4
MAX_CONTACTS = 4
MAX_TOKEN_CHARS = 1024
"""Ample for the longest host name. Relays come on top."""

UnixTime = Annotated[int, msgspec.Meta(ge=0, le=int(MAX_TIMESTAMP))]
Secret = Annotated[bytes, msgspec.Meta(min_length=SECRET_BYTES, max_length=SECRET_BYTES)]


class _AnyToken(wire.Wire, frozen=True):
    @property
    def guest_key(self) -> SigningKey:
        """The key with which the holder connects. It depends on every field."""
        return SigningKey.derive(sha256("invitation/token", wire.encode(self)), "invitation/guest")

    @property
    def relays(self) -> tuple[str, ...]:
        """The URLs of the relays through which the holder may connect."""
        return self.urls if isinstance(self, _RelayedToken | _RelayedPublicToken) else ()

    def with_relays(self, urls: tuple[str, ...]) -> Self:
        """Add relays to a token that has none. Without any, it keeps its older encoding."""
        if not urls:
            return self
        kind = _RelayedToken if isinstance(self, Token) else _RelayedPublicToken
        return cast(Self, kind(**msgspec.structs.asdict(self), urls=urls))

    def text(self) -> str:
        """Return the token as it is printed."""
        body = wire.encode(self)
        checksum = sha256("invitation/checksum", body)[:CHECKSUM_BYTES]
        return PREFIX + base64.b32encode(body + checksum).decode().rstrip("=").lower()


class Token(_AnyToken, frozen=True):
    """The content of a one-time token.

    Attributes:
        host: The inviter's host.
        port: Its node's port.
        inviter: Its public identity key.
        name: The only name that may use the token, or None for any.
        expires: When the inviter stops accepting a first use.
        secret: Known only to the inviter and the holder.
    """

    host: Host
    port: Port
    inviter: wire.Bytes32
    name: wire.Name | None
    expires: UnixTime
    secret: Secret

    def __repr__(self) -> str:
        return f"Token(inviter={self.inviter.hex()[:16]}…)"


class PublicToken(_AnyToken, frozen=True):
    """The content of a token that anyone may use, any number of times.

    Attributes:
        run_id: Authenticates the run file, whoever sends it.
        contacts: The host, port and public identity key of some validators.
        secret: Distinguishes the token from those that were revoked.
    """

    run_id: wire.Bytes32
    contacts: Annotated[
        tuple[tuple[Host, Port, wire.Bytes32], ...],
        msgspec.Meta(min_length=1, max_length=MAX_CONTACTS),
    ]
    secret: Secret


class _RelayedToken(Token, frozen=True):
    urls: RelayUrls


class _RelayedPublicToken(PublicToken, frozen=True):
    urls: RelayUrls


def is_token(argument: str) -> bool:
    """Return whether a command-line argument is meant as a token, even a damaged one."""
    at_start = rf"^(?:[^\w/.]|_)*(?:{PREFIX}|\w{{80}})"
    in_a_sentence = rf"(?<![a-z0-9/]){PREFIX}[a-z0-9]{{20}}"
    looks_like_one = re.search(f"{at_start}|{in_a_sentence}", _visible(argument))
    is_path = argument.endswith(".toml") or os.path.lexists(argument)
    return looks_like_one is not None and not is_path


def _visible(text: str) -> str:
    """Return the start of a pasted text in lower case, without zero-width or full-width forms."""
    text = unicodedata.normalize("NFKC", text[: 4 * MAX_TOKEN_CHARS]).lower()
    return "".join(char for char in text if unicodedata.category(char) != "Cf")


def parse_token(text: str) -> Token | PublicToken:
    """Parse a token as a chat or mail program delivers it.

    Text around it is ignored, and so are line breaks, quote marks and other punctuation inside it.

    Raises:
        ConfigError: Its letters and digits are not those that ``Token.text`` returns.
    """
    pieces = accumulate(re.findall(r"[^\W_]+", _visible(text).partition(PREFIX)[2]))
    kinds: tuple[type[Token | PublicToken], ...] = (
        Token,
        PublicToken,
        _RelayedToken,
        _RelayedPublicToken,
    )
    for digits, kind in product(pieces, kinds):
        with suppress(ValueError, DecodeError):
            body = base64.b32decode(digits.upper() + "=" * (-len(digits) % 8))[:-CHECKSUM_BYTES]
            token: Token | PublicToken = wire.decode(body, kind)
            if token.text() == PREFIX + digits:
                return token
    raise ConfigError(
        "the token was altered or is incomplete: its checksum does not match",
        code="token-altered",
        hint=f"copy all of it again, from {PREFIX} on, or ask for a new one",
    )
