"""The peer host on real sockets and disks: failures, restarts, state sync and bad input."""

from __future__ import annotations

import asyncio
import errno
import math
import os
import socket
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
import torch

import node_swarm
from checks import raises
from node_swarm import LIMIT, PATIENT, LocalSwarm, honest, initial_state, run_swarm, update
from torchbft.attacks.protocol.byzantine_peer import peer_builder
from torchbft.attacks.protocol.ordering import DoubleVoter
from torchbft.net.payloads import plane
from torchbft.net.ports import free_ports
from torchbft.node import payload_service, shutdown
from torchbft.node.consensus.embedded import EmbeddedConsensus
from torchbft.node.driver import PeerHost
from torchbft.node.exits import EXIT_FAILED, EXIT_FINISHED
from torchbft.node.state_sync import service
from torchbft.node.state_sync.service import STATE
from torchbft.node.telemetry.subscriber import NO_PEER_CONNECTED, TelemetrySubscriber
from torchbft.primitives import telemetry
from torchbft.primitives.digests import payload_root
from torchbft.primitives.effects import Broadcast, Effect, Received
from torchbft.primitives.errors import ConfigError, CorruptLogError, StorageError
from torchbft.primitives.ids import PeerId, Round
from torchbft.protocols.pbft import block_sync
from torchbft.protocols.peer import ROUND, PbftPeer
from torchbft.protocols.round.ledger.messages import try_parse
from torchbft.protocols.round.ledger.state import RoundPhase
from torchbft.protocols.round.roles.interface import Halt
from torchbft.storage.lock import lock_holder
from torchbft.storage.wal import AppendLog, read_log
from torchbft.tensors.state import AgreedState

A, B, C, D = (PeerId(f"peer-{letter}") for letter in "abcd")


def equal_roots(swarm: LocalSwarm) -> bool:
    roots = {swarm.root(name) for name in swarm.names}
    return len(roots) == 1 and roots != {""}


def test_four_peers_train_to_the_same_root(tmp_path: Path) -> None:
    async def story(swarm: LocalSwarm) -> None:
        for name in swarm.names:
            swarm.up(name)
        await swarm.finished()
        codes = [await swarm.tasks[name] for name in swarm.names]
        assert codes == [EXIT_FINISHED] * 4

    swarm = LocalSwarm(tmp_path, timing=PATIENT)
    run_swarm(swarm, story)
    assert equal_roots(swarm)
    for name in swarm.names:
        rounds = swarm.rounds(name)
        assert [rounds[r].accepted for r in range(3)] == [tuple(swarm.names)] * 3
        trainee = swarm.trainees[name]
        assert trainee.opened == [0, 1, 2]
        assert [(c.round, c.accepted, c.void) for c in trainee.closed] == [
            (r, True, False) for r in range(3)
        ]
        assert trainee.over is not None
        assert trainee.over.status == "finished"


def test_the_trainer_gets_its_results_without_any_telemetry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A round's result decides the error-feedback residual, so it must come from the ledger."""
    monkeypatch.setattr(TelemetrySubscriber, "handle", lambda self, event: None)

    def payload(name: PeerId, round_: int) -> bytes:
        return update(math.nan) if (name, round_) == (D, 1) else honest(name, round_)

    async def story(swarm: LocalSwarm) -> None:
        for name in swarm.names:
            swarm.up(name, payload)
        await swarm.until(lambda: all(trainee.over for trainee in swarm.trainees.values()))

    swarm = LocalSwarm(tmp_path, rounds=2, timing=PATIENT)
    run_swarm(swarm, story)
    assert swarm.records(D, telemetry.Record) == []
    results = {
        name: [(c.accepted, c.reason, c.members) for c in swarm.trainees[name].closed]
        for name in (A, D)
    }
    assert results[A] == [(True, "", (A, B, C, D)), (True, "", (A, B, C))]
    assert results[D] == [(True, "", (A, B, C, D)), (False, "payload", (A, B, C))]


def test_an_effect_without_a_handler_stops_the_node(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    class Unknown:
        pass

    class EmitsUnknown(PbftPeer):
        def handle(self, event: object, now: float) -> list[Effect]:
            return [Unknown()]

    async def story(swarm: LocalSwarm) -> None:
        swarm.up(A, build=EmitsUnknown)
        assert await swarm.tasks.pop(A) == EXIT_FAILED

    run_swarm(LocalSwarm(tmp_path, count=1), story)
    assert "Unknown [unhandled-effect]" in caplog.text


def test_a_node_serves_metrics_until_it_exits(tmp_path: Path) -> None:
    (port,) = free_ports(1)

    async def story(swarm: LocalSwarm) -> None:
        shutdown.LINGER_SECONDS = LIMIT
        swarm.up(A, metrics_port=port)
        await swarm.finished()
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"GET /metrics HTTP/1.0\r\n\r\n")
        assert b'torchbft_rounds_total{outcome="counted"} 3.0' in await reader.read()
        writer.close()
        await swarm.down(A)
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection("127.0.0.1", port)

    run_swarm(LocalSwarm(tmp_path, count=1), story)


def test_a_single_peer_completes_a_run(tmp_path: Path) -> None:
    async def story(swarm: LocalSwarm) -> None:
        swarm.up(A)
        await swarm.finished()

    swarm = LocalSwarm(tmp_path, count=1)
    run_swarm(swarm, story)
    assert len(swarm.rounds(A)) == 3


MALFORMED = (
    update(1.0, size=7),
    update(1.0)[:-3],
    b"",
    update(math.nan),
    update(1.0) * 40,
    b"\xff" * 60,
)
"""Wrong shape, truncated, empty, NaN, oversized, and garbage."""


@pytest.mark.slow
def test_malformed_payloads_are_attributed_to_their_author_and_stop_nobody(tmp_path: Path) -> None:
    def payload(name: PeerId, round_: int) -> bytes:
        return MALFORMED[round_ % len(MALFORMED)] if name == D else honest(name, round_)

    async def story(swarm: LocalSwarm) -> None:
        for name in swarm.names:
            swarm.up(name, payload)
        await swarm.finished()

    swarm = LocalSwarm(tmp_path, rounds=len(MALFORMED))
    run_swarm(swarm, story)
    assert equal_roots(swarm)
    for name in (A, B, C):
        for ended in swarm.rounds(name).values():
            assert "peer-d" not in ended.accepted
        refusals = [r for ended in swarm.rounds(name).values() for r in ended.refusals]
        judged = [r for r in refusals if r.outcome == "malformed"]
        assert {r.peer for r in judged} == {"peer-d"}
        assert {r.evidence for r in judged} == {"f+1 signed observations"}
        named = {r.peer for r in swarm.records(name, telemetry.Accused) if r.named}
        assert named == {"peer-d"}
    assert not any(closed.accepted for closed in swarm.trainees[D].closed)


@pytest.mark.slow
def test_a_peer_with_differently_rounded_initial_weights_fetches_the_start_state(
    tmp_path: Path,
) -> None:
    """The same seed gives slightly different weights on another type of CPU."""

    async def story(swarm: LocalSwarm) -> None:
        start = initial_state()
        away = replace(start, parameters_D=start.parameters_D + 2.0**-20)
        swarm.up(D, initial=away)
        await swarm.until(lambda: "the initial weights differ" in swarm.notices(D))
        for name in (A, B, C):
            swarm.up(name)
        await swarm.finished()
        assert len({swarm.root(name) for name in swarm.names}) == 1
        assert swarm.trainees[D].opened, "it trained from the others' start state"

    run_swarm(LocalSwarm(tmp_path, rounds=6), story)


@pytest.mark.slow
def test_a_node_keeps_voting_after_its_trainer_dies(tmp_path: Path) -> None:
    def payload(name: PeerId, round_: int) -> bytes:
        if name == D and round_ == 1:
            swarm.trainees[D].endpoint.socket.shutdown(socket.SHUT_RDWR)
        return honest(name, round_)

    async def story(swarm: LocalSwarm) -> None:
        for name in swarm.names:
            swarm.up(name, payload)
        await swarm.finished()

    swarm = LocalSwarm(tmp_path)
    run_swarm(swarm, story)
    assert equal_roots(swarm)
    assert "the trainer has exited" in swarm.notices(D)
    assert swarm.rounds(A)[2].accepted == ("peer-a", "peer-b", "peer-c")


@pytest.mark.slow
def test_a_restarted_peer_resumes_and_its_trainer_gets_the_current_round(
    tmp_path: Path,
) -> None:
    async def story(swarm: LocalSwarm) -> None:
        for name in swarm.names:
            swarm.up(name)
        await swarm.until(lambda: 1 in swarm.rounds(B))
        before = swarm.trainees[B]
        await swarm.down(B)
        swarm.up(B)
        await swarm.finished()
        assert before.opened[-1] <= swarm.trainees[B].opened[0] + 1

    swarm = LocalSwarm(tmp_path, rounds=8)
    run_swarm(swarm, story)
    assert equal_roots(swarm)
    assert swarm.trainees[B].opened, "the restarted trainer was given no round"


@pytest.mark.slow
def test_all_peers_stop_at_once_and_resume_to_the_same_root(tmp_path: Path) -> None:
    async def story(swarm: LocalSwarm) -> None:
        for name in swarm.names:
            swarm.up(name)
        await swarm.until(lambda: all(1 in swarm.rounds(name) for name in swarm.names))
        await swarm.close()
        for name in swarm.names:
            swarm.up(name)
        await swarm.finished()

    swarm = LocalSwarm(tmp_path, rounds=6)
    run_swarm(swarm, story)
    assert equal_roots(swarm)
    ended = {r: e for name in swarm.names for r, e in swarm.rounds(name).items()}
    assert sorted(ended) == list(range(6))
    trained = [swarm.trainees[name].opened for name in swarm.names]
    assert all(trained), "a trainer was given no round after the restart"


class VotesOneRoot:
    """A Byzantine peer that neither sends nor receives root votes after round 0."""

    def __init__(self, *arguments: Any) -> None:
        self._machine = PbftPeer(*arguments)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._machine, name)

    def start(self, now: float) -> list[Effect]:
        return [e for e in self._machine.start(now) if not _is_late_vote(e)]

    def handle(self, event: object, now: float) -> list[Effect]:
        if _is_late_vote(event):
            return []
        return [e for e in self._machine.handle(event, now) if not _is_late_vote(e)]


def _is_late_vote(what: object) -> bool:
    if not isinstance(what, Broadcast | Received) or what.message[:1] != ROUND:
        return False
    vote = try_parse(what.message[1:])
    return vote is not None and vote.statement.round > 0


@pytest.mark.slow
def test_a_lagging_peer_retries_state_sync_until_it_succeeds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The root quorum needs the lagging peer, so one lost request would otherwise stall the run."""
    monkeypatch.setattr(service, "RETRY_SECONDS", 0.2)
    lost = []

    async def story(swarm: LocalSwarm) -> None:
        for name in (A, B, D):
            swarm.up(name, build=VotesOneRoot if name == D else PbftPeer)
        await swarm.until(
            lambda: 0 in swarm.rounds(A) and swarm.hosts[A]._node.state.current.number == 2
        )
        host = swarm.up(C)
        await swarm.until(lambda: hasattr(host, "_node"))
        send = host._node.control.send

        def lossy(to: PeerId, message: bytes) -> None:
            if message[:1] == STATE and len(lost) < 9:
                lost.append(to)
            else:
                send(to, message)

        monkeypatch.setattr(host._node.control, "send", lossy)
        await swarm.finished()

    swarm = LocalSwarm(tmp_path)
    run_swarm(swarm, story)
    assert len(lost) == 9
    assert equal_roots(swarm)
    assert "fetching the agreed state" in swarm.notices(C)
    assert 1 in swarm.rounds(A)


@pytest.mark.slow
def test_a_peer_without_the_final_state_does_not_report_finished(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story(swarm: LocalSwarm) -> None:
        shutdown.LINGER_SECONDS = LIMIT
        monkeypatch.setattr(service, "RETRY_SECONDS", 0.2)
        for name in (A, B, D):
            swarm.up(name)
        await swarm.finished(A, B, D)
        host = swarm.up(C)
        await swarm.until(lambda: hasattr(host, "_node"))
        send, held = host._node.control.send, []

        def holding(to: PeerId, message: bytes) -> None:
            if message[:1] == STATE and released is False:
                held.append(to)
            else:
                send(to, message)

        released = False
        monkeypatch.setattr(host._node.control, "send", holding)
        await swarm.until(lambda: len(held) > 3)
        assert host._machine.application.state.phase == RoundPhase.FINISHED
        host._recorder.update_status(force=True)
        assert swarm.phase(C) != "finished"
        released = True
        await swarm.finished()

    swarm = LocalSwarm(tmp_path)
    run_swarm(swarm, story)
    assert equal_roots(swarm)


def slow_down(host: PeerHost, seconds: float) -> None:
    """Delay every payload that a host serves, including state copies."""
    serve = host._node.data.server.send

    async def later(*given: Any) -> None:
        await asyncio.sleep(seconds)
        await serve(*given)

    host._node.data.server.send = later  # type: ignore[method-assign]


@pytest.mark.slow
def test_a_peer_that_joins_after_the_end_still_gets_the_model(tmp_path: Path) -> None:
    """Finished nodes keep serving beyond their linger time while a member is behind."""

    async def story(swarm: LocalSwarm) -> None:
        shutdown.LINGER_SECONDS = 1.0
        for name in (A, B, D):
            swarm.up(name)
        await swarm.finished(A, B, D)
        ends = asyncio.get_running_loop().time() + 2 * shutdown.LINGER_SECONDS
        await swarm.until(lambda: asyncio.get_running_loop().time() > ends)
        assert [swarm.status(name)["late"] for name in (A, B, D)] == [[C]] * 3
        for name in (A, B, D):
            slow_down(swarm.hosts[name], 3 * shutdown.LINGER_SECONDS)
        swarm.up(C)
        await swarm.finished()
        await swarm.until(lambda: all(task.done() for task in swarm.tasks.values()))

    swarm = LocalSwarm(tmp_path)
    run_swarm(swarm, story)
    assert equal_roots(swarm)


@pytest.mark.slow
def test_a_lagging_peer_learns_why_the_run_halted(tmp_path: Path) -> None:
    """Two of four validators double-vote. Halted nodes must still serve the proof."""

    async def story(swarm: LocalSwarm) -> None:
        shutdown.LINGER_SECONDS = LIMIT
        build = peer_builder(DoubleVoter, seed=b"two", attackers=(A, B))
        for name in (A, B, D):
            swarm.up(name, **({} if name == D else {"build": build}))
        await swarm.until(lambda: all(swarm.phase(name) == "halted" for name in (A, B, D)))
        swarm.up(C)
        await swarm.until(lambda: swarm.phase(C) == "halted")

    swarm = LocalSwarm(tmp_path)
    run_swarm(swarm, story)
    ends = [record for name in swarm.names for record in swarm.records(name, telemetry.RunEnded)]
    [reason] = {end.reason for end in ends}
    assert "peer-a, peer-b of 4 members in round 0 are convicted" in reason


@pytest.mark.slow
def test_blocks_evicted_from_memory_are_served_from_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(block_sync, "HISTORY_BYTES", 1)

    async def story(swarm: LocalSwarm) -> None:
        shutdown.LINGER_SECONDS = LIMIT
        for name in (A, B, D):
            swarm.up(name)
        await swarm.finished(A, B, D)
        swarm.up(C)
        await swarm.finished()

    swarm = LocalSwarm(tmp_path)
    run_swarm(swarm, story)
    assert equal_roots(swarm)


@pytest.mark.slow
def test_a_peer_with_only_damaged_checkpoints_fetches_the_state(tmp_path: Path) -> None:
    async def story(swarm: LocalSwarm) -> None:
        for name in swarm.names:
            swarm.up(name)
        await swarm.until(lambda: 2 in swarm.rounds(C))
        await swarm.down(C)
        for path in [*(tmp_path / C / "checkpoints").iterdir(), tmp_path / C / "start.safetensors"]:
            path.write_bytes(path.read_bytes()[:50])
        swarm.up(C)
        await swarm.finished()

    swarm = LocalSwarm(tmp_path, rounds=8)
    run_swarm(swarm, story)
    assert equal_roots(swarm)
    assert "skipped an unreadable checkpoint" in swarm.notices(C)


def test_a_payload_evicted_before_validation_does_not_stop_the_node(
    tmp_path: Path,
) -> None:
    """A member can push an old payload again while the worker thread is busy."""

    async def story(swarm: LocalSwarm) -> None:
        free = threading.Event()

        def payload(name: PeerId, round_: int) -> bytes:
            free.wait()  # or the store would evict this payload too
            return honest(name, round_)

        host = swarm.up(A, payload)
        await swarm.until(lambda: hasattr(host, "_node") and host._node.model.ready)
        host._effects.in_thread(free.wait, lambda _: None)
        old = host._node.payloads.put(update(1.0), Round(0))
        host._on_stored(B, old)
        host._node.payloads.release(Round(1000))
        assert not host._node.payloads.has(old)
        free.set()
        await swarm.finished()

    run_swarm(LocalSwarm(tmp_path, count=1), story)


def test_one_directory_serves_several_runs_in_turn(tmp_path: Path) -> None:
    """The second run found the first one's log of votes, and halted."""

    async def story(swarm: LocalSwarm) -> None:
        first = swarm.run
        for seed in (first.seed, "44" * 32, first.seed):
            swarm.run = msgspec.structs.replace(first, seed=seed)
            value = float(len(roots))
            swarm.up(A, lambda name, round_, value=value: update(value))
            async with asyncio.timeout(swarm.limit):
                assert await swarm.tasks.pop(A) == EXIT_FINISHED
            roots.append(swarm.root(A))
            found.append("another run" in swarm.notices(A))

    roots: list[str] = []
    found: list[bool] = []
    run_swarm(LocalSwarm(tmp_path, count=1), story)
    assert found == [False, True, True]
    assert roots[0] == roots[2] != roots[1]


# --- bad input ------------------------------------------------------------------------------------


def test_a_trainer_with_a_different_model_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    other = AgreedState.initial(torch.nn.Linear(2, 2))

    async def story(swarm: LocalSwarm) -> None:
        swarm.up(A)
        await swarm.finished()
        await swarm.down(A)
        monkeypatch.setattr(node_swarm, "initial_state", lambda version: other)
        swarm.up(A)
        assert await swarm.tasks.pop(A) == EXIT_FAILED
        await swarm.until(lambda: swarm.trainees[A].over is not None)  # read by another thread

    swarm = LocalSwarm(tmp_path, count=1)
    run_swarm(swarm, story)
    rejected = swarm.trainees[A].over
    assert rejected is not None
    assert f"{rejected.reason} [model-mismatch]" in caplog.text
    assert "torchbft admit" in rejected.hint


def test_an_occupied_port_is_reported_and_leaves_nothing_running(
    tmp_path: Path,
) -> None:
    async def story(swarm: LocalSwarm) -> None:
        with socket.create_server(("127.0.0.1", swarm.run.member(A).port)):
            swarm.up(A)
            with raises(ConfigError, "port-in-use") as rejected:
                await swarm.tasks.pop(A)
        assert str(os.getpid()) in str(rejected.value)
        assert "--listen" in rejected.value.hint
        assert lock_holder(tmp_path / A) is None
        swarm.up(A)
        await swarm.finished()

    run_swarm(LocalSwarm(tmp_path, count=1), story)


def test_a_locked_directory_is_rejected(tmp_path: Path) -> None:
    async def story(swarm: LocalSwarm) -> None:
        swarm.up(A)
        await swarm.until(lambda: swarm.phase(A) != "")
        second = swarm.tasks[A]
        swarm.up(A)
        with raises(StorageError, "directory-locked"):
            await swarm.tasks[A]
        swarm.tasks[A] = second

    run_swarm(LocalSwarm(tmp_path), story)


@pytest.mark.slow
def test_a_torn_last_record_is_dropped_and_logged(
    tmp_path: Path,
) -> None:
    async def story(swarm: LocalSwarm) -> None:
        for name in swarm.names:
            swarm.up(name)
        await swarm.until(lambda: 1 in swarm.rounds(C))
        await swarm.down(C)
        for log in EmbeddedConsensus.logs:
            with (tmp_path / C / f"{log}.log").open("ab") as file:
                file.write(b"\x00\x00\x01")
        swarm.up(C)
        await swarm.finished()

    swarm = LocalSwarm(tmp_path, rounds=5)
    run_swarm(swarm, story)
    assert equal_roots(swarm)
    for log in EmbeddedConsensus.logs:
        assert f"{log}.log: dropped a torn last record" in swarm.notices(C)


@pytest.mark.parametrize(
    ("log", "where"), [("votes", "last"), ("blocks", "middle"), ("statements", "last")]
)
@pytest.mark.slow
def test_a_damaged_log_stops_only_its_peer_and_reports_the_offset(
    tmp_path: Path, log: str, where: str
) -> None:
    async def story(swarm: LocalSwarm) -> None:
        for name in swarm.names:
            swarm.up(name)
        await swarm.until(lambda: 1 in swarm.rounds(C))
        await swarm.down(C)
        path = tmp_path / C / f"{log}.log"
        whole = path.read_bytes()
        place = 60 if where == "middle" else len(whole) - 40
        path.write_bytes(whole[:place] + bytes([whole[place] ^ 4]) + whole[place + 1 :])
        swarm.up(C)
        with raises(CorruptLogError, "corrupt-log") as rejected:
            await swarm.tasks.pop(C)
        assert str(path) in str(rejected.value)
        assert 0 < rejected.value.offset <= place
        assert path.stat().st_size == len(whole), "the log was not modified"
        await swarm.finished(A, B, D)

    swarm = LocalSwarm(tmp_path, rounds=4)
    run_swarm(swarm, story)
    assert len({swarm.root(name) for name in (A, B, D)}) == 1


@pytest.mark.parametrize("where", ["log", "payload", "checkpoint"])
@pytest.mark.slow
def test_a_full_disk_stops_only_its_peer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, where: str
) -> None:
    full = OSError(errno.ENOSPC, "No space left on device")

    def fill_disk(host: PeerHost) -> None:
        def fails(*_: object, **__: object) -> Any:
            raise StorageError("writing failed: the disk is full", where="here", hint="free space")

        if where == "log":
            monkeypatch.setattr(host._logs["votes"], "append", fails)
        elif where == "payload":
            monkeypatch.setattr(host._node.payloads, "put", fails)
        else:
            monkeypatch.setattr(host._node.model.disk._checkpoints, "save", fails)

        def trace_fails(*_: object) -> None:
            raise full

        monkeypatch.setattr(host._recorder._writer, "write", trace_fails)

    async def story(swarm: LocalSwarm) -> None:
        for name in swarm.names:
            swarm.up(name)
        await swarm.until(lambda: 0 in swarm.rounds(C))
        fill_disk(swarm.hosts[C])
        assert await swarm.tasks.pop(C) == EXIT_FAILED
        await swarm.finished(A, B, D)

    swarm = LocalSwarm(tmp_path, rounds=4)
    run_swarm(swarm, story)
    assert len({swarm.root(name) for name in (A, B, D)}) == 1
    over = swarm.trainees[C].over
    assert over is not None
    assert (over.status, over.reason, over.code) == (
        "halted",
        "here: writing failed: the disk is full; free space",
        StorageError.code,
    )


@pytest.mark.slow
def test_a_peer_resumes_after_its_disk_was_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fails(*_: object) -> None:
        raise StorageError("the disk is full")

    async def story(swarm: LocalSwarm) -> None:
        for name in swarm.names:
            swarm.up(name)
        await swarm.until(lambda: 1 in swarm.rounds(C))
        with monkeypatch.context() as patch:
            patch.setattr(swarm.hosts[C]._logs["statements"], "append", fails)
            assert await swarm.tasks.pop(C) == EXIT_FAILED
        records = {
            log: list(read_log(tmp_path / C / f"{log}.log")) for log in EmbeddedConsensus.logs
        }
        assert all(records.values())
        swarm.up(C)
        await swarm.finished()

    swarm = LocalSwarm(tmp_path, rounds=6)
    run_swarm(swarm, story)
    assert equal_roots(swarm)


@pytest.mark.parametrize("place", ["machine", "work", "result"])
def test_an_internal_error_stops_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, place: str
) -> None:
    def broken(*_: object) -> Any:
        raise ZeroDivisionError("a defect")

    async def story(swarm: LocalSwarm) -> None:
        host = swarm.up(A)
        await swarm.until(lambda: 0 in swarm.rounds(A))
        target = {
            "machine": (host._machine, "handle"),
            "work": (host._node.model, "payload_error"),
            "result": (host._recorder, "trained"),
        }[place]
        monkeypatch.setattr(*target, broken)
        if place == "work":
            host._payloads.verdicts.clear()
            host._effects.in_thread(
                lambda: host._node.model.payload_error(bytes(32)), lambda _: None
            )
        assert await swarm.tasks.pop(A) == EXIT_FAILED

    run_swarm(LocalSwarm(tmp_path, count=1, rounds=50), story)


@pytest.mark.slow
def test_pushes_of_old_rounds_are_cancelled(tmp_path: Path) -> None:
    """Otherwise a member that never connects would cost one waiting task per round."""

    async def story(swarm: LocalSwarm) -> None:
        for name in (A, B, C):
            swarm.up(name)
        await swarm.until(lambda: 7 in swarm.rounds(A))
        waiting = {label.round for label, _ in swarm.hosts[A]._node.data.pusher.tasks}
        assert len(waiting) <= 4
        await swarm.finished(A, B, C)

    swarm = LocalSwarm(tmp_path, rounds=10)
    run_swarm(swarm, story)


@pytest.mark.slow
def test_a_repeated_payload_is_kept_while_a_round_needs_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A later round reveals an old payload again without pushing it. Its file must stay."""
    monkeypatch.setattr(plane, "ROUNDS_SERVED", 1)
    push = plane.DataPlane.push

    def once(plane: Any, root: bytes, to: Any, label: Any) -> None:
        if label[0] == 0:
            push(plane, root, to, label)

    monkeypatch.setattr(plane.DataPlane, "push", once)

    async def story(swarm: LocalSwarm) -> None:
        hosts = [
            swarm.up(name, lambda name, r: update(1.0) if name in (A, B) else honest(name, r))
            for name in swarm.names
        ]
        await swarm.finished()
        for host in hosts:
            held = host._node.payloads.roots()
            assert payload_root(update(1.0)) in held
            assert min(held.values()) >= 2, "payloads of early rounds are released"
        paths = (tmp_path / A / "payloads").glob("[0-9]*/*")
        assert len({path.stat().st_ino for path in paths}) == 2 * 5 + 1, "repeats are hard links"

    swarm = LocalSwarm(tmp_path, rounds=5, timing=PATIENT)
    run_swarm(swarm, story)
    assert equal_roots(swarm)
    for name in swarm.names:
        assert [swarm.rounds(name)[r].accepted for r in range(5)] == [tuple(swarm.names)] * 5


@pytest.mark.slow
def test_the_trace_records_absent_peers_and_the_model_size(
    tmp_path: Path,
) -> None:
    async def story(swarm: LocalSwarm) -> None:
        for name in (A, B, C):
            swarm.up(name)
        await swarm.finished(A, B, C)

    swarm = LocalSwarm(tmp_path, rounds=1)
    run_swarm(swarm, story)
    (accused,) = swarm.records(A, telemetry.Accused)
    assert (accused.peer, accused.named, accused.reason) == (
        "peer-d",
        False,
        telemetry.NOT_CONNECTED,
    )
    found = [record.parameters for record in swarm.records(A, telemetry.RunStarted)]
    assert found == [0, initial_state().layout.parameter_count]


def test_the_verdict_cache_is_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(payload_service, "MAX_VERDICTS", 3)

    async def story(swarm: LocalSwarm) -> None:
        for name in swarm.names:
            swarm.up(name)
        await swarm.finished()
        assert len(swarm.hosts[A]._payloads.verdicts) <= 3

    swarm = LocalSwarm(tmp_path, rounds=5)
    run_swarm(swarm, story)
    assert equal_roots(swarm)
    assert [len(swarm.rounds(A)[r].accepted) for r in range(5)] == [4] * 5


@pytest.mark.slow
def test_a_waiting_peer_reports_whom_it_waits_for(tmp_path: Path) -> None:
    async def story(swarm: LocalSwarm) -> None:
        swarm.up(A)
        await swarm.until(lambda: "waiting for 2 more of quorum 3" in swarm.notices(A))

    swarm = LocalSwarm(tmp_path)
    run_swarm(swarm, story)
    notice = next(r for r in swarm.records(A, telemetry.Notice) if "waiting for" in r.text)
    assert notice.waiting_for == ("peer-b", "peer-c", "peer-d")
    assert "not connected: peer-b, peer-c, peer-d" in notice.text
    assert NO_PEER_CONNECTED in notice.text
    assert swarm.status(A)["waiting_for"] == ["peer-b", "peer-c", "peer-d"]


def test_records_are_durable_before_messages_are_sent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Persist, then send: what a peer signed is on its disk before anybody can hold it."""
    order: list[str] = []
    append, sync = AppendLog.append, AppendLog.sync

    def appended(log: AppendLog, record: bytes) -> None:
        order.append("append")
        append(log, record)

    def synced(log: AppendLog) -> None:
        order.append("sync")
        sync(log)

    async def story(swarm: LocalSwarm) -> None:
        monkeypatch.setattr(AppendLog, "append", appended)
        monkeypatch.setattr(AppendLog, "sync", synced)
        host = swarm.up(A, build=PbftPeer)
        await swarm.until(lambda: hasattr(host, "_node"))
        for call in ("send", "broadcast"):
            monkeypatch.setattr(host._node.control, call, lambda *_: order.append("send"))
        await swarm.finished()

    run_swarm(LocalSwarm(tmp_path, count=1), story)
    assert "send" in order
    pending = False
    for step in order:
        pending = step == "append" or (pending and step != "sync")
        assert not (pending and step == "send")


@pytest.mark.parametrize("mute", [False, True])
def test_a_halt_is_reported_once_the_log_is_complete_unless_the_peer_must_exit(mute):
    host = Mock()
    PeerHost._halt(host, Halt("stuck", mute=mute))
    assert host._lifecycle.halt.called == mute
    if not mute:
        host._consensus.flush_log.call_args.args[0]()
        assert host._lifecycle.halt.called


def test_the_script_is_warned_once_of_a_full_disk():
    host = Mock(_has_disk_error=False)
    for _ in range(2):
        PeerHost._on_disk_error(host, StorageError("no space left", hint="free some"))
    (call,) = host._lifecycle.trainer.warn.call_args_list
    assert "no space left; free some" in call.args[0]
