"""The host of one peer: real sockets and disks, several peers in one loop, trainers of few lines.

What happens to it here: trainers that come late, die or send rubbish; restarts of one peer and of
all; lost questions for the agreed state; full disks, damaged logs, occupied ports; our own defects.
"""

from __future__ import annotations

import asyncio
import errno
import math
import os
import socket
import threading
from collections import deque
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import torch

import node_swarm
from node_swarm import LIMIT, PATIENT, LocalSwarm, honest, initial_state, run_swarm, update
from torchbft.attacks.protocol.byzantine_peer import peer_builder
from torchbft.attacks.protocol.ordering import DoubleVoter
from torchbft.net.payloads import plane as data
from torchbft.node import driver, payload_service
from torchbft.node import shutdown as ending
from torchbft.node.driver import PeerHost
from torchbft.node.state_sync import service as copying
from torchbft.node.state_sync.service import STATE
from torchbft.node.supervisor import EXIT_FAILED, EXIT_FINISHED
from torchbft.primitives import telemetry as trace
from torchbft.primitives.digests import payload_root
from torchbft.primitives.effects import Broadcast, Effect, Persist, Received, Tick
from torchbft.primitives.errors import ConfigError, CorruptLogError, StorageError
from torchbft.primitives.ids import PeerId, Round
from torchbft.protocols.pbft import catchup
from torchbft.protocols.peer import ROUND, PbftPeer, SubmitToEngine
from torchbft.protocols.round.roots import try_parse
from torchbft.protocols.round.state import RoundPhase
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


def test_what_a_message_costs_is_charged_to_its_sender() -> None:
    charged: list[PeerId] = []
    host: Any = PeerHost.__new__(PeerHost)
    host._loop = SimpleNamespace(time=lambda: 0.0)
    host._machine = SimpleNamespace(handle=lambda event, now: [])
    host._control = SimpleNamespace(charge=lambda peer, seconds: charged.append(peer))
    for event in (Received(B, b""), Tick(), Received(C, b"")):
        host._take_in(event)
    assert charged == [B, C]


def test_what_the_first_effects_bring_about_waits_for_the_last_of_them() -> None:
    """An order is answered at once; what the machine makes of it rests on what it persists last."""
    done: list[bytes] = []
    first = [SubmitToEngine(b""), Persist("statements", b"statement"), Broadcast(b"statement sent")]
    host: Any = PeerHost.__new__(PeerHost)
    host._inbox, host._outgoing, host._dirty, host._timer = deque(), [], set(), None
    host._handling, host._done = False, SimpleNamespace(done=lambda: False)
    host._loop = SimpleNamespace(time=lambda: 0.0)
    host._machine = SimpleNamespace(
        start=lambda now: first,
        handle=lambda event, now: [Broadcast(b"what follows")],
        deadline=lambda: None,
    )
    host._logs = {"statements": SimpleNamespace(append=done.append, sync=lambda: None)}
    host._control = SimpleNamespace(broadcast=done.append, flush_all=lambda: None)
    host._orderer = SimpleNamespace(order=lambda: host.feed(Tick()))
    host._start_machine()
    assert done == [b"statement", b"statement sent", b"what follows"]


def test_one_peer_alone_is_a_run(tmp_path: Path) -> None:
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
"""Of a wrong shape, truncated, empty, not finite, oversized, and no payload at all."""


def test_a01_a05_malformed_payloads_are_refused_by_name_and_stop_nobody(tmp_path: Path) -> None:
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
        named = {r.peer for r in swarm.records(name, trace.Accused) if r.named}
        assert named == {"peer-d"}
    assert not any(closed.accepted for closed in swarm.trainees[D].closed)


def test_who_draws_other_start_values_copies_the_right_ones(tmp_path: Path) -> None:
    """The same seed gives other bits on another kind of processor."""

    async def story(swarm: LocalSwarm) -> None:
        start = initial_state()
        away = replace(start, parameters_D=start.parameters_D + 2.0**-20)
        swarm.up(D, initial=away)
        await swarm.until(lambda: "on another kind of processor" in swarm.notices(D))
        for name in (A, B, C):
            swarm.up(name)
        await swarm.finished()
        assert len({swarm.root(name) for name in swarm.names}) == 1
        assert swarm.trainees[D].opened, "it trained, from the others' start"

    run_swarm(LocalSwarm(tmp_path, rounds=6), story)


def test_a_trainer_that_dies_leaves_a_node_that_votes(tmp_path: Path) -> None:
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
    assert "the trainer of this peer is gone" in swarm.notices(D)
    assert swarm.rounds(A)[2].accepted == ("peer-a", "peer-b", "peer-c")


def test_c08_a_restarted_peer_resumes_and_its_trainer_gets_the_round_at_once(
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


def test_c10_all_peers_stop_at_once_and_resume_to_the_same_root(tmp_path: Path) -> None:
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
    assert all(trained), "after a restart of all, somebody was given nothing to train"


class VotesOneRoot:
    """A peer's machine that after round 0 neither sends nor hears root votes, as a silent liar."""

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


def test_a_peer_that_is_needed_and_behind_asks_until_it_gets_the_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A quorum of roots needs the one that is behind, and its questions for the agreed state are
    lost: if it asked once, all would wait for ever."""
    monkeypatch.setattr(copying, "RETRY_SECONDS", 0.2)
    lost = []

    async def story(swarm: LocalSwarm) -> None:
        for name in (A, B, D):
            swarm.up(name, build=VotesOneRoot if name == D else PbftPeer)
        await swarm.until(lambda: 0 in swarm.rounds(A) and swarm.hosts[A]._current_round() == 2)
        host = swarm.up(C)
        await swarm.until(lambda: hasattr(host, "_control"))
        send = host._control.send

        def lossy(to: PeerId, message: bytes) -> None:
            if message[:1] == STATE and len(lost) < 9:
                lost.append(to)
            else:
                send(to, message)

        monkeypatch.setattr(host._control, "send", lossy)
        await swarm.finished()

    swarm = LocalSwarm(tmp_path)
    run_swarm(swarm, story)
    assert len(lost) == 9
    assert equal_roots(swarm)
    assert "copying the agreed state" in swarm.notices(C)
    assert 1 in swarm.rounds(A)


def test_a_peer_that_lacks_the_last_state_does_not_call_itself_finished(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story(swarm: LocalSwarm) -> None:
        ending.LINGER_SECONDS = LIMIT
        monkeypatch.setattr(copying, "RETRY_SECONDS", 0.2)
        for name in (A, B, D):
            swarm.up(name)
        await swarm.finished(A, B, D)
        host = swarm.up(C)
        await swarm.until(lambda: hasattr(host, "_control"))
        send, held = host._control.send, []

        def holding(to: PeerId, message: bytes) -> None:
            if message[:1] == STATE and released is False:
                held.append(to)
            else:
                send(to, message)

        released = False
        monkeypatch.setattr(host._control, "send", holding)
        await swarm.until(lambda: len(held) > 3)
        assert host._machine.application.state.phase == RoundPhase.FINISHED
        host._chronicle.show(force=True)
        assert swarm.phase(C) != "finished"
        released = True
        await swarm.finished()

    swarm = LocalSwarm(tmp_path)
    run_swarm(swarm, story)
    assert equal_roots(swarm)


def slow_down(host: PeerHost, seconds: float) -> None:
    """Let copies of the state take so long."""
    serve = host._data._serve

    async def later(*given: Any) -> None:
        await asyncio.sleep(seconds)
        await serve(*given)

    host._data._serve = later  # type: ignore[method-assign]


def test_who_comes_after_the_end_still_gets_the_model(tmp_path: Path) -> None:
    """Finished nodes served for a short while, whoever lacked the model; who came later never got
    it, nor did who was still copying it."""

    async def story(swarm: LocalSwarm) -> None:
        ending.LINGER_SECONDS = 1.0
        for name in (A, B, D):
            swarm.up(name)
        await swarm.finished(A, B, D)
        ends = asyncio.get_running_loop().time() + 2 * ending.LINGER_SECONDS
        await swarm.until(lambda: asyncio.get_running_loop().time() > ends)
        assert [swarm.status(name)["late"] for name in (A, B, D)] == [[C]] * 3
        for name in (A, B, D):
            slow_down(swarm.hosts[name], 3 * ending.LINGER_SECONDS)
        swarm.up(C)
        await swarm.finished()
        await swarm.until(lambda: all(task.done() for task in swarm.tasks.values()))

    swarm = LocalSwarm(tmp_path)
    run_swarm(swarm, story)
    assert equal_roots(swarm)


def test_who_is_behind_when_the_run_halts_still_reads_why(tmp_path: Path) -> None:
    """Two liars of four voted twice; the last honest peer, without the blocks that prove it, waited
    for ever for members that had halted and gone."""

    async def story(swarm: LocalSwarm) -> None:
        ending.LINGER_SECONDS = LIMIT
        build = peer_builder(DoubleVoter, seed=b"two", liars=(A, B))
        for name in (A, B, D):
            swarm.up(name, **({} if name == D else {"build": build}))
        await swarm.until(lambda: all(swarm.phase(name) == "halted" for name in (A, B, D)))
        swarm.up(C)
        await swarm.until(lambda: swarm.phase(C) == "halted")

    swarm = LocalSwarm(tmp_path)
    run_swarm(swarm, story)
    ends = [record for name in swarm.names for record in swarm.records(name, trace.RunEnded)]
    [reason] = {end.reason for end in ends}
    assert "peer-a, peer-b of 4 members in round 0 are convicted" in reason


def test_blocks_that_left_the_memory_are_served_from_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(catchup, "HISTORY_BYTES", 1)

    async def story(swarm: LocalSwarm) -> None:
        ending.LINGER_SECONDS = LIMIT
        for name in (A, B, D):
            swarm.up(name)
        await swarm.finished(A, B, D)
        swarm.up(C)
        await swarm.finished()

    swarm = LocalSwarm(tmp_path)
    run_swarm(swarm, story)
    assert equal_roots(swarm)


def test_a_state_that_was_damaged_on_the_disk_is_copied_from_the_others(tmp_path: Path) -> None:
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
    assert "passed over a saved state" in swarm.notices(C)


def test_an_old_payload_that_goes_before_anybody_looks_at_it_stops_no_node(
    tmp_path: Path,
) -> None:
    """Members may offer again what they sent long ago; the one thread for tensors may be busy until
    the store has let go of it."""

    async def story(swarm: LocalSwarm) -> None:
        free = threading.Event()

        def payload(name: PeerId, round_: int) -> bytes:
            free.wait()  # or the store would let go of this one too
            return honest(name, round_)

        host = swarm.up(A, payload)
        await swarm.until(lambda: hasattr(host, "_keeper") and host._keeper.ready)
        host._in_thread(free.wait, lambda _: None)
        old = host._payloads.put(update(1.0), Round(0))
        host._on_stored(B, old)
        host._payloads.release(Round(1000))
        assert not host._payloads.has(old)
        free.set()
        await swarm.finished()

    run_swarm(LocalSwarm(tmp_path, count=1), story)


def test_one_folder_serves_one_run_after_another(tmp_path: Path) -> None:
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
            told.append("another run" in swarm.notices(A))

    roots: list[str] = []
    told: list[bool] = []
    run_swarm(LocalSwarm(tmp_path, count=1), story)
    assert told == [False, True, True]
    assert roots[0] == roots[2] != roots[1]


# --- bad input ------------------------------------------------------------------------------------


def test_a_trainer_with_another_model_is_told_what_to_do(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = AgreedState.initial(torch.nn.Linear(2, 2))

    async def story(swarm: LocalSwarm) -> None:
        swarm.up(A)
        await swarm.finished()
        await swarm.down(A)
        monkeypatch.setattr(node_swarm, "initial_state", lambda: other)
        swarm.up(A)
        assert await swarm.tasks.pop(A) == EXIT_FAILED

    swarm = LocalSwarm(tmp_path, count=1)
    run_swarm(swarm, story)
    refused = swarm.trainees[A].over
    assert refused is not None
    assert "another model" in refused.reason
    assert "torchbft admit" in refused.hint


def test_an_occupied_port_names_its_holder_to_the_trainer_and_leaves_nothing_running(
    tmp_path: Path,
) -> None:
    async def story(swarm: LocalSwarm) -> None:
        with socket.create_server(("127.0.0.1", swarm.run.member(A).port)):
            host = swarm.up(A)
            with pytest.raises(ConfigError, match=f"in use by process {os.getpid()}") as refused:
                await swarm.tasks.pop(A)
        assert "--listen" in refused.value.hint
        assert not hasattr(host, "_trainer")
        swarm.up(A)
        await swarm.finished()

    run_swarm(LocalSwarm(tmp_path, count=1), story)


def test_a_folder_that_another_process_uses_is_left_alone(tmp_path: Path) -> None:
    async def story(swarm: LocalSwarm) -> None:
        swarm.up(A)
        await swarm.until(lambda: swarm.phase(A) != "")
        second = swarm.tasks[A]
        swarm.up(A)
        with pytest.raises(StorageError, match="in use by process"):
            await swarm.tasks[A]
        swarm.tasks[A] = second

    run_swarm(LocalSwarm(tmp_path), story)


def test_c28_a_torn_last_record_is_dropped_with_a_line_and_the_peer_goes_on(
    tmp_path: Path,
) -> None:
    async def story(swarm: LocalSwarm) -> None:
        for name in swarm.names:
            swarm.up(name)
        await swarm.until(lambda: 1 in swarm.rounds(C))
        await swarm.down(C)
        for log in driver.LOGS:
            with (tmp_path / C / f"{log}.log").open("ab") as file:
                file.write(b"\x00\x00\x01")
        swarm.up(C)
        await swarm.finished()

    swarm = LocalSwarm(tmp_path, rounds=5)
    run_swarm(swarm, story)
    assert equal_roots(swarm)
    for log in driver.LOGS:
        assert f"{log}.log: dropped a torn last record" in swarm.notices(C)


@pytest.mark.parametrize(
    ("log", "where"), [("votes", "last"), ("blocks", "middle"), ("statements", "last")]
)
def test_c28_a_damaged_record_is_refused_with_its_offset_and_the_others_go_on(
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
        with pytest.raises(CorruptLogError, match=r"damaged at byte \d+") as refused:
            await swarm.tasks.pop(C)
        assert str(path) in str(refused.value)
        assert 0 < refused.value.offset <= place
        assert path.stat().st_size == len(whole), "nothing was repaired or cut"
        await swarm.finished(A, B, D)

    swarm = LocalSwarm(tmp_path, rounds=4)
    run_swarm(swarm, story)
    assert len({swarm.root(name) for name in (A, B, D)}) == 1


@pytest.mark.parametrize("where", ["log", "payload", "checkpoint"])
def test_a_full_disk_stops_its_peer_with_one_line_and_nobody_else(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, where: str
) -> None:
    full = OSError(errno.ENOSPC, "No space left on device")

    def refuse(host: PeerHost) -> None:
        def fails(*_: object, **__: object) -> Any:
            raise StorageError("writing failed: the disk is full", where="here", hint="free space")

        if where == "log":
            monkeypatch.setattr(host._logs["votes"], "append", fails)
        elif where == "payload":
            monkeypatch.setattr(host._payloads, "put", fails)
        else:
            monkeypatch.setattr(host._keeper._checkpoints, "save", fails)

        def trace_fails(*_: object) -> None:
            raise full

        monkeypatch.setattr(host._chronicle._writer, "write", trace_fails)

    async def story(swarm: LocalSwarm) -> None:
        for name in swarm.names:
            swarm.up(name)
        await swarm.until(lambda: 0 in swarm.rounds(C))
        refuse(swarm.hosts[C])
        assert await swarm.tasks.pop(C) == EXIT_FAILED
        await swarm.finished(A, B, D)

    swarm = LocalSwarm(tmp_path, rounds=4)
    run_swarm(swarm, story)
    assert len({swarm.root(name) for name in (A, B, D)}) == 1
    over = swarm.trainees[C].over
    assert over is not None
    assert (over.status, over.reason) == (
        "halted",
        "here: writing failed: the disk is full; free space",
    )


def test_what_was_durable_before_the_disk_was_full_is_still_there(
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
        records = {log: list(read_log(tmp_path / C / f"{log}.log")) for log in driver.LOGS}
        assert all(records.values())
        swarm.up(C)
        await swarm.finished()

    swarm = LocalSwarm(tmp_path, rounds=6)
    run_swarm(swarm, story)
    assert equal_roots(swarm)


@pytest.mark.parametrize("place", ["machine", "work", "result"])
def test_a_defect_of_ours_ends_the_node_and_never_leaves_it_deaf(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, place: str
) -> None:
    def broken(*_: object) -> Any:
        raise ZeroDivisionError("a defect")

    async def story(swarm: LocalSwarm) -> None:
        host = swarm.up(A)
        await swarm.until(lambda: 0 in swarm.rounds(A))
        target = {
            "machine": (host._machine, "handle"),
            "work": (host._keeper, "inspect"),
            "result": (host._chronicle, "contributed"),
        }[place]
        monkeypatch.setattr(*target, broken)
        if place == "work":
            host._exchange.verdicts.clear()
            host._in_thread(lambda: host._keeper.inspect(bytes(32)), lambda _: None)
        assert await swarm.tasks.pop(A) == EXIT_FAILED

    run_swarm(LocalSwarm(tmp_path, count=1, rounds=50), story)


def test_old_rounds_are_pushed_to_nobody(tmp_path: Path) -> None:
    """A member that never comes would otherwise cost one waiting task for each round."""

    async def story(swarm: LocalSwarm) -> None:
        for name in (A, B, C):
            swarm.up(name)
        await swarm.until(lambda: 7 in swarm.rounds(A))
        waiting = {label.round for label, _ in swarm.hosts[A]._data._pushes}
        assert len(waiting) <= 4
        await swarm.finished(A, B, C)

    swarm = LocalSwarm(tmp_path, rounds=10)
    run_swarm(swarm, story)


def test_the_same_bytes_in_each_round_are_kept_as_long_as_a_round_needs_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Old payloads are let go of; one that a later round opens again is not old, even if nobody
    pushed it again. Their files stay, so the run can be verified."""
    monkeypatch.setattr(data, "ROUNDS_SERVED", 1)
    push = data.DataPlane.push

    def once(plane: Any, root: bytes, to: Any, label: Any) -> None:
        if label[0] == 0:
            push(plane, root, to, label)

    monkeypatch.setattr(data.DataPlane, "push", once)

    async def story(swarm: LocalSwarm) -> None:
        hosts = [
            swarm.up(name, lambda name, r: update(1.0) if name in (A, B) else honest(name, r))
            for name in swarm.names
        ]
        await swarm.finished()
        for host in hosts:
            held = host._payloads.roots()
            assert payload_root(update(1.0)) in held
            assert min(held.values()) >= 2, "what was given in early rounds only is released"
            assert len(list((tmp_path / A / "payloads").glob("[0-9]*/*"))) == 2 * 5 + 1

    swarm = LocalSwarm(tmp_path, rounds=5, timing=PATIENT)
    run_swarm(swarm, story)
    assert equal_roots(swarm)
    for name in swarm.names:
        assert [swarm.rounds(name)[r].accepted for r in range(5)] == [tuple(swarm.names)] * 5


def test_who_was_never_connected_is_told_so_and_the_trace_has_the_model_s_size(
    tmp_path: Path,
) -> None:
    async def story(swarm: LocalSwarm) -> None:
        for name in (A, B, C):
            swarm.up(name)
        await swarm.finished(A, B, C)

    swarm = LocalSwarm(tmp_path, rounds=1)
    run_swarm(swarm, story)
    (accused,) = swarm.records(A, trace.Accused)
    assert (accused.peer, accused.named, accused.reason) == ("peer-d", False, trace.NOT_CONNECTED)
    told = [record.parameters for record in swarm.records(A, trace.RunStarted)]
    assert told == [0, initial_state().layout.parameter_count]


def test_verdicts_on_payloads_are_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(payload_service, "MAX_VERDICTS", 3)

    async def story(swarm: LocalSwarm) -> None:
        for name in swarm.names:
            swarm.up(name)
        await swarm.finished()
        assert len(swarm.hosts[A]._exchange.verdicts) <= 3

    swarm = LocalSwarm(tmp_path, rounds=5)
    run_swarm(swarm, story)
    assert equal_roots(swarm)
    assert [len(swarm.rounds(A)[r].accepted) for r in range(5)] == [4] * 5


def test_c11_a_peer_that_waits_says_for_whom(tmp_path: Path) -> None:
    async def story(swarm: LocalSwarm) -> None:
        swarm.up(A)
        await swarm.until(lambda: "waiting for 2 more of quorum 3" in swarm.notices(A))

    swarm = LocalSwarm(tmp_path)
    run_swarm(swarm, story)
    notice = next(r for r in swarm.records(A, trace.Notice) if "waiting for" in r.text)
    assert notice.waiting_for == ("peer-b", "peer-c", "peer-d")
    assert "not connected: peer-b, peer-c, peer-d" in notice.text
    assert "or are done with the run" in notice.text, (
        "who comes after the end must not wait unknowing"
    )
    assert swarm.status(A)["waiting_for"] == ["peer-b", "peer-c", "peer-d"]


def test_effects_are_carried_out_in_order_and_durable_before_they_are_sent(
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
        await swarm.until(lambda: hasattr(host, "_control"))
        for call in ("send", "broadcast"):
            monkeypatch.setattr(host._control, call, lambda *_: order.append("send"))
        await swarm.finished()

    run_swarm(LocalSwarm(tmp_path, count=1), story)
    assert "send" in order
    pending = False
    for step in order:
        pending = step == "append" or (pending and step != "sync")
        assert not (pending and step == "send")
