"""``ProcessLink``: how each message from the node is handled, and what happens when it exits.

The node is a scripted thread that waits for some messages and sends others.
"""

from __future__ import annotations

import dataclasses
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

import pytest
import torch
from torch import nn

from checks import raises
from torchbft.node import ipc
from torchbft.node.ipc import (
    BeginRun,
    CloseRound,
    EndRun,
    Evaluation,
    IpcDelivery,
    IpcMessage,
    Leave,
    OpenRound,
    SubmitUpdate,
    TrainerHello,
    endpoint_pair,
    startup_failure,
)
from torchbft.primitives.errors import (
    ConfigError,
    DecodeError,
    HaltError,
    MisuseError,
    StorageError,
    TorchbftError,
)
from torchbft.pytorch.links.base import RoundOutcome, RoundStart, RunOver
from torchbft.pytorch.links.connect import connect
from torchbft.pytorch.links.ipc import NODE_ENDED, ProcessLink
from torchbft.pytorch.solo import local_run
from torchbft.tensors.state import AgreedState

LIMIT = 20.0
ROOT = bytes(range(32))
PEERS = ("peer-a", "peer-b")
POSITIONS = (2**40, 7, 0)

Outgoing = tuple[IpcMessage, tuple[bytes, ...]]
Step = Outgoing | type
"""A message for the node to send, or the type of one to wait for."""


def send(message: IpcMessage, *blobs: bytes) -> Outgoing:
    return message, blobs


class Node:
    """Runs a script in a thread, then closes its socket like a process that exits."""

    def __init__(self, steps: tuple[Step, ...]) -> None:
        ours, self._end = endpoint_pair()
        ours.socket.settimeout(LIMIT)
        self._end.socket.settimeout(LIMIT)
        self.link = ProcessLink(ours)
        self.received: list[IpcDelivery] = []
        self._steps, self._failed = steps, list[Exception]()
        self._thread = threading.Thread(target=self._play, daemon=True)
        self._thread.start()

    def _play(self) -> None:
        try:
            for step in self._steps:
                if isinstance(step, type):
                    self._expect(step)
                else:
                    self._end.send(step[0], *step[1])
        except HaltError:  # some tests close the trainer's end first
            pass
        except (AssertionError, DecodeError) as error:  # raised again by ``wait``
            self._failed.append(error)
        finally:
            self._end.close()

    def _expect(self, kind: type) -> None:
        delivery = self._end.receive()
        assert delivery is not None, f"the trainer exited before its {kind.__name__}"
        assert isinstance(delivery.message, kind)
        self.received.append(delivery)

    def wait(self) -> None:
        """Wait for the script to end, and raise any failure in it."""
        self._thread.join(LIMIT)
        assert not self._thread.is_alive()
        if self._failed:
            raise self._failed[0]


MakeNode = Callable[..., Node]


@pytest.fixture
def node() -> Iterator[MakeNode]:
    made: list[Node] = []

    def make(*steps: Step) -> Node:
        made.append(Node(steps))
        return made[-1]

    yield make
    for each in made:
        each.link.leave()
        each.wait()


def state_of(number: int = 0, model: nn.Module | None = None) -> AgreedState:
    """A state whose every parameter is ``number``."""
    model = model or nn.Linear(3, 2)
    for parameter in model.parameters():  # the root also covers the initial values
        nn.init.zeros_(parameter)
    first = AgreedState.initial(model)
    filled_D = torch.full_like(first.parameters_D, float(number))
    return dataclasses.replace(first, parameters_D=filled_D, round=number)


def same(left: AgreedState, right: AgreedState) -> bool:
    return left.root() == right.root()


BLOBS = tuple(state_of(number).encode() for number in range(3))
POSITION_BYTES = b"".join(position.to_bytes(8, "little") for position in POSITIONS)
HANDSHAKE: tuple[Step, ...] = (TrainerHello, send(BeginRun(0), BLOBS[0]))
OPENED = send(OpenRound(0, True, PEERS), BLOBS[0], POSITION_BYTES)
CLOSED = send(CloseRound(0, True, False, ""), BLOBS[1])
FINISHED = send(EndRun("finished", "", ""), BLOBS[2])


# --- polling --------------------------------------------------------------------------------------


def test_polling_keeps_a_round_for_its_turn_and_logs_notices(
    node: MakeNode, caplog: pytest.LogCaptureFixture
) -> None:
    peer = node(*HANDSHAKE, send(ipc.TrainerWarning("look here")), OPENED, SubmitUpdate)
    peer.link.start(state_of())
    while "look here" not in caplog.text:
        assert peer.link.poll(0.01) is None
    opened = peer.link.next_round()
    assert isinstance(opened, RoundStart)
    peer.link.submit(0, b"payload", bytes(32))


def test_polling_finds_the_end_behind_unread_messages(node: MakeNode) -> None:
    peer = node(*HANDSHAKE, CLOSED, send(EndRun("finished", "stopped early", ""), b""))
    peer.link.start(state_of())
    over = peer.link.poll(60)
    assert over is not None
    assert (over.status, over.reason) == ("finished", "stopped early")
    assert same(over.state, state_of(1))
    assert peer.link.next_round() is over


# --- starting -------------------------------------------------------------------------------------


def test_start_sends_the_initial_state_and_returns_the_agreed_one(node: MakeNode) -> None:
    peer, mine = node(TrainerHello, send(BeginRun(2), BLOBS[2])), state_of(9)
    assert same(peer.link.start(mine), state_of(2))
    peer.wait()
    hello = peer.received[0]
    assert hello.message == TrainerHello(mine.root())
    assert same(AgreedState.decode(hello.take()), mine)


@pytest.mark.parametrize(
    ("error", "raised"),
    [
        (ConfigError("not in the roster", hint="ask"), ConfigError),
        (StorageError("disk is full", hint="ask"), StorageError),
        (HaltError("no quorum", hint="ask"), HaltError),
        (ZeroDivisionError("a defect"), HaltError),
    ],
)
def test_a_startup_failure_is_raised_with_its_original_type(
    node: MakeNode, error: Exception, raised: type[TorchbftError]
) -> None:
    peer = node(TrainerHello, send(startup_failure(error)))
    with pytest.raises(raised, match=str(error)) as caught:
        peer.link.start(state_of())
    assert type(caught.value) is raised
    assert caught.value.hint == getattr(error, "hint", "")
    assert caught.value.code == getattr(error, "code", "node-start-failed")


def test_a_startup_failure_is_received_after_the_node_has_exited(node: MakeNode) -> None:
    peer = node(send(startup_failure(ConfigError("not in the roster", code="not-a-member"))))
    peer.wait()
    with raises(ConfigError, "not-a-member") as caught:
        peer.link.start(state_of())
    assert "not in the roster" in str(caught.value)


@pytest.mark.parametrize("steps", [(), (TrainerHello,)])
def test_start_fails_if_the_node_exits_silently(node: MakeNode, steps: tuple[Step, ...]) -> None:
    peer = node(*steps)
    with raises(HaltError, "node-exited") as caught:
        peer.link.start(state_of())
    assert "node.log" in caught.value.hint


@pytest.mark.parametrize(
    ("blob", "reason"),
    [(state_of(1, nn.Linear(4, 2)).encode(), "layout"), (b"no state", "."), (b"", ".")],
)
def test_a_state_that_does_not_fit_the_model_is_rejected(
    node: MakeNode, blob: bytes, reason: str
) -> None:
    peer = node(TrainerHello, send(BeginRun(0), blob))
    with pytest.raises(DecodeError, match=reason):
        peer.link.start(state_of())


@pytest.mark.parametrize("before", [TrainerHello, OPENED, CLOSED])
def test_start_rejects_an_unexpected_reply(node: MakeNode, before: Step) -> None:
    first = send(Leave()) if isinstance(before, type) else before
    peer = node(TrainerHello, first)
    with raises(MisuseError, "unexpected-message"):
        peer.link.start(state_of())


# --- a round --------------------------------------------------------------------------------------


def started(node: MakeNode, *steps: Step) -> Node:
    peer = node(*HANDSHAKE, *steps)
    peer.link.start(state_of())
    return peer


def test_a_round_with_assigned_data_has_positions_and_peers(node: MakeNode) -> None:
    opened = started(node, OPENED).link.next_round()
    assert isinstance(opened, RoundStart)
    assert (opened.round, opened.positions, opened.peers) == (0, list(POSITIONS), PEERS)
    assert same(opened.state, state_of(0))


def test_a_round_with_private_data_brings_no_positions(node: MakeNode) -> None:
    opened = started(node, send(OpenRound(4, False, PEERS), BLOBS[1], b"")).link.next_round()
    assert isinstance(opened, RoundStart)
    assert (opened.round, opened.positions) == (4, None)
    assert same(opened.state, state_of(1))


def test_updates_and_reports_arrive_unchanged(node: MakeNode) -> None:
    peer = started(node, SubmitUpdate, Evaluation, Evaluation)
    peer.link.submit(3, memoryview(b"payload"), ROOT, 1.5)
    peer.link.report(3, 0.5, None, 0.25, 0.125)
    peer.link.report(4, 0.5, 0.75, None)
    peer.wait()
    submitted, *reports = peer.received[1:]
    assert submitted.message == SubmitUpdate(3, ROOT, 1.5)
    assert submitted.take() == b"payload"
    assert [report.message for report in reports] == [
        Evaluation(3, 0.5, None, 0.25, 0.125),
        Evaluation(4, 0.5, 0.75, None, 0.0),
    ]


@pytest.mark.parametrize(
    "closed",
    [
        CloseRound(0, True, False, ""),
        CloseRound(0, False, False, "late"),
        CloseRound(0, False, True, "x"),
    ],
)
def test_outcome_returns_the_result_of_the_round(node: MakeNode, closed: CloseRound) -> None:
    outcome = started(node, send(closed, BLOBS[1])).link.outcome(0)
    assert isinstance(outcome, RoundOutcome)
    fields = (outcome.round, outcome.accepted, outcome.void, outcome.reason)
    assert fields == (0, closed.accepted, closed.void, closed.reason)
    assert same(outcome.state, state_of(1))


def test_the_outcome_of_another_round_is_rejected(node: MakeNode) -> None:
    peer = started(node, send(CloseRound(1, True, False, ""), BLOBS[1]))
    with raises(MisuseError, "unexpected-message"):
        peer.link.outcome(0)


@pytest.mark.parametrize(
    ("call", "sent"),
    [
        (lambda end: end.next_round(), CLOSED),
        (lambda end: end.next_round(), send(BeginRun(0), BLOBS[0])),
        (lambda end: end.next_round(), send(Leave())),
        (lambda end: end.outcome(0), OPENED),
        (lambda end: end.outcome(0), send(BeginRun(0), BLOBS[0])),
        (lambda end: end.outcome(0), send(SubmitUpdate(0, ROOT, 0.0), b"")),
    ],
)
def test_an_unexpected_message_is_rejected_by_name(
    node: MakeNode, call: Callable[[ProcessLink], object], sent: Outgoing
) -> None:
    peer = started(node, sent)
    with raises(MisuseError, "unexpected-message") as error:
        call(peer.link)
    assert type(sent[0]).__name__ in str(error.value)


@pytest.mark.parametrize(
    ("call", "sent"),
    [
        (lambda end: end.next_round(), OpenRound(0, False, PEERS)),
        (lambda end: end.outcome(0), CloseRound(0, True, False, "")),
    ],
)
def test_a_message_without_its_state_is_a_decode_error(
    node: MakeNode, call: Callable[[ProcessLink], object], sent: IpcMessage
) -> None:
    peer = started(node, send(sent))
    with pytest.raises(DecodeError):
        call(peer.link)


def test_a_round_without_its_positions_is_a_decode_error(node: MakeNode) -> None:
    peer = started(node, send(OpenRound(0, True, PEERS), BLOBS[0]))
    with pytest.raises(DecodeError):
        peer.link.next_round()


def test_shared_memory_is_closed_when_decoding_fails(
    node: MakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    closed: list[bool] = []
    close = ipc.Blob.close

    def noted(blob: ipc.Blob) -> None:
        close(blob)
        closed.append(True)

    monkeypatch.setattr(ipc.Blob, "close", noted)
    peer = node(TrainerHello, send(BeginRun(0), b"no state"))
    with pytest.raises(DecodeError):
        peer.link.start(state_of())
    assert closed


# --- the end --------------------------------------------------------------------------------------


@pytest.mark.parametrize("status", ["finished", "halted", "stopped"])
@pytest.mark.parametrize("call", ["next_round", "outcome"])
def test_the_end_of_a_run_comes_instead_of_a_round_or_its_outcome(
    node: MakeNode, call: str, status: str
) -> None:
    peer = started(node, send(EndRun(status, "because", ""), BLOBS[2]))
    over = peer.link.next_round() if call == "next_round" else peer.link.outcome(0)
    assert isinstance(over, RunOver)
    assert (over.status, over.reason) == (status, "because")
    assert same(over.state, state_of(2))


def test_an_end_without_a_state_keeps_the_last_one(node: MakeNode) -> None:
    peer = started(node, CLOSED, send(EndRun("halted", "disk is full", "")))
    peer.link.outcome(0)
    over = peer.link.next_round()
    assert isinstance(over, RunOver)
    assert same(over.state, state_of(1))


ROUND: tuple[Step, ...] = (OPENED, SubmitUpdate, CLOSED, Evaluation)


def play(end: ProcessLink) -> RunOver:
    """Make a trainer's calls, round by round, until the run is over."""
    end.start(state_of())
    while True:
        opened = end.next_round()
        if isinstance(opened, RunOver):
            return opened
        end.submit(opened.round, b"payload", ROOT)
        closed = end.outcome(opened.round)
        if isinstance(closed, RunOver):
            return closed
        end.report(opened.round, 0.5, None, None)


def test_a_whole_conversation_ends_with_the_agreed_state(node: MakeNode) -> None:
    peer = node(*HANDSHAKE, *ROUND, *ROUND, FINISHED)
    over = play(peer.link)
    peer.wait()
    assert (over.status, over.reason) == ("finished", "")
    assert same(over.state, state_of(2))
    kinds = [type(delivery.message) for delivery in peer.received]
    assert kinds == [TrainerHello, SubmitUpdate, Evaluation, SubmitUpdate, Evaluation]


@pytest.mark.parametrize("steps", range(len(ROUND) + 1))
def test_a_node_that_exits_mid_round_leaves_the_last_agreed_state(
    node: MakeNode, steps: int
) -> None:
    over = play(node(*HANDSHAKE, *ROUND[:steps]).link)
    assert (over.status, over.reason) == ("stopped", NODE_ENDED)
    assert same(over.state, state_of(1 if steps > ROUND.index(CLOSED) else 0))


def test_submitting_to_a_node_that_has_exited_does_not_raise(node: MakeNode) -> None:
    peer = started(node)
    peer.wait()
    peer.link.submit(0, b"payload", ROOT)
    peer.link.report(0, 0.5, None, None)
    over = peer.link.outcome(0)
    assert isinstance(over, RunOver)
    assert over.status == "stopped"
    peer.link.leave()


def test_leave_notifies_the_node_once(node: MakeNode) -> None:
    peer = started(node, Leave)
    peer.link.leave()
    peer.link.leave()
    peer.wait()
    assert [type(delivery.message) for delivery in peer.received] == [TrainerHello, Leave]
    for over in (peer.link.next_round(), peer.link.outcome(0)):
        assert isinstance(over, RunOver)
        assert over.status == "stopped"


@pytest.mark.parametrize(
    ("call", "sent"),
    [(lambda end: end.next_round(), OPENED), (lambda end: end.outcome(0), CLOSED)],
)
def test_a_round_before_the_start_is_misuse(
    node: MakeNode, call: Callable[[ProcessLink], object], sent: Outgoing
) -> None:
    with raises(MisuseError, "not-started"):
        call(node(sent).link)


def test_next_round_before_start_is_misuse_even_if_the_node_has_exited(node: MakeNode) -> None:
    with raises(MisuseError, "not-started"):
        node().link.next_round()


# --- from a run file to the link ------------------------------------------------------------------


def test_connect_spawns_the_node_with_absolute_paths(
    node: MakeNode, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    peer = node(*HANDSHAKE)
    spawned: list[object] = []

    def spawn(
        run: Path, folder: Path, listen: str, head: str, metrics_port: int
    ) -> tuple[ipc.IpcEndpoint, mock.Mock]:
        spawned.extend((run, folder, listen, metrics_port))
        return peer.link._endpoint, mock.Mock()

    monkeypatch.setattr("torchbft.node.launch.spawn", spawn)
    monkeypatch.chdir(tmp_path)
    connected = connect("run.toml", Path("peers/peer-a"), "[::]:7700", metrics_port=9100)
    assert spawned == [tmp_path / "run.toml", tmp_path / "peers" / "peer-a", "[::]:7700", 9100]
    assert same(connected.start(state_of()), state_of(0))


def test_connect_needs_a_run_file(tmp_path: Path) -> None:
    with raises(ConfigError, "run-file-required"):
        connect(local_run(1), tmp_path)
