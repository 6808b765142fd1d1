"""ZIP-215 verification on the edge cases with which CometBFT's Ed25519 library is tested.

``ed25519_edges.json.gz`` holds [key, message, signature, valid, source] entries, taken from the
test data of curve25519-voi: the 196 pairs of small-order points from ZIP 215 (de Valence), the 12
cases of "Taming the many EdDSAs" (Chalkias, Garillot and Nikolaenko 2020), and 768 cases from
C2SP's CCTV.
"""

import gzip
import json
from pathlib import Path
from random import Random

import pytest
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from cometbft_chain import crafted_signature
from torchbft.primitives.keys import SigningKey, verify_bare
from torchbft.primitives.zip215 import verify_cofactored, verify_zip215

DATA = Path(__file__).resolve().parents[2] / "data" / "ed25519_edges.json.gz"
EDGES = [
    (bytes.fromhex(key), bytes.fromhex(message), bytes.fromhex(signature), valid, source)
    for key, message, signature, valid, source in json.loads(gzip.decompress(DATA.read_bytes()))
]
ORDER = 2**252 + 27742317777372353535851937790883648493
EVERY = {"zip215": 3, "speccheck": 1, "cctv": 9}
"""The sampling stride per source. The large sets are repetitive, so a sample suffices."""


def some(source: str) -> list[tuple[bytes, bytes, bytes, bool]]:
    return [edge[:4] for edge in EDGES if edge[4] == source][:: EVERY[source]]


@pytest.mark.parametrize("source", EVERY)
def test_published_edge_cases_give_the_expected_result(source: str) -> None:
    edges = some(source)
    assert len(edges) >= 12
    for key, message, signature, valid in edges:
        assert verify_cofactored(key, message, signature) is valid
        assert verify_zip215(key, message, signature) is valid


def test_the_edge_cases_distinguish_zip215_from_libsodium() -> None:
    """Control: libsodium rejects most of them, and accepts none that ZIP-215 rejects."""
    outcomes = [(verify_bare(*edge[:3]), edge[3]) for edge in EDGES]
    assert sum(valid and not strict for strict, valid in outcomes) > 900
    assert not any(strict and not valid for strict, valid in outcomes)
    assert [edge[3] for edge in EDGES if edge[4] == "speccheck"].count(False) == 3


@pytest.mark.parametrize("source", EVERY)
def test_edge_cases_fail_for_a_different_message(source: str) -> None:
    """The exception is a small-order key, whose signature is valid for any message."""
    found = 0
    for key, message, signature, _ in some(source)[:24]:
        if verify_cofactored(key, b"another" + message, signature):
            assert verify_cofactored(key, b"a third" + message, signature)
        else:
            found += 1
    assert found or source == "zip215"


def test_any_flipped_bit_invalidates_a_signature() -> None:
    random = Random(1)
    key = SigningKey.derive(bytes(32), "zip215")
    message = b"\x21\x08\x02"
    signature = key.sign_foreign(message)
    assert verify_cofactored(key.public, message, signature)
    for _ in range(40):
        whole = bytearray(key.public + signature + message)
        at = random.randrange(len(whole))
        whole[at] ^= 1 << random.randrange(8)
        parts = bytes(whole[:32]), bytes(whole[96:]), bytes(whole[32:96])
        assert not verify_zip215(*parts), f"byte {at}"


def test_a_non_canonical_s_is_rejected() -> None:
    key = SigningKey.derive(bytes(32), "zip215")
    signature = key.sign_foreign(b"m")
    larger = int.from_bytes(signature[32:], "little") + ORDER
    assert not verify_zip215(key.public, b"m", signature[:32] + larger.to_bytes(32, "little"))


@pytest.mark.parametrize("length", [0, 63, 65])
def test_wrong_lengths_are_rejected_without_raising(length: int) -> None:
    assert not verify_zip215(bytes(32), b"", bytes(length))
    assert not verify_cofactored(bytes(length), b"", bytes(64))


def test_a_crafted_signature_passes_zip215_but_not_openssl() -> None:
    key, message = SigningKey.derive(bytes(32), "crafty"), b"a vote"
    signature = crafted_signature(key, message)
    with pytest.raises(InvalidSignature):
        Ed25519PublicKey.from_public_bytes(key.public).verify(signature, message)
    assert not verify_bare(key.public, message, signature)
    assert verify_zip215(key.public, message, signature)
    assert not verify_zip215(key.public, b"another", signature)
