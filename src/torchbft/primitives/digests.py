"""Domain-separated hashes: SHA-256 for small messages and BLAKE3 for tensors.

Every digest starts with a versioned domain string, so a hash of one kind of value is never valid
for another. Each part is length-prefixed, so bytes cannot be shifted between parts.
"""

from __future__ import annotations

import hashlib
from functools import cache

from blake3 import blake3

DIGEST_BYTES = 32
DOMAIN_PREFIX = "torchbft/1/"
CHUNK_BYTES = 64 * 1024
"""The unit of payload transfer and hashing, small enough to detect a bad sender early."""

_JOINED_BYTES = CHUNK_BYTES
"""Inputs up to this size are concatenated first: unaligned updates are up to 3 times slower."""

Buffer = bytes | bytearray | memoryview


@cache
def _domain_header(domain: str) -> bytes:
    """Return the prefix of all digests of a domain. Domains are literals, so the cache is small."""
    name = (DOMAIN_PREFIX + domain).encode()
    return len(name).to_bytes(2, "big") + name


def _framed(domain: str, parts: tuple[Buffer, ...]) -> tuple[list[Buffer], int]:
    """Return the pieces to hash, and the total size of the parts."""
    framed: list[Buffer] = [_domain_header(domain)]
    total = 0
    for part in parts:
        size = part.nbytes if isinstance(part, memoryview) else len(part)
        framed += (size.to_bytes(8, "big"), part)
        total += size
    return framed, total


def sha256(domain: str, *parts: Buffer) -> bytes:
    """Return the 32-byte SHA-256 digest of small values such as statements and blocks."""
    return hashlib.sha256(b"".join(_framed(domain, parts)[0])).digest()


def blake3_digest(domain: str, *parts: Buffer) -> bytes:
    """Return the 32-byte BLAKE3 digest of large values such as tensors."""
    framed, size = _framed(domain, parts)
    if size <= _JOINED_BYTES:
        return blake3(b"".join(framed)).digest()
    digest = blake3()
    for piece in framed:
        digest.update(piece)
    return digest.digest()


_CHUNK_KEY = blake3_digest("payload/chunk")
"""Chunks use keyed BLAKE3 for domain separation. A prefix would misalign a chunk with BLAKE3's
internal tree and halve the speed. The payload root binds the length.
"""


def chunk_digests(payload: Buffer) -> list[bytes]:
    """Return one digest per 64 KiB chunk of a payload. The last chunk may be shorter."""
    view = memoryview(payload).cast("B")
    return [
        blake3(view[start : start + CHUNK_BYTES], key=_CHUNK_KEY).digest()
        for start in range(0, view.nbytes, CHUNK_BYTES)
    ]


def root_of_chunks(length: int, chunks: list[bytes]) -> bytes:
    """Return the payload root, given the payload's length and its chunk digests."""
    return blake3_digest("payload/root", length.to_bytes(8, "big"), b"".join(chunks))


def payload_root(payload: Buffer) -> bytes:
    """Return the root of a payload's two-level hash tree over 64 KiB chunks."""
    return root_of_chunks(memoryview(payload).nbytes, chunk_digests(payload))


_DIGEST_LENGTH = DIGEST_BYTES.to_bytes(8, "big")


def merkle_root(domain: str, leaves: list[bytes]) -> bytes:
    """Return the root of a binary Merkle tree over 32-byte leaves, shaped as in RFC 6962."""
    if not leaves:
        return blake3_digest(domain + "/empty")
    leaf, node = (_domain_header(domain + kind) + _DIGEST_LENGTH for kind in ("/leaf", "/node"))
    level = [blake3(leaf + digest).digest() for digest in leaves]
    while len(level) > 1:
        pairs = zip(level[::2], level[1::2], strict=False)
        above = [blake3(node + left + _DIGEST_LENGTH + right).digest() for left, right in pairs]
        level = above + level[len(level) - len(level) % 2 :]
    return level[0]
