"""The node of a gossip run. To the trainer it looks like any other node.

It stays connected to the member's neighbours, and drives a ``GossipMachine`` in an ``EffectLoop``.
After the last step it gives up the port and the peer directory to an ordinary node in the same
process, which runs the closing round, and passes that round's result on to the trainer.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import socket
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from torchbft.features.gossip.node.closing import contribute
from torchbft.features.gossip.node.losses import FAILED, TrainerLosses
from torchbft.features.gossip.node.trace import GossipTrace, sketch
from torchbft.features.gossip.protocol import interface as io
from torchbft.features.gossip.protocol.machine import GossipMachine
from torchbft.features.gossip.protocol.messages import LOG
from torchbft.features.gossip.protocol.replica import GossipReplica
from torchbft.features.gossip.protocol.screen import Losses, Measurement, NeighbourScreen, resume
from torchbft.net.control import ControlChannel
from torchbft.net.effect_loop import EffectLoop
from torchbft.net.endpoint import Contact, Endpoint
from torchbft.net.tensor_plane import TensorPlane
from torchbft.node import ipc
from torchbft.node.admin import ADMIN_SIGNAL, pop_stop_request
from torchbft.node.consensus.choice import consensus_class
from torchbft.node.differences import DifferenceWatch
from torchbft.node.exits import EXIT_FAILED, EXIT_FINISHED, EXIT_HALTED, failure_cause, log_error
from torchbft.node.fingerprints import FINGERPRINT
from torchbft.node.jobs import JobQueue
from torchbft.node.shell import NodeShell
from torchbft.node.state_disk import StoredState
from torchbft.node.trainer_port import TrainerPort, TrainingAssignment
from torchbft.primitives import telemetry
from torchbft.primitives.digests import payload_root
from torchbft.primitives.errors import (
    ConfigError,
    DecodeError,
    HaltError,
    as_storage_error,
)
from torchbft.primitives.evidence import Fault
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.ledger.messages import derive_secret
from torchbft.protocols.round.ledger.progress import STOPPED_EARLY
from torchbft.protocols.round.roles.results import RoundResult
from torchbft.storage.metrics_file import append_record
from torchbft.storage.peer_keys import PeerKeys
from torchbft.storage.wal import AppendLog
from torchbft.tensors.compression import get_codec
from torchbft.tensors.pipeline import outer_optimizer_for
from torchbft.tensors.state import AgreedState

MODEL_FILE = "gossip.safetensors"
"""The member's own model after its latest round, and in the end the agreed one."""
STARVED = (
    "this member had too few neighbours to mix with in the last rounds; it abstains from the"
    " closing round, and contributes its model only if that round is void"
)

BuildGossip = Callable[
    [io.GossipConfig, PeerId, SigningKey, io.ModelInfo, Sequence[bytes], int], GossipMachine
]
"""The signature of ``GossipMachine``."""


class _GraphEndpoint(Endpoint):
    """Its contacts marked ``validator`` are the graph's neighbours, which share the CPU budget."""

    def is_neighbour(self, peer: PeerId) -> bool:
        """Return whether to stay connected to a member. The others connect on demand."""
        return peer in self.roster and self.roster[peer].validator


class GossipHost:
    """The node of one member of a gossip run. Create it on a running event loop and await ``run``.

    The arguments that are not listed are those of ``PeerHost``.

    Args:
        keys: The member's keys.
        link: The socket to the trainer.
        run_closing: Runs an ordinary node whose trainer is at the other end of the given socket,
            and returns its exit code.
        build: Creates the machine. Demos and tests pass an adversary.
    """

    def __init__(
        self,
        run: RunSpec,
        me: PeerId,
        folder: Path,
        keys: PeerKeys,
        link: ipc.IpcEndpoint,
        run_closing: Callable[[PeerKeys, ipc.IpcEndpoint], Awaitable[int]],
        build: BuildGossip | None = None,
        listen: tuple[str, int] | None = None,
        metrics_port: int = 0,
    ) -> None:
        self._run = run
        self._me = me
        self._folder = folder
        self._keys = keys
        self._run_closing = run_closing
        self._build = build or GossipMachine
        self._shell = NodeShell(run, me, folder, listen, metrics_port)
        self._config, self._meter = io.GossipConfig.from_run(run), self._shell.meter
        self._loop, self._effects = asyncio.get_running_loop(), EffectLoop(self._fail)
        self._hello: asyncio.Future[ipc.IpcDelivery | None] = self._loop.create_future()
        self._outcome: asyncio.Future[io.GossipOver | int] = self._loop.create_future()
        """Resolves when gossip is over, or with the exit code if the node must exit before."""
        self._result = RoundResult(True, False, "")
        self._warnings: list[str] = []
        self._differences = DifferenceWatch(run, lambda *sent: self._control.send(*sent))
        self._closing_link: ipc.IpcEndpoint | None = None
        self._has_trainer = True
        self._is_closed = False
        self._jobs = JobQueue(link, lambda: self._stored.state.round)
        self._losses = TrainerLosses(folder, self._jobs, self._effects)
        peers = tuple(member.name for member in run.members)
        self._port = TrainerPort(
            link, peers, lambda: self._stored, lambda _: self._result, self._take_warnings
        )

    async def run(self) -> int:
        """Take part until the run ends or the node is stopped, and return the exit code.

        Raises:
            TorchbftError: The node cannot start, for example because its port is in use.
        """
        async with self._shell.stack as stack:
            self._lock = self._shell.lock(self._effects)
            self._port.listen(self._on_delivery)
            if (hello := await self._hello) is None:
                return EXIT_FINISHED
            machine, log = self._open_storage(hello)
            control = await self._connect(stack)
            stack.callback(self._losses.remove_files)
            stack.callback(self._effects.stop)
            self._loop.add_signal_handler(signal.SIGTERM, self._stop, telemetry.INTERRUPTED)
            self._port.begin()
            self._jobs.open()
            self._effects.start(machine, control, self._handlers(), {LOG: log})
            self._loop.add_signal_handler(ADMIN_SIGNAL, self._read_stop_request)
            self._read_stop_request()
            outcome = await self._outcome
        return outcome if isinstance(outcome, int) else await self._close(outcome)

    def _read_stop_request(self) -> None:
        if pop_stop_request(self._folder):
            self._effects.feed(io.StopWanted())

    def _open_storage(self, hello: ipc.IpcDelivery) -> tuple[GossipMachine, AppendLog]:
        run = self._run
        me = self._me
        consensus_class(run).check_installed(run, me)  # fail now, and not after the last round
        recorder = self._shell.open_trace()
        self._trace = GossipTrace(recorder, me, self._meter)
        self._start = start = AgreedState.decode(hello.view(), trusted=True)
        saved = self._load()
        codec = get_codec(run.aggregation.codec)
        outer = outer_optimizer_for(run)
        is_pinned = bool(run.task.start_root)
        self._replica = GossipReplica(self._config, start, codec, outer, saved, is_pinned=is_pinned)
        self._screen = NeighbourScreen(self._config, me, self._replica, os.urandom(32))
        self._stored = self._save(saved or self._replica.state)
        recorder.run_started(run, start.layout.parameter_count)
        recorder.update_status(force=True, phase="ready", round=self._stored.state.round)
        log = self._shell.open_log(LOG)
        info = self._replica.info
        number = self._stored.state.round
        return self._build(self._config, me, self._keys.voting, info, log, number), log

    def _load(self) -> AgreedState | None:
        """Return the saved model, or None if training has not changed it yet."""
        path = self._folder / MODEL_FILE
        start = self._start
        if not path.exists():
            return None
        try:
            saved = AgreedState.load(path, initial_values=start.initial_values, trusted=True)
        except DecodeError as error:
            self._trace.recorder.notice(f"{error}; starting from the neighbours' models instead")
            return None
        if not saved.round and self._config.rounds > 1:
            return None
        if saved.layout.architecture != start.layout.architecture:
            raise ConfigError(
                "the model's architecture differs from the one that this member has trained",
                where=str(path),
                hint="a new model needs a new run: change the seed in run.toml, sign it with"
                " torchbft admit, and start again",
                code="model-mismatch",
            )
        return saved

    def _save(self, state: AgreedState) -> StoredState:
        path = self._folder / MODEL_FILE
        state.save(path)
        return StoredState(state, path.open("rb"), path)

    async def _connect(self, stack: AsyncExitStack) -> ControlChannel:
        run = self._run
        me = self._me
        recorder = self._trace.recorder
        near = self._config.topology.neighbours[me]
        key = self._keys.identity
        roster = {
            PeerId(m.name): Contact(m.host, m.port, bytes.fromhex(m.identity), m.name in near)
            for m in run.members
        }
        endpoint = _GraphEndpoint(
            me, key, roster, run_id=run.run_id, meter=self._meter, relays=run.relays
        )
        stack.push_async_callback(endpoint.close)
        watch = self._differences
        watch.announce(self._folder)
        watch.announce_model(self._start.layout)

        def on_message(sender: PeerId, message: bytes) -> None:
            if message.startswith(FINGERPRINT):
                watch.on_message(sender, message[1:])
                self._report_differences()
            else:
                self._effects.receive(sender, message)

        def on_peer(peer: PeerId, is_connected: bool) -> None:
            if is_connected:
                watch.on_connected(peer)
            recorder.update_status(connected=sorted(control.connected()))

        control: ControlChannel = ControlChannel(
            endpoint,
            on_message,
            on_peer,
            lambda peer, fault, why: recorder.accuse(
                peer, fault or "misbehaviour", self._stored.state.round, False, why
            ),
        )
        self._control = control
        stack.push_async_callback(control.close)
        self._plane = TensorPlane(endpoint, run.transport.encrypt_payloads)
        stack.push_async_callback(self._plane.close)
        await self._shell.connect(control, run.member(me))
        await self._shell.serve_metrics()
        return control

    # Effects

    def _handlers(self) -> dict[type, Callable[[Any], None]]:
        effects = self._effects
        return {
            io.TrainRound: self._train,
            io.PublishModel: lambda e: effects.in_thread(
                lambda: self._replica.publish(e), effects.feed
            ),
            io.ServeModel: self._serve,
            io.ReleaseModel: lambda e: self._plane.forget(self._slot(e.author, e.step)),
            io.FetchModel: self._fetch,
            io.MixModels: self._mix,
            io.StopChecking: lambda _: self._losses.stop("the closing round has begun"),
            io.RoundMixed: self._on_round_mixed,
            io.NeighbourFault: self._on_fault,
            io.GossipWaiting: self._trace.waiting,
            io.GossipOver: self._resolve,
        }

    def _slot(self, author: PeerId, step: int) -> int:
        """Return the number under which the tensor plane knows the payloads of a step."""
        index = self._config.topology.index
        return step * len(index) + index[author]

    def _train(self, effect: io.TrainRound) -> None:
        """Assign a round. Without positions, the trainer reads its own shuffle of the data."""
        seed = derive_secret(
            self._keys.secret.seed(), "trainer-seed", self._run.run_id, effect.round
        )
        stored = self._stored
        if stored.state.round != effect.round:  # after a restart in the middle of a round
            self._stored = self._save(self._at_round(effect.round))
        self._trace.phase("train", effect.round)
        self._port.assign(TrainingAssignment(effect.round, None, seed))

    def _at_round(self, number: int) -> AgreedState:
        steps = number * self._run.training.inner_steps
        return replace(self._replica.state, round=number, inner_step=steps)

    def _serve(self, effect: io.ServeModel) -> None:
        for root, payload in effect.payloads.items():
            self._plane.hold(self._slot(self._me, effect.step), root, memoryview(payload))
            self._trace.payload_bytes = len(payload)  # the delta comes last

    def _fetch(self, effect: io.FetchModel) -> None:
        author = PeerId(effect.announcement.author)
        effects = self._effects

        def arrived(payload: memoryview) -> None:
            self._trace.received[author] += effect.length
            if not effects.stopped:
                effects.in_thread(lambda: self._replica.receive(effect, payload), effects.feed)

        self._plane.fetch(
            (self._slot(author, effect.announcement.step), effect.root),
            effect.length,
            (author,),
            lambda data: payload_root(data) == effect.root,
            arrived,
            on_failure=lambda: effects.feed(io.FetchFailed(effect)),
        )

    def _mix(self, effect: io.MixModels) -> None:
        """Take a consensus step on the worker thread, which is free while the trainer measures."""
        steps = self._screen.mix(effect)

        def advance(losses: Losses | None) -> None:
            self._effects.in_thread(lambda: resume(steps, losses), advanced)

        def advanced(found: Measurement | io.Mixed) -> None:
            if isinstance(found, Measurement):
                self._losses.measure(found, advance)
            else:
                self._warnings += self._trace.screened(found)
                self._effects.in_thread(save, partial(saved, found))

        def save() -> StoredState:
            if effect.next_round is None:
                return self._stored
            self._trace.sketch = sketch(self._replica.state.parameters_D, self._run.run_id)
            # The last round lasts until the closing round has ended.
            return self._save(self._at_round(min(effect.next_round, self._config.rounds - 1)))

        def saved(mixed: io.Mixed, stored: StoredState) -> None:
            self._stored = stored
            self._effects.feed(mixed)

        advance(None)

    def _on_round_mixed(self, effect: io.RoundMixed) -> None:
        members = tuple(sorted((self._me, *effect.mixed.weights)))
        self._result = RoundResult(True, False, "", members)
        self._trace.round_mixed(effect, is_last=effect.round == self._config.rounds - 1)

    def _on_fault(self, effect: io.NeighbourFault) -> None:
        if self._trace.fault(effect) and effect.fault != Fault.LATE:
            self._warnings.append(f"{effect.peer}: {effect.reason}; gossip goes on without it")

    def _take_warnings(self) -> list[str]:
        warnings = self._warnings
        self._warnings = []
        return warnings + self._differences.new_warnings() + self._shell.new_warnings()

    def _report_differences(self) -> None:
        neighbours = self._config.topology.neighbours[self._me]
        self._differences.inform(self._port, neighbours, self._run.contributor_faults.f)

    # The trainer

    def _on_delivery(self, delivery: ipc.IpcDelivery | None) -> None:
        if not self._hello.done():
            self._hello.set_result(delivery)
        elif delivery is None:
            self._has_trainer = False
            self._port.disconnected()
            self._jobs.close()
            self._lock.allow_takeover()
            if not self._outcome.done():
                self._trace.recorder.update_status(force=True, has_lost_script=True)
            self._release_closing_node()
        elif isinstance(delivery.message, ipc.NamedMetrics):
            append_record(self._folder, delivery.message.as_report(self._me))
            self._trace.recorder.health.add_metrics(delivery.message.round, delivery.message.values)
        elif isinstance(delivery.message, ipc.JobDone):
            self._jobs.on_done(delivery.message, delivery.take())
        elif not self._outcome.done():
            self._on_trainer_message(delivery)
        elif isinstance(delivery.message, ipc.Evaluation | ipc.JudgedLoss | ipc.Leave):
            self._forward(delivery.message)

    def _on_trainer_message(self, delivery: ipc.IpcDelivery) -> None:
        match message := delivery.message:
            case ipc.SubmitUpdate() | ipc.Abstain():
                is_update = isinstance(message, ipc.SubmitUpdate)
                self._trace.trained(message.round, getattr(message, "seconds", 0.0))
                self._port.submitted()
                update = delivery.view() if is_update else None
                self._effects.feed(io.LocalStepsDone(message.round, update))
            case ipc.ListsChanged():
                self._differences.announce(self._folder)
                self._report_differences()
            case ipc.DataDigest():
                self._differences.announce_data(message.digest)
                self._report_differences()
            case ipc.VoteStop():
                self._effects.feed(io.StopWanted())
            case ipc.Evaluation():
                self._trace.recorder.evaluated(message)
            case ipc.Leave():
                self._stop(telemetry.LEFT)

    # The end

    def _resolve(self, outcome: io.GossipOver | int) -> None:
        self._effects.stop()
        if not self._outcome.done():
            if isinstance(outcome, io.GossipOver):
                self._closing_link, self._node_link = ipc.endpoint_pair()
                how = f"was {STOPPED_EARLY}" if outcome.early else "is over"
                self._trace.recorder.notice(f"gossip {how}; going on to the closing round")
                if not outcome.has_mixed:
                    self._trace.recorder.notice(STARVED, logging.WARNING)
                    self._warnings.append(STARVED)
            self._outcome.set_result(outcome)

    def _stop(self, reason: str, status: str = "stopped", code: int = 0, cause: str = "") -> None:
        """Exit before the closing round. Once that has begun, ask its node to exit."""
        if self._outcome.done():
            self._forward(ipc.Leave())
            return
        recorder = self._trace.recorder
        rounds = self._stored.state.round
        self._resolve(code)
        recorder.write(
            telemetry.RunEnded(at=time.time(), status=status, reason=reason, rounds=rounds)
        )
        recorder.update_status(force=True, phase=status, waiting_for=())
        self._port.finish(status, reason, cause)

    def _fail(self, error: BaseException) -> None:
        error = as_storage_error(error) or error
        log_error(error)
        hint = getattr(error, "hint", "")
        code = EXIT_HALTED if isinstance(error, HaltError) else EXIT_FAILED
        cause = failure_cause(error)
        self._stop(f"{error}; {hint}" if hint else str(error), "halted", code, cause)

    async def _close(self, over: io.GossipOver) -> int:
        """Run the closing round, and return the exit code of its node."""
        reporting = asyncio.create_task(self._report_closing(over))
        try:
            return await self._run_closing(self._keys, self._node_link)
        finally:
            with suppress(OSError):  # also ends the read of a thread that still holds the socket
                self._node_link.socket.shutdown(socket.SHUT_RDWR)
            await reporting

    async def _report_closing(self, over: io.GossipOver) -> None:
        """Contribute this member's model, and give the trainer the final one."""
        assert self._closing_link is not None
        link = self._closing_link
        first = 0 if over.has_mixed else self._config.rounds
        last = self._config.rounds - 1
        if (train_loss := self._trace.recorder.train_loss(last)) is not None:
            self._forward(ipc.Evaluation(last, None, None, train_loss, 0.0))
        relay = self._relay_job
        result = await asyncio.to_thread(contribute, link, self._start, self._replica, relay, first)
        end = result.end or ipc.EndRun("halted", "the closing round failed; see node.log", "")
        status = end.status
        reason = "; ".join(filter(None, (end.reason, end.hint)))
        if status == "finished":
            reason = STOPPED_EARLY if over.early else ""
            self._stored = await asyncio.to_thread(self._save, result.state)
            closed = result.closed or ipc.CloseRound(0, False, False, "late-commitment")
            self._result = RoundResult(
                closed.accepted, False, closed.reason, closed.members, closed.dropped
            )
            self._port.submitted()  # a trainer that is still in a round is interrupted
        self._port.finish(
            status if status in ("finished", "stopped") else "halted", reason, end.code
        )
        self._is_closed = True
        self._release_closing_node()

    def _relay_job(self, kind: str, request: bytes) -> None:
        """Have the trainer run a side job of the closing round. Any thread may call this."""

        def done(result: bytes | None) -> None:
            self._forward(ipc.JobDone(kind, FAILED if result is None else ""), result or b"")

        self._loop.call_soon_threadsafe(self._jobs.submit, kind, None, request, done)

    def _forward(self, message: ipc.IpcMessage, *blobs: bytes) -> None:
        """Pass a message on to the node of the closing round."""
        if isinstance(message, ipc.Evaluation) and self._is_closed:
            message = msgspec.structs.replace(message, round=max(self._stored.state.round - 1, 0))
        with suppress(HaltError):
            if self._closing_link is not None:
                self._closing_link.send(message, *blobs)

    def _release_closing_node(self) -> None:
        """Let that node see that it has no trainer any more, so that a new one can take over."""
        if self._closing_link is not None and self._is_closed and not self._has_trainer:
            self._closing_link.close()
