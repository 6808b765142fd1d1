"""Voting keys and membership proposals on disk."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from checks import raises
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.keys import KeyRing, SigningKey
from torchbft.protocols.round.ledger.changes import Remove
from torchbft.storage import fsync, keystore
from torchbft.storage.peer_keys import PeerKeys


def holds(path: Path, key: SigningKey) -> bool:
    data = path.read_bytes()
    return key.seed() in data or key.seed().hex().encode() in data


def test_proposals_round_trip_and_garbage_files_are_skipped(tmp_path: Path) -> None:
    changes = (Remove("peer-c"), Remove("peer-b"))
    for change in changes:
        keystore.save_proposal(tmp_path, change)
    (tmp_path / keystore.PROPOSALS_DIR / "peer-x-0").write_bytes(b"\xff" * 9000)
    (tmp_path / keystore.PROPOSALS_DIR / "peer-y-0").mkdir()
    assert set(keystore.load_proposals(tmp_path)) == set(changes)
    assert keystore.remove_proposal(tmp_path, changes[0])
    assert not keystore.remove_proposal(tmp_path, changes[0])
    assert keystore.load_proposals(tmp_path) == (changes[1],)


def test_rotated_keys_are_private_and_load_in_order(tmp_path: Path) -> None:
    first = PeerKeys.create(tmp_path).voting
    assert keystore.load_keyring(first, tmp_path) is first
    made = [keystore.create_rotated_key(tmp_path) for _ in range(10)]
    assert [key.public for key in keystore.rotated_keys(tmp_path)] == [k.public for k in made]
    ring = keystore.load_keyring(first, tmp_path)
    assert isinstance(ring, KeyRing)
    assert ring.publics == (first.public, *(key.public for key in made))
    assert all((path.stat().st_mode & 0o077) == 0 for path in tmp_path.glob("*.key"))


class Crash(BaseException):
    """Simulates the death of the process."""


@pytest.mark.parametrize("point", ["before", "overwritten", "drafted", "renamed"])
def test_a_crash_during_erasure_leaves_the_key_intact_or_erased(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, point: str
) -> None:
    first, second = PeerKeys.create(tmp_path).voting, keystore.create_rotated_key(tmp_path)
    path = tmp_path / keystore.VOTING_KEY
    calls = {"before": (Path, "open"), "overwritten": (keystore, "replace_file")}
    calls |= {"drafted": (os, "replace"), "renamed": (fsync, "sync_directory")}

    def crash(*_: object, **__: object) -> None:
        raise Crash

    with monkeypatch.context() as patched:
        patched.setattr(*calls[point], crash)
        with pytest.raises(Crash):
            keystore._erase(path, first.public)
    gone = point != "before"
    assert keystore.is_erased(path) == gone
    assert holds(path, first) != gone
    assert PeerKeys.load(tmp_path).voting.public == (second if gone else first).public
    assert PeerKeys.create(tmp_path).voting.public == PeerKeys.load(tmp_path).voting.public
    keystore.erase_key(tmp_path, first.public)
    assert keystore.is_erased(path)
    ring = keystore.load_keyring(first, tmp_path)
    assert isinstance(ring, KeyRing)
    assert ring.publics == (second.public,), "not even if its owner still has it in memory"


@pytest.mark.parametrize("written", [1, 32, 64])
@pytest.mark.parametrize("end", ["first", "last"])
def test_a_partly_overwritten_key_counts_as_erased(tmp_path: Path, written: int, end: str) -> None:
    PeerKeys.create(tmp_path)
    second = keystore.create_rotated_key(tmp_path)
    path = tmp_path / keystore.VOTING_KEY
    text, mark = path.read_bytes(), keystore.ERASED[:1] * written
    path.write_bytes(mark + text[written:] if end == "first" else text[:-written] + mark)
    assert keystore.is_erased(path)
    assert PeerKeys.load(tmp_path).voting.public == second.public


def test_erasing_replaces_only_that_key_with_a_private_marker(tmp_path: Path) -> None:
    PeerKeys.create(tmp_path)
    second, third = (keystore.create_rotated_key(tmp_path) for _ in range(2))
    assert keystore.erase_key(tmp_path, second.public)
    assert not keystore.erase_key(tmp_path, second.public)
    assert [key.public for key in keystore.rotated_keys(tmp_path)] == [third.public]
    left = tmp_path / "voting-2.key"
    assert left.read_bytes() == keystore.ERASED + second.public.hex().encode() + b"\n"
    assert left.stat().st_mode & 0o777 == 0o600
    fourth = keystore.create_rotated_key(tmp_path)
    assert [k.public for k in keystore.rotated_keys(tmp_path)] == [third.public, fourth.public]
    assert not list(tmp_path.glob("*.tmp"))


def test_a_missing_key_is_an_error_and_not_treated_as_erased(tmp_path: Path) -> None:
    """Only erasure lets a later key replace the first one."""
    PeerKeys.create(tmp_path)
    keystore.create_rotated_key(tmp_path)
    (tmp_path / keystore.VOTING_KEY).unlink()
    with raises(ConfigError, "key-unreadable"):
        PeerKeys.load(tmp_path)
