"""Mutual TLS 1.3 with the members' Ed25519 identity keys, configured from the roster alone.

A member's certificate is a pure function of its name and public key: every field is fixed, and the
issuer's private key is public. Each peer can therefore derive the exact certificate of every other
member and load those (CA:FALSE) as its trust anchors. No certificates are distributed. This is safe
because:

- An anchor is trusted only for itself (``X509_V_FLAG_PARTIAL_CHAIN`` and a byte-exact match). The
  issuer is not an anchor, so anything else signed by it or by a member is rejected.
- The TLS handshake proves possession of the identity key in the certificate.
- After the handshake, the peer's raw public key is looked up in the roster. Names in certificates
  are never trusted.

Session tickets are disabled, because a resumed session would skip the proof of possession.
"""

from __future__ import annotations

import secrets
import ssl
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import lru_cache
from pathlib import Path
from typing import IO

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    PublicFormat,
)
from cryptography.x509.oid import NameOID

from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import temporary_space
from torchbft.primitives.filemap import anonymous_file, has_memory_files
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey

ISSUER_NAME = "torchbft roster"
_ISSUER = Ed25519PrivateKey.from_private_bytes(sha256("tls/public-issuer"))
_NOT_BEFORE = datetime(2000, 1, 1, tzinfo=UTC)
_NOT_AFTER = datetime(9999, 12, 31, tzinfo=UTC)
"""Certificates never expire. The roster ends a membership, so a wrong clock cannot lock a member
out.
"""

CACHED_CERTIFICATES = 1024
"""Three times the largest roster."""


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


@lru_cache(maxsize=CACHED_CERTIFICATES)
def certificate(name: PeerId, public: bytes) -> bytes:
    """Derive the DER certificate of the member with this name and 32-byte public key."""
    unsigned = (
        x509.CertificateBuilder()
        .subject_name(_name(name))
        .issuer_name(_name(ISSUER_NAME))
        .serial_number(int.from_bytes(sha256("tls/serial", public)[:8], "big") | 1)
        .public_key(Ed25519PublicKey.from_public_bytes(public))
        .not_valid_before(_NOT_BEFORE)
        .not_valid_after(_NOT_AFTER)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    )
    return unsigned.sign(_ISSUER, None).public_bytes(Encoding.DER)


def raw_public(der: bytes | None) -> bytes | None:
    """Return the raw Ed25519 key in a DER certificate, or None if there is no such key."""
    if der is None:
        return None
    key = x509.load_der_x509_certificate(der).public_key()
    if not isinstance(key, Ed25519PublicKey):
        return None
    return key.public_bytes(Encoding.Raw, PublicFormat.Raw)


def _context(
    purpose: int, services: Sequence[str], roster: Mapping[PeerId, bytes]
) -> ssl.SSLContext:
    context = ssl.SSLContext(purpose)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.set_alpn_protocols(list(services))
    for name, public in roster.items():
        context.load_verify_locations(cadata=certificate(name, public))
    return context


@contextmanager
def _scratch_file() -> Iterator[tuple[IO[bytes], str]]:
    """Yield a file and its path. Where it is in memory, a full disk cannot prevent connections."""
    if has_memory_files() and Path("/proc/self/fd").exists():
        with open(anonymous_file(), "wb") as memory:
            yield memory, f"/proc/self/fd/{memory.fileno()}"
    else:
        with tempfile.NamedTemporaryFile(prefix="torchbft-", suffix=".pem") as file:
            yield file, file.name


def _load_identity(context: ssl.SSLContext, me: PeerId, key: SigningKey) -> None:
    """Load our key. ``ssl`` only reads files, so write it encrypted with a one-time password."""
    password = secrets.token_bytes(32).hex().encode()
    private = Ed25519PrivateKey.from_private_bytes(key.seed()).private_bytes(
        Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(password)
    )
    public = ssl.DER_cert_to_PEM_cert(certificate(me, key.public)).encode()
    with temporary_space(), _scratch_file() as (file, path):
        file.write(public + private)
        file.flush()
        context.load_cert_chain(path, password=password)


def server_context(
    me: PeerId, key: SigningKey, roster: Mapping[PeerId, bytes], services: Sequence[str]
) -> ssl.SSLContext:
    """Create a context that accepts only the roster's members, for the given ALPN service names."""
    context = _context(ssl.PROTOCOL_TLS_SERVER, services, roster)
    context.num_tickets = 0
    _load_identity(context, me, key)
    return context


def client_context(
    me: PeerId, key: SigningKey, roster: Mapping[PeerId, bytes], service: str
) -> ssl.SSLContext:
    """Create a context for dialing one service of a member."""
    context = _context(ssl.PROTOCOL_TLS_CLIENT, [service], roster)
    _load_identity(context, me, key)
    return context
