"""Ed25519 keys, signatures and key files.

All torchbft signatures are verified by libsodium's strict rule (RFC 8032, section 5.1.7): it
rejects small-order and non-canonical keys and S ≥ L, and uses the cofactorless equation.
Conformance vectors pin what it accepts.
"""

from __future__ import annotations

import os
import secrets
from functools import lru_cache
from pathlib import Path

from nacl import bindings
from nacl.exceptions import BadSignatureError
from nacl.signing import SigningKey as _NaclKey

from torchbft.primitives.digests import DOMAIN_PREFIX, sha256
from torchbft.primitives.errors import ConfigError, MisuseError
from torchbft.primitives.filesync import sync_file

SIGNATURE_BYTES = 64
VERIFY_CACHE = 16_384
"""How many verification results are cached. A block's votes appear again in its certificate."""

MAX_REMEMBERED = 4096
"""The longest message whose verification is cached, which bounds the cache at 64 MiB."""


def _message(domain: str, body: bytes) -> bytes:
    return (DOMAIN_PREFIX + domain).encode() + b"\0" + body


class SigningKey:
    """A secret Ed25519 key. ``repr`` shows only the public key, and pickling is rejected.

    Args:
        seed: The 32 secret bytes.

    Example:
        >>> key = SigningKey.generate()
        >>> signature = key.sign("example", b"message")
        >>> verify(key.public, "example", b"message", signature)
        True
    """

    __slots__ = ("_key", "public")

    def __init__(self, seed: bytes) -> None:
        self._key = _NaclKey(seed)
        self.public: bytes = bytes(self._key.verify_key)

    @classmethod
    def generate(cls) -> SigningKey:
        """Return a new key from the operating system's random source."""
        return cls(secrets.token_bytes(32))

    @classmethod
    def derive(cls, seed: bytes, purpose: str) -> SigningKey:
        """Derive a key from a 32-byte secret seed. Each purpose yields an independent key."""
        return cls(sha256("key/derive", seed, purpose.encode()))

    def sign(self, domain: str, body: bytes) -> bytes:
        """Return the deterministic 64-byte signature of ``body`` under ``domain``."""
        return self._key.sign(_message(domain, body)).signature

    def sign_foreign(self, message: bytes) -> bytes:
        """Sign a message of another protocol, such as a CometBFT vote, without a torchbft domain.

        Raises:
            MisuseError: If the message starts with ``DOMAIN_PREFIX`` and could pass for one of
                ours.
        """
        if message.startswith(DOMAIN_PREFIX.encode()):
            raise MisuseError("a torchbft message must be signed with sign()", where="sign_foreign")
        return self._key.sign(message).signature

    def seed(self) -> bytes:
        """Return the 32 secret bytes. Use them only for key files and TLS certificates."""
        return bytes(self._key)

    def __repr__(self) -> str:
        return f"SigningKey(public={self.public.hex()[:16]}…)"

    def __reduce__(self) -> str:
        raise TypeError("a secret key cannot be pickled")


class KeyRing:
    """A member's own voting keys, indexed by public key.

    During a key rotation it holds both the current and the next key. A protocol signs with
    whichever one the ledger lists for the round or height.
    """

    def __init__(self, *keys: SigningKey) -> None:
        self._keys = {key.public: key for key in keys}

    @classmethod
    def of(cls, key: SigningKey | KeyRing) -> KeyRing:
        """Wrap a single key in a ring, or return a ring unchanged."""
        return key if isinstance(key, KeyRing) else cls(key)

    def add(self, key: SigningKey) -> None:
        """Add a key."""
        self._keys[key.public] = key

    def forget(self, public: bytes) -> None:
        """Remove a key if it is present."""
        self._keys.pop(public, None)

    def get(self, public: bytes | None) -> SigningKey | None:
        """Return the secret key for a public key, or None if the ring does not hold it."""
        return self._keys.get(public) if public is not None else None

    @property
    def publics(self) -> tuple[bytes, ...]:
        """The public keys in the ring."""
        return tuple(self._keys)


@lru_cache(maxsize=VERIFY_CACHE)
def _verify(public: bytes, message: bytes, signature: bytes) -> bool:
    try:
        bindings.crypto_sign_open(signature + message, public)
    except BadSignatureError, ValueError, TypeError:
        return False
    return True


def verify(public: bytes, domain: str, body: bytes, signature: bytes) -> bool:
    """Return whether ``signature`` signs ``body`` under ``domain``. Never raises."""
    return verify_bare(public, _message(domain, body), signature)


def verify_bare(public: bytes, message: bytes, signature: bytes) -> bool:
    """Like ``verify``, for a message of another protocol that has no torchbft domain."""
    if len(public) != 32 or len(signature) != SIGNATURE_BYTES:
        return False
    if len(message) > MAX_REMEMBERED:
        return _verify.__wrapped__(public, message, signature)
    return _verify(public, message, signature)


def save_key(path: Path, key: SigningKey) -> None:
    """Write a key file with mode 0600.

    Raises:
        ConfigError: If the file exists.
    """
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        raise ConfigError(
            "the key file already exists",
            where=str(path),
            hint="use it, or move it away first",
            code="key-exists",
        ) from None
    with os.fdopen(descriptor, "w") as file:
        file.write(key.seed().hex() + "\n")
        file.flush()
        sync_file(file.fileno())


def load_key(path: Path) -> SigningKey:
    """Read a key file.

    Raises:
        ConfigError: If the file is missing, accessible to other users, or not a key.
    """
    try:
        mode = path.stat().st_mode
        text = path.read_text().strip()
    except OSError as error:
        raise ConfigError(
            f"cannot read the key file: {error.strerror}",
            code="key-unreadable",
            where=str(path),
            hint="create one with: torchbft init --name NAME",
        ) from None
    if mode & 0o077:
        raise ConfigError(
            "other users can access the key file",
            where=str(path),
            hint=f"chmod 600 {path}",
            code="key-permissions",
        )
    try:
        return SigningKey(bytes.fromhex(text))
    except ValueError:
        raise ConfigError(
            "not a key file", where=str(path), hint="expected 64 hex digits", code="key-invalid"
        ) from None
