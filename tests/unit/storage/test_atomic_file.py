"""Atomic files hold the old or the new value, whatever happens during a write."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from checks import raises
from torchbft.primitives.errors import StorageError
from torchbft.storage.atomic_file import MAGIC, MAX_VALUE_BYTES, load_value, save_value

HINT = "remove it"


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "value"


def test_a_missing_file_loads_as_none(path: Path) -> None:
    assert load_value(path, HINT) is None


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.lists(st.binary(max_size=300), min_size=1, max_size=4))
def test_the_newest_value_is_read_back(path: Path, values: list[bytes]) -> None:
    for value in values:
        save_value(path, value)
        assert load_value(path, HINT) == value
    assert [each.name for each in path.parent.iterdir()] == ["value"]


def test_any_damage_or_truncation_is_reported_with_the_hint(path: Path) -> None:
    save_value(path, b"some state")
    good = path.read_bytes()
    for at in range(len(good)):
        for bad in (good[:at], good[:at] + bytes([good[at] ^ 1]) + good[at + 1 :]):
            path.write_bytes(bad)
            with raises(StorageError, "corrupt-file") as caught:
                load_value(path, HINT)
            assert caught.value.hint == HINT
            assert str(path) in str(caught.value)
    path.write_bytes(good + b"x")
    with raises(StorageError, "corrupt-file"):
        load_value(path, HINT)
    path.write_bytes(good)
    assert load_value(path, HINT) == b"some state"


def test_an_oversized_file_is_reported_as_corrupt(path: Path) -> None:
    path.write_bytes(MAGIC)
    os.truncate(path, MAX_VALUE_BYTES + 100)
    with raises(StorageError, "corrupt-file"):
        load_value(path, HINT)


def test_an_unreadable_file_is_a_disk_error(path: Path) -> None:
    path.mkdir()
    with raises(StorageError, "disk-error"):
        load_value(path, HINT)


def _at_once(*_: Any, **__: Any) -> Any:
    raise OSError(errno.ENOSPC, "No space left on device")


def _half(self: Path, content: bytes) -> int:
    with self.open("wb") as file:
        file.write(content[: len(content) // 2])
    raise OSError(errno.ENOSPC, "No space left on device")


@pytest.mark.parametrize(
    "fails",
    [
        lambda m: m.setattr(Path, "write_bytes", _at_once),
        lambda m: m.setattr(Path, "write_bytes", _half),
        lambda m: m.setattr("torchbft.storage.fsync.os.fsync", _at_once),
        lambda m: m.setattr("torchbft.storage.fsync.os.replace", _at_once),
    ],
)
def test_a_full_disk_keeps_the_old_value(
    path: Path, monkeypatch: pytest.MonkeyPatch, fails: Callable[[pytest.MonkeyPatch], None]
) -> None:
    save_value(path, b"old")
    with monkeypatch.context() as broken:
        fails(broken)
        with raises(StorageError, "disk-full") as caught:
            save_value(path, b"new")
        assert "free space" in caught.value.hint
    assert load_value(path, HINT) == b"old"
    assert [each.name for each in path.parent.iterdir()] == ["value"]
    save_value(path, b"new")
    assert load_value(path, HINT) == b"new"


def test_a_crash_during_a_write_keeps_the_old_value(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A kill runs no cleanup, so the partial file stays until the next write replaces it."""

    class Killed(BaseException):
        pass

    def killed(self: Path, content: bytes) -> int:
        with self.open("wb") as file:
            file.write(content[:20])
        raise Killed

    save_value(path, b"old")
    with monkeypatch.context() as broken:
        broken.setattr(Path, "write_bytes", killed)
        with pytest.raises(Killed):
            save_value(path, b"new")
    assert load_value(path, HINT) == b"old"
    save_value(path, b"newer")
    assert load_value(path, HINT) == b"newer"


def test_the_file_is_synced_before_it_is_renamed(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    done: list[str] = []
    for name in ("fsync", "replace"):
        real = getattr(os, name)

        def noted(*given: Any, name: str = name, real: Any = real) -> Any:
            done.append(name)
            return real(*given)

        monkeypatch.setattr(f"torchbft.storage.fsync.os.{name}", noted)
    save_value(path, b"value")
    assert done == ["fsync", "replace", "fsync"], "sync the file, rename it, sync the directory"
