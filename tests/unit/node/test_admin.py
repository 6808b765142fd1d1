"""Operator commands to a running node."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from node_swarm import LocalSwarm, run_swarm
from torchbft.node import admin
from torchbft.node.context import NodeContext
from torchbft.primitives.ids import PeerId
from torchbft.protocols.round.roles.interface import VoidRequested

A = PeerId("peer-a")


def test_a_void_request_is_signalled_truncated_and_read_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: list[tuple[int, int]] = []
    monkeypatch.setattr(admin, "signal_holder", lambda *given: sent.append(given))
    assert admin.pop_void_request(tmp_path) is None
    admin.request_void(tmp_path, "x" * 500)
    assert sent == [(tmp_path, signal.SIGURG)]
    assert admin.has_void_request(tmp_path)
    assert admin.pop_void_request(tmp_path) == "x" * admin.MAX_REASON
    assert admin.pop_void_request(tmp_path) is None
    assert not admin.has_void_request(tmp_path)


def test_a_request_with_invalid_utf8_is_still_read(tmp_path: Path) -> None:
    admin.cancel_void_request(tmp_path)
    (tmp_path / "prefer-void").write_bytes(b"\xff\xfe")
    assert admin.pop_void_request(tmp_path) == "\ufffd\ufffd"


def test_the_admin_signal_does_not_kill_a_process_without_a_handler() -> None:
    """A node that is still starting has not installed its handler yet."""
    assert signal.getsignal(admin.ADMIN_SIGNAL) in (signal.SIG_DFL, None)
    os.kill(os.getpid(), admin.ADMIN_SIGNAL)


def test_a_node_votes_to_void_only_a_round_that_waits_for_its_root(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fed: list[Any] = []

    async def story(swarm: LocalSwarm) -> None:
        host = swarm.up(A)
        await swarm.until(lambda: swarm.phase(A) != "")
        admin.request_void(tmp_path / A, "too early")
        await swarm.until(lambda: not admin.has_void_request(tmp_path / A))
        await swarm.until(lambda: host._node.model.ready)
        powers = [1, 0]
        unsigned = SimpleNamespace(number=4, power=lambda names: powers.pop())
        due = SimpleNamespace(unsigned_round=unsigned)
        monkeypatch.setattr(NodeContext, "state", due)
        monkeypatch.setattr(host._effects, "feed", fed.append)
        # No await until the undo: the node's other tasks must not see this state.
        for reason in ("without a vote", "two versions"):
            admin.request_void(tmp_path / A, reason)
            host._on_admin_signal()
            assert not admin.has_void_request(tmp_path / A)
        host._on_admin_signal()  # the request has been consumed
        monkeypatch.undo()

    swarm = LocalSwarm(tmp_path)
    run_swarm(swarm, story)
    requests = [event for event in fed if isinstance(event, VoidRequested)]
    assert requests == [VoidRequested(4, "two versions")]
    assert "no round is waiting for its root" in swarm.notices(A)
    assert "round 4: this peer votes to void it: two versions" in swarm.notices(A)
