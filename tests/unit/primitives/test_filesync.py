"""Each system's strongest call is used to make a file durable."""

from __future__ import annotations

import errno
import fcntl
import os
from collections.abc import Callable

import pytest

from torchbft.primitives.filesync import sync_data, sync_file

FULL_SYNC = 51
both = pytest.mark.parametrize("sync", [sync_data, sync_file])


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Record the calls of a system that has neither ``fdatasync`` nor ``F_FULLFSYNC``."""
    made: list[str] = []
    monkeypatch.delattr(os, "fdatasync", raising=False)
    monkeypatch.delattr(fcntl, "F_FULLFSYNC", raising=False)
    monkeypatch.setattr(os, "fsync", lambda descriptor: made.append("fsync"))
    return made


def add_full_sync(monkeypatch: pytest.MonkeyPatch, calls: list[str], failure: int = 0) -> None:
    def control(descriptor: int, command: int) -> None:
        calls.append("full" if command == FULL_SYNC else "other")
        if failure:
            raise OSError(failure, os.strerror(failure))

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", FULL_SYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)


def test_only_data_is_synced_with_fdatasync(
    calls: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    sync_data(0)
    monkeypatch.setattr(os, "fdatasync", lambda _: calls.append("fdatasync"), raising=False)
    sync_data(0)
    sync_file(0)
    assert calls == ["fsync", "fdatasync", "fsync"]


@both
@pytest.mark.parametrize(
    ("failure", "expected"), [(0, ["full"]), (errno.ENOTSUP, ["full", "fsync"])]
)
def test_a_full_sync_is_preferred_where_the_file_system_has_it(
    sync: Callable[[int], None],
    failure: int,
    expected: list[str],
    calls: list[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    add_full_sync(monkeypatch, calls, failure)
    sync(0)
    assert calls == expected


@both
def test_a_disk_error_is_not_hidden_by_a_second_sync(
    sync: Callable[[int], None], calls: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    add_full_sync(monkeypatch, calls, errno.EIO)
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        sync(0)
    assert calls == ["full"]
