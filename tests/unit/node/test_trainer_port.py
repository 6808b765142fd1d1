"""The order of a node's messages to its trainer: late submissions, void rounds and restarts."""

from __future__ import annotations

import queue
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from torchbft.node.ipc import (
    BeginRun,
    CloseRound,
    CommitsClosed,
    EndRun,
    Evaluation,
    IpcDelivery,
    IpcEndpoint,
    Leave,
    OpenRound,
    StopDecided,
    SubmitUpdate,
    TrainerHello,
    endpoint_pair,
)
from torchbft.node.state_disk import StoredState
from torchbft.node.trainer_port import TrainerPort, TrainingAssignment
from torchbft.primitives.errors import ConfigError, HaltError, StorageError
from torchbft.protocols.round.roles.results import RoundResult
from torchbft.pytorch.links.base import RoundOutcome, RoundStart, RunOver
from torchbft.pytorch.links.ipc import ProcessLink
from torchbft.tensors.state import AgreedState

LIMIT = 20.0
"""Seconds to wait for a message before the test fails."""
ROOT = bytes(32)


class Loop:
    """A fake event loop whose callbacks run only when the test says so."""

    def __init__(self) -> None:
        self.calls: queue.Queue[Any] = queue.Queue()

    def call_soon_threadsafe(self, call: Callable[[Any], None], argument: Any) -> None:
        self.calls.put((call, argument))

    def run_one(self) -> Any:
        call, argument = self.calls.get(timeout=LIMIT)
        call(argument)
        return argument


class Wired:
    """A port, the trainer's end of its socket, and the messages that the port received."""

    def __init__(self, state: AgreedState, folder: Path) -> None:
        self.state, self.folder = state, folder
        self.saved = self.save(state)
        self.ours, self.trainer = endpoint_pair()
        self.trainer.socket.settimeout(LIMIT)
        self.loop, self.received = Loop(), []  # type: ignore[var-annotated]
        self.outcomes: dict[int, RoundResult] = {}
        before = set(threading.enumerate())
        self.port = TrainerPort(self.ours, ("peer-a", "peer-b"), lambda: self.saved, self.ended)
        with mock.patch("asyncio.get_running_loop", return_value=self.loop):
            self.port.listen(self.received.append)
        (self.reader,) = set(threading.enumerate()) - before

    def save(self, state: AgreedState) -> StoredState:
        path = self.folder / "state.safetensors"
        state.save(path)
        return StoredState(state, path.open("rb"), path)

    def ended(self, round_: int) -> RoundResult:
        return self.outcomes.get(round_, RoundResult(True, False, ""))

    def assign(self, round_: int, positions: list[int] | None = None) -> None:
        self.port.assign(TrainingAssignment(round_, positions))

    def begin(self) -> None:
        self.port.begin()
        assert isinstance(self.next_message(), BeginRun)

    def submitted(self) -> None:
        self.port.submitted()

    def finish(self, status: str = "finished", reason: str = "") -> None:
        self.port.finish(status, reason)

    def delivery(self) -> IpcDelivery:
        found = self.trainer.receive()
        assert found is not None, "nothing came in time"
        return found

    def next_message(self) -> Any:
        return self.delivery().message

    def is_quiet(self) -> bool:
        """Return whether no message is waiting for the trainer."""
        self.trainer.socket.setblocking(False)
        try:
            self.trainer.socket.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return True
        finally:
            self.trainer.socket.settimeout(LIMIT)
        return False


@pytest.fixture
def wired(initial: AgreedState, tmp_path: Path) -> Iterator[Wired]:
    made = Wired(initial, tmp_path)
    yield made
    made.trainer.close()
    made.ours.close()


def test_a_round_is_opened_then_closed_before_the_next_one_opens(wired: Wired) -> None:
    wired.begin()
    wired.assign(0, [4, 1, 9])
    opened = wired.delivery()
    assert opened.message == OpenRound(0, True, ("peer-a", "peer-b"))
    assert opened.take(1) == b"".join(n.to_bytes(8, "little") for n in (4, 1, 9))
    assert AgreedState.decode(opened.take(0)).root() == wired.state.root()
    wired.submitted()
    assert wired.is_quiet(), "the round has not ended"
    wired.assign(1)
    closed, opened = wired.delivery(), wired.delivery()
    assert closed.message == CloseRound(0, True, False, "")
    assert AgreedState.decode(closed.take()).root() == wired.state.root()
    assert opened.message == OpenRound(1, False, ("peer-a", "peer-b"), last_accepted=0)
    assert opened.take() == b"", "the same state is not sent twice"


def test_a_state_can_be_read_after_its_file_is_deleted(wired: Wired) -> None:
    (wired.folder / "state.safetensors").unlink()
    wired.port.begin()
    assert AgreedState.decode(wired.delivery().take()).root() == wired.state.root()


def test_a_slow_trainer_gets_its_old_result_and_then_the_newest_round(wired: Wired) -> None:
    wired.begin()
    wired.assign(0)
    assert wired.next_message().round == 0
    wired.outcomes[0] = RoundResult(False, False, "late")
    for number in range(1, 9):
        wired.assign(number)
        assert wired.is_quiet(), "it still trains round 0"
    wired.submitted()
    assert wired.next_message() == CloseRound(0, False, False, "late")
    assert wired.next_message().round == 8
    assert wired.is_quiet()


def test_a_void_round_is_closed_with_its_reason(wired: Wired) -> None:
    wired.begin()
    wired.assign(3)
    wired.next_message()
    wired.outcomes[3] = RoundResult(False, True, "2 of 3 contributions")
    wired.submitted()
    wired.assign(4)
    assert wired.next_message() == CloseRound(3, False, True, "2 of 3 contributions")
    assert wired.next_message().round == 4


def test_a_round_assigned_before_the_trainer_connects_is_opened_afterwards(
    wired: Wired,
) -> None:
    wired.assign(7)  # after a restart, the model is loaded before the trainer connects
    assert wired.is_quiet()
    wired.begin()
    assert wired.next_message().round == 7


def test_a_trainer_that_connects_after_the_end_gets_the_end(wired: Wired) -> None:
    wired.finish()
    assert not wired.port.is_idle
    wired.begin()
    assert wired.next_message() == EndRun("finished", "", "")
    assert wired.port.is_idle


def test_a_normal_end_waits_for_the_trainers_current_round(wired: Wired) -> None:
    wired.begin()
    wired.assign(0)
    wired.next_message()
    wired.finish()
    assert wired.is_quiet()
    assert not wired.port.is_idle
    wired.submitted()
    assert wired.next_message() == CloseRound(0, True, False, "")
    assert wired.next_message() == EndRun("finished", "", "")
    assert wired.port.is_idle


@pytest.mark.parametrize("status", ["halted", "stopped"])
def test_a_halt_reaches_a_trainer_in_the_middle_of_a_round(wired: Wired, status: str) -> None:
    wired.begin()
    wired.assign(0)
    wired.next_message()
    wired.finish(status, "why")
    assert wired.next_message() == EndRun(status, "why", "")
    wired.submitted()
    wired.finish(status, "again")
    assert wired.is_quiet(), "the end is announced only once"


def test_a_disconnected_trainer_causes_no_error(wired: Wired) -> None:
    wired.begin()
    wired.trainer.close()
    wired.loop.run_one()
    assert wired.received == [None]
    wired.port.disconnected()
    wired.assign(0)
    wired.finish()
    assert wired.port.is_idle


def test_a_failed_send_marks_the_port_idle(wired: Wired) -> None:
    wired.begin()
    wired.trainer.close()
    wired.assign(0)
    assert wired.port.is_idle


def test_messages_reach_the_event_loop_in_order(wired: Wired) -> None:
    sent = [
        TrainerHello(ROOT),
        SubmitUpdate(0, ROOT, 0.5),
        Evaluation(0, 1.0, None, 0.5, 0.1),
        Leave(),
    ]
    wired.trainer.send(sent[0], b"state")
    wired.trainer.send(sent[1], b"payload")
    wired.trainer.send(sent[2])
    wired.trainer.send(sent[3])
    for _ in sent:
        wired.loop.run_one()
    assert [delivery.message for delivery in wired.received] == sent
    assert wired.received[1].take() == b"payload"


def test_a_malformed_frame_counts_as_a_disconnect(wired: Wired) -> None:
    wired.trainer.socket.sendall(b"\xff" * 64)
    wired.loop.run_one()
    assert wired.received == [None]


def test_the_reader_thread_exits_when_the_event_loop_is_closed(wired: Wired) -> None:
    def closed(call: Any, argument: Any) -> None:
        raise RuntimeError("Event loop is closed")

    wired.loop.call_soon_threadsafe = closed  # type: ignore[method-assign]
    wired.trainer.send(Leave())
    wired.reader.join(LIMIT)
    assert not wired.reader.is_alive()


# --- the trainer's end of the socket --------------------------------------------------------------


@pytest.fixture
def pair(initial: AgreedState) -> Iterator[tuple[IpcEndpoint, ProcessLink]]:
    node, trainer = endpoint_pair()
    node.socket.settimeout(LIMIT)
    yield node, ProcessLink(trainer)
    node.close()


def test_the_trainer_link_decodes_a_whole_round(
    pair: tuple[IpcEndpoint, ProcessLink], initial: AgreedState
) -> None:
    node, link = pair
    state = initial.encode()
    node.send(BeginRun(0), state)
    assert link.start(initial).root() == initial.root()
    hello = node.receive()
    assert hello is not None
    assert hello.message == TrainerHello(initial.root())
    node.send(OpenRound(0, True, ("peer-a",)), state, (5).to_bytes(8, "little"))
    opened = link.next_round()
    assert isinstance(opened, RoundStart)
    assert (opened.round, opened.positions) == (0, [5])
    link.submit(0, b"payload", ROOT)
    submitted = node.receive()
    assert submitted is not None
    assert submitted.take() == b"payload"
    node.send(CloseRound(0, False, True, "void"), state)
    outcome = link.outcome(0)
    assert isinstance(outcome, RoundOutcome)
    assert (outcome.void, outcome.reason) == (True, "void")
    node.send(EndRun("finished", "", ""), state)
    over = link.next_round()
    assert isinstance(over, RunOver)
    assert over.status == "finished"


@pytest.mark.parametrize(
    ("status", "raised"),
    [("refused", ConfigError), ("storage", StorageError), ("halted", HaltError)],
)
def test_the_trainer_link_raises_the_nodes_startup_error(
    pair: tuple[IpcEndpoint, ProcessLink],
    initial: AgreedState,
    status: str,
    raised: type[Exception],
) -> None:
    node, link = pair
    node.send(EndRun(status, "127.0.0.1:7700: the port is in use by process 7", "stop it"))
    with pytest.raises(raised, match="in use by process 7") as error:
        link.start(initial)
    assert error.value.hint == "stop it"  # type: ignore[attr-defined]


def test_a_node_that_stops_mid_round_ends_training_without_an_error(
    pair: tuple[IpcEndpoint, ProcessLink], initial: AgreedState
) -> None:
    node, link = pair
    node.send(BeginRun(0), initial.encode())
    link.start(initial)
    node.send(OpenRound(0, False, ("peer-a",)), initial.encode(), b"")
    link.next_round()
    node.send(EndRun("stopped", "received SIGTERM", ""), initial.encode())
    node.close()
    link.submit(0, b"payload", ROOT)
    link.report(0, 1.0, None, None)
    outcome = link.outcome(0)
    assert isinstance(outcome, RunOver)
    assert (outcome.status, outcome.reason) == ("stopped", "received SIGTERM")
    link.leave()
    link.leave()


@pytest.mark.parametrize("is_closed_first", [False, True])
def test_closed_commitments_are_reported_once_after_the_submission(
    wired: Wired, is_closed_first: bool
) -> None:
    wired.begin()
    wired.assign(0)
    assert isinstance(wired.next_message(), OpenRound)
    steps = [wired.submitted, lambda: wired.port.commits_closed(0)]
    first, second = reversed(steps) if is_closed_first else steps
    first()
    assert wired.is_quiet()
    second()
    assert wired.next_message() == CommitsClosed(0)
    wired.port.commits_closed(0)
    assert wired.is_quiet()


def test_a_decided_stop_is_reported_only_to_a_trainer_that_has_begun(wired: Wired) -> None:
    wired.port.stop_decided()
    assert wired.is_quiet()
    wired.begin()
    wired.port.stop_decided()
    assert wired.next_message() == StopDecided()
