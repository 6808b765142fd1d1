"""The host of one peer in the world: carries out the effects of its machine under asyncio.

One event loop owns the machine, the connections and the logs; one thread decodes, aggregates and
stores. An ordering engine outside, if the run has one, is a child process (``ordering``). Effects
are carried out in order, and everything persisted is durable before the next send or apply. What
the machine asks for and when it may act is all decided in ``protocols``; here is only how.
"""

from __future__ import annotations

import asyncio
import signal
import time
import traceback
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Protocol, TypeVar, cast

from torchbft.cometbft.adapter import (
    RPC_RELAY_PREFIX,
    ConsensusAdapter,
    ConsensusEngine,
    create_adapter,
    has_no_chain,
)
from torchbft.cometbft.sync.state_sync import TrustedHead
from torchbft.net.control import ControlChannel
from torchbft.net.endpoint import Endpoint as NetEndpoint
from torchbft.net.metering import Meter
from torchbft.net.payloads.plane import DataPlane
from torchbft.node import admin as wish
from torchbft.node.fingerprints import FINGERPRINT, Fingerprints
from torchbft.node.ipc import (
    Abstain,
    DataDigest,
    Evaluation,
    IpcDelivery,
    IpcEndpoint,
    Leave,
    SubmitUpdate,
    TrainerHello,
    VoteStop,
)
from torchbft.node.membership import MembershipService
from torchbft.node.model_store import AppliedRound, ModelStore
from torchbft.node.payload_service import PayloadService
from torchbft.node.shutdown import FINISHED, GracefulShutdown
from torchbft.node.state_sync.protocol import StateSyncProtocol
from torchbft.node.state_sync.service import STATE, StateSyncService
from torchbft.node.supervisor import EXIT_FAILED, EXIT_FINISHED, EXIT_HALTED
from torchbft.node.telemetry.prometheus import MetricsServer
from torchbft.node.telemetry.recorder import TelemetryRecorder
from torchbft.node.trainer_port import ContributionResult, TrainerPort, TrainingAssignment
from torchbft.primitives import telemetry as trace
from torchbft.primitives.effects import Broadcast, Effect, Persist, Received, Send, Tick
from torchbft.primitives.errors import ConfigError, HaltError, TorchbftError
from torchbft.primitives.evidence import Fault
from torchbft.primitives.ids import PeerId, Round
from torchbft.primitives.keys import KeyRing, SigningKey
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.fingerprints import Subject
from torchbft.protocols.peer import (
    BlockCommitted,
    EraseKey,
    PeerSuspected,
    SaveApplication,
    SubmitToEngine,
    create_peer,
)
from torchbft.protocols.round import interface as rounds
from torchbft.protocols.round.application import RoundApplication
from torchbft.protocols.round.assignment import Assignment, sample_indices
from torchbft.protocols.round.events import RevealsClosed
from torchbft.protocols.round.messages import derive_secret
from torchbft.protocols.round.state import RoundPhase
from torchbft.storage.atomic_file import load_value, save_value
from torchbft.storage.checkpoints import CheckpointStore
from torchbft.storage.lock import DirectoryLock
from torchbft.storage.payloads import PayloadStore
from torchbft.storage.run_archive import archive_previous_run
from torchbft.storage.wal import AppendLog
from torchbft.tensors.advance import LedgerFields
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState

LOGS = ("votes", "blocks", "statements")
LOGS_UNDER_ENGINE = ("statements",)
"""An ordering engine outside keeps its own votes and blocks."""
APPLICATION_FILE = "application.state"
"""Under an engine outside: the ledger's state after its last block."""
APPLICATION_HINT = "remove it: the ordering engine hands its blocks over again"
ANOTHER_MODEL = "that is another run: change run.toml (its seed, say), torchbft admit, start again"

_T = TypeVar("_T")


class HostedPeer(Protocol):
    """What the host runs: what ``create_peer`` builds, or what a test builds around it."""

    @property
    def application(self) -> RoundApplication: ...
    def last_commitment(self, number: int) -> float | None: ...
    def start(self, now: float) -> list[Effect]: ...
    def handle(self, event: object, now: float) -> list[Effect]: ...
    def deadline(self) -> float | None: ...


Voting = SigningKey | KeyRing
BuildPeer = Callable[[RunSpec, PeerId, Voting, bytes, Mapping[str, Sequence[bytes]]], HostedPeer]
"""Makes the machine from run, me, voting keys, secret and records. Another one than ``create_peer`` is
a test switch: an adversary around it."""


class PeerHost:
    """One peer: build it inside a running loop and await ``run()``, which returns an exit code.

    ``identity`` authenticates connections, ``voting`` signs, ``secret`` seeds salts and shares;
    ``link`` is the trainer's socket, None for a peer without one; ``engine`` takes the place of the
    ordering engine outside that the run names; ``head`` is a block of its chain to trust;
    ``metrics_port`` serves figures on loopback, and those of an engine outside one port above.
    """

    def __init__(
        self,
        run: RunSpec,
        me: PeerId,
        folder: Path,
        *,
        identity: SigningKey,
        voting: SigningKey,
        secret: bytes,
        link: IpcEndpoint | None = None,
        build: BuildPeer = create_peer,
        listen: tuple[str, int] | None = None,
        engine: ConsensusEngine | None = None,
        head: TrustedHead | None = None,
        metrics_port: int = 0,
    ) -> None:
        self._run, self._me, self._folder = run, me, folder
        self._identity, self._voting, self._secret = identity, voting, secret
        self._link, self._build, self._listen = link, build, listen
        self._engine, self._orderer = engine, cast(ConsensusAdapter | None, None)
        self._head, self._metrics_port = head, metrics_port
        self._recipe = UpdatePipeline.from_run(run)
        self._loop = asyncio.get_running_loop()
        self._done: asyncio.Future[int] = self._loop.create_future()
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="tensors")
        self._inbox: deque[object] = deque()
        self._handling = False
        self._outgoing: list[Broadcast | Send] = []
        self._timer: asyncio.TimerHandle | None = None
        self._dirty: set[str] = set()
        self._voids: dict[int, str] = {}
        self._pending_advance: rounds.Advance | None = None

    async def run(self) -> int:
        """Take part until the run is over or this peer is told to stop."""
        with ExitStack() as stack:
            stack.callback(self._thread.shutdown, cancel_futures=True)
            self._lock = DirectoryLock(self._folder)
            stack.callback(self._lock.release)
            self._open_storage(stack)
            await self._open_network()
            self._loop.add_signal_handler(signal.SIGTERM, self._stop, "stopped", "told to stop")
            self._loop.add_signal_handler(wish.ADMIN_SIGNAL, self._look_for_wish)
            try:
                if self._metrics_port:
                    await self._metrics.open(self._metrics_port)
                self._begin()
                await self._begin_ordering()
                code = await self._done
            finally:
                if self._timer is not None:
                    self._timer.cancel()
                if self._orderer is not None:
                    await self._orderer.stop()
                await self._close_network()
            return code

    # --- opening and closing ----------------------------------------------------------------------

    def _open_storage(self, stack: ExitStack) -> None:
        aside = archive_previous_run(self._folder, self._run.run_id)
        self._meter = Meter()
        self._chronicle = TelemetryRecorder(self._folder, self._me, self._meter)
        stack.callback(self._chronicle.close)
        if aside is not None:
            self._chronicle.notice(f"what this folder held of another run is in {aside}")
        names = LOGS if self._run.ledger.kind == "embedded" else LOGS_UNDER_ENGINE
        self._logs = {name: AppendLog(self._folder / f"{name}.log") for name in names}
        for log in self._logs.values():
            stack.callback(log.close)
            if log.dropped:
                self._chronicle.notice(f"{log.path.name}: dropped a torn last record")
        records: dict[str, Sequence[bytes]] = dict(self._logs)
        if self._engine is None and has_no_chain(self._run, self._me, self._folder):
            (self._folder / APPLICATION_FILE).unlink(missing_ok=True)
        saved = load_value(self._folder / APPLICATION_FILE, APPLICATION_HINT)
        records["application"] = [saved] if saved is not None else []
        self._members = MembershipService(
            self._run, self._me, self._folder, self.feed, self._chronicle.notice
        )
        keys = self._members.keys(self._voting)
        self._machine = self._build(self._run, self._me, keys, self._secret, records)
        self._block_round = self._current_round()
        self._payloads = PayloadStore(self._folder / "payloads", budget=self._run.payload_budget)
        self._keeper = ModelStore(
            self._run,
            self._recipe,
            self._folder,
            CheckpointStore(self._folder / "checkpoints"),
            self._payloads,
        )

    async def _open_network(self) -> None:
        roster = self._members.roster(self._machine.application.state)
        self._network = NetEndpoint(
            self._me, self._identity, roster, run_id=self._run.run_id, meter=self._meter
        )
        self._control = ControlChannel(
            self._network, self._on_message, self._on_peer, self._on_channel_fault
        )
        self._data = DataPlane(
            self._network,
            self._payloads,
            encrypt=self._run.transport.encrypt_payloads,
            max_payload=self._run.transport.max_payload_bytes,
            on_stored=self._on_stored,
            on_fault=self._on_channel_fault,
            on_disk_error=lambda error: self._chronicle.notice(f"{error}; {error.hint}"),
        )
        self._copying = StateSyncService(
            StateSyncProtocol(self._keeper, self._payloads),
            self._data,
            lambda to, message: self._control.send(to, message),
            self._in_thread,
            self._after_copy,
        )
        self._exchange = PayloadService(
            self._me,
            self._machine.application,
            self._payloads,
            self._keeper,
            self._data,
            self.feed,
            self._in_thread,
        )
        self._fingerprints = Fingerprints(self._me, self._control.send)
        self._metrics = MetricsServer(self._chronicle.metrics)
        self._ending = GracefulShutdown(
            self._me, self._machine.application, self._control, self._chronicle, self._end
        )
        await self._network.listen(*(self._listen or self._members.address))
        self._control.connect_all()

    async def _close_network(self) -> None:
        self._ending.close()
        await self._metrics.close()
        self._copying.close()
        await self._data.close()
        await self._control.close()
        await self._network.close()

    def _begin(self) -> None:
        peers = tuple(sorted(m.name for m in self._run.members))
        self._trainer = (
            TrainerPort(self._link, self._loop, self._on_trainer, peers, self._warnings)
            if self._link
            else None
        )
        self._tell_start()
        resumed = self._keeper.resume()
        for line in self._keeper.unusable:
            self._chronicle.notice(f"passed over a saved state: {line}")
        self._chronicle.show(force=True, phase="starting", round=0)
        self._start_machine()
        self._members.look()
        if resumed:
            self._state_is_at()
        self._reschedule()

    async def _begin_ordering(self) -> None:
        """Start the ordering engine outside, if this run has one."""
        if self._run.ledger.kind == "embedded":
            return
        self._orderer = create_adapter(
            self._run,
            self._me,
            self._folder,
            self._machine.application,
            identity=self._identity,
            voting=self._voting,
            feed=self.feed,
            notice=self._chronicle.notice,
            reachable=self._control.connected,
            send=self._control.send,
            certified=self._chronicle.certified,
            head=self._head,
            metrics_port=self._metrics_port and self._metrics_port + 1,
            engine=self._engine,
        )
        await self._orderer.start()
        self._orderer.failed.add_done_callback(self._engine_failed)

    def _engine_failed(self, failed: asyncio.Future[None]) -> None:
        if not failed.cancelled() and (error := failed.exception()) is not None:
            self._fail(error)

    def _tell_start(self) -> None:
        self._chronicle.started(self._run, self._parameters() if self._keeper.ready else 0)

    def _parameters(self) -> int:
        return self._keeper.current().layout.parameter_count

    # --- the machine's loop -----------------------------------------------------------------------

    def feed(self, event: object) -> None:
        """Give the machine an input, after those that wait already."""
        self._inbox.append(event)
        self._work()

    def _feed_soon(self, event: object) -> None:
        """Give the machine an input together with what else the loop finds in this turn: one sync
        of the logs then serves all."""
        if not self._inbox:
            self._loop.call_soon(self._work)
        self._inbox.append(event)

    def _start_machine(self) -> None:
        """Carry out the machine's first effects. Inputs that they bring about wait for the last of
        them: what follows from these must not be sent before it is durable."""
        self._handling = True
        self._carry_out(self._machine.start(self._loop.time()))
        self._send_out()
        self._handling = False
        self._work()

    def _work(self) -> None:
        """Take in all that waits."""
        if self._handling or not self._inbox:
            return
        self._handling = True
        try:
            while self._inbox and not self._done.done():
                self._take_in(self._inbox.popleft())
            self._send_out()
        except Exception as error:  # ours: a peer's fault never raises
            self._fail(error)
        finally:
            self._handling = False
        self._reschedule()

    def _take_in(self, event: object) -> None:
        began = time.thread_time()
        self._carry_out(self._machine.handle(event, self._loop.time()))
        if isinstance(event, Received):
            self._control.charge(event.sender, time.thread_time() - began)

    def _reschedule(self) -> None:
        """Have a timer that fires no later than the machine's deadline; early firing is harmless,
        and cheaper than to move the timer with every input."""
        at = self._machine.deadline()
        if at is None or self._done.done():
            return
        if self._timer is not None and self._loop.time() < self._timer.when() <= at:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_at(at, self._tick)

    def _tick(self) -> None:
        self._timer = None
        self.feed(Tick())

    def _carry_out(self, effects: Sequence[Effect]) -> None:
        """In order, but that what is to be sent waits for ``_send_out``."""
        for effect in effects:
            if isinstance(effect, Persist):
                self._logs[effect.log].append(effect.record)
                self._dirty.add(effect.log)
            elif isinstance(effect, Broadcast | Send):
                self._outgoing.append(effect)
            else:
                self._send_out()
                self._apply(effect)

    def _send_out(self) -> None:
        """Make durable what was persisted, then send what came after it."""
        self._make_durable()
        for effect in self._outgoing:
            if isinstance(effect, Broadcast):
                self._control.broadcast(effect.message)
            else:
                self._control.send(effect.to, effect.message)
        if self._outgoing:
            self._outgoing.clear()
            self._control.flush_all()

    def _make_durable(self) -> None:
        for name in self._dirty:
            self._logs[name].sync()
        self._dirty.clear()

    def _apply(self, effect: Effect) -> None:
        handler = _HANDLERS.get(type(effect))
        if handler is not None:
            handler(self, effect)

    def _in_thread(self, work: Callable[[], _T], then: Callable[[_T], None]) -> None:
        """Run ``work`` on the tensor thread, then ``then`` on the loop."""

        def done(future: asyncio.Future[_T]) -> None:
            if future.cancelled() or (future.exception() and self._done.done()):
                return  # too late to matter
            try:
                result = future.result()
                if not self._done.done():
                    then(result)
            except BaseException as error:  # of the work, or ours in taking its result
                self._fail(error)

        asyncio.ensure_future(self._loop.run_in_executor(self._thread, work)).add_done_callback(
            done
        )

    def _order(self, effect: SubmitToEngine) -> None:
        if self._orderer is not None:
            self._orderer.on_tx_admitted()

    def _save_application(self, effect: SaveApplication) -> None:
        save_value(self._folder / APPLICATION_FILE, effect.record)

    # --- what comes in ----------------------------------------------------------------------------

    def _on_message(self, sender: PeerId, message: bytes) -> None:
        if message[:1] == STATE:
            self._copying.received(sender, message[1:])
        elif message[:1] == RPC_RELAY_PREFIX and self._orderer is not None:
            began = time.thread_time()
            self._orderer.on_message(sender, message[1:])
            self._control.charge(sender, time.thread_time() - began)
        elif message[:1] == FINGERPRINT:
            self._fingerprints.received(sender, message[1:])
        elif message == FINISHED:
            self._ending.finished(sender)
        else:
            self._feed_soon(Received(sender, message))

    def _on_peer(self, peer: PeerId, connected: bool) -> None:
        if connected:
            self._ending.connected(peer)
            self._fingerprints.connected(peer)
        self._chronicle.show(connected=sorted(self._control.connected()))

    def _on_channel_fault(self, peer: PeerId, fault: Fault | None, reason: str) -> None:
        self._chronicle.accuse(peer, fault or "misbehaviour", self._current_round(), False, reason)

    def _on_stored(self, sender: PeerId | None, root: bytes) -> None:
        """A payload is held whole; a copy of the agreed state is not inspected as an update."""
        if self._done.done():
            return
        if not self._copying.stored(root):
            self._exchange.inspect(root)

    def _on_trainer(self, delivery: IpcDelivery | None) -> None:
        port = self._trainer
        if port is None or self._done.done():
            return
        if delivery is None:
            port.gone()
            self._lock.allow_takeover()
            if self._ending.code is None:
                self._chronicle.notice(
                    "the trainer of this peer is gone; the node goes on without it"
                )
            self._maybe_linger()
            return
        message = delivery.message
        if isinstance(message, TrainerHello):
            self._on_hello(delivery, port)
        elif isinstance(message, SubmitUpdate):
            self._on_submit(message, delivery, port)
        elif isinstance(message, Abstain):
            self._chronicle.notice(f"round {message.round}: abstaining: {message.reason}")
            self._submitted(message.round, port)
            self.feed(rounds.Abstained(Round(message.round), message.reason))
        elif isinstance(message, VoteStop):
            self.feed(rounds.StopRequested())
        elif isinstance(message, DataDigest):
            self._announce("data", message.digest)
        elif isinstance(message, Evaluation):
            self._chronicle.evaluated(
                message.round, message.loss, message.accuracy, message.train_loss, message.seconds
            )
        elif isinstance(message, Leave) and self._ending.code is None:
            self._stop("stopped", "this peer left")

    def _announce(self, subject: Subject, digest: bytes) -> None:
        if self._run.version > 1:  # a node of the first release reports the message as malformed
            self._fingerprints.announce(subject, digest)

    def _warnings(self) -> list[str]:
        """What the trainer has not been warned of yet."""
        warnings = self._fingerprints.new_warnings()
        for warning in warnings:
            self._chronicle.notice(warning)
        return warnings

    def _submitted(self, round_: int, port: TrainerPort) -> None:
        port.submitted(round_, self._ended, self._keeper.saved())
        self._maybe_linger()

    def _on_hello(self, delivery: IpcDelivery, port: TrainerPort) -> None:
        encoded = delivery.view()

        def ready(fresh: bool) -> None:
            if fresh:
                self._tell_start()  # once more, now that the model and its size are known
            if fresh and not self._run.task.start_root:
                self._announce("model", self._keeper.current().root())
            port.begin(self._ended, self._keeper.saved())
            self._state_is_at()
            self._maybe_linger()

        def begin() -> bool:
            initial = AgreedState.decode(encoded, trusted=True)
            fresh = not self._keeper.ready
            if fresh:
                initial.root()  # here, so that the event loop finds it computed
                self._keeper.begin(initial)
            elif initial.layout.architecture != self._keeper.current().layout.architecture:
                raise ConfigError("this run has another model", hint=ANOTHER_MODEL)
            return fresh

        self._in_thread(begin, ready)

    def _on_submit(self, message: SubmitUpdate, delivery: IpcDelivery, port: TrainerPort) -> None:
        round_, payload = Round(message.round), delivery.view()
        length = len(payload)

        def stored(root: bytes) -> None:
            delivery.blobs[0].close()
            self._chronicle.mark(round_, "trained", self._loop.time())
            self._chronicle.contributed(round_, length, message.seconds)
            self._submitted(round_, port)
            self.feed(rounds.Trained(round_, length, root, message.trace_root))

        self._in_thread(lambda: self._payloads.put(payload, round_), stored)

    # --- the agreed state -------------------------------------------------------------------------

    def _advance(self, effect: rounds.Advance) -> None:
        self._chronicle.mark(effect.round, "fetch", self._loop.time())
        self._pending_advance = effect
        self._try_advance()

    def _try_advance(self) -> None:
        effect = self._pending_advance
        if effect is None or not self._keeper.ready:
            return
        self._pending_advance = None
        fixed = self._machine.application.state.round_of(effect.round)
        accepted = [(PeerId(item.author), item.payload_root) for item in effect.accepted]
        before = self._keeper.current()
        fields = LedgerFields(
            round=effect.round + 1,
            inner_step=before.inner_step + self._run.training.inner_steps,
            pass_index=effect.ledger.pass_index,
            cursor=effect.ledger.cursor,
            membership_digest=effect.ledger.membership_digest,
            credit_digest=effect.ledger.credit_digest,
        )
        f = fixed.f_accepted if fixed is not None else self._run.contributor_faults.f
        self._in_thread(
            lambda: self._keeper.apply(effect.round, effect.from_root, accepted, f, fields),
            self._applied,
        )

    def _applied(self, applied: AppliedRound | None) -> None:
        if applied is None:
            return  # what took the place of that state has been told
        self._chronicle.mark(applied.round, "aggregate", self._loop.time())
        self._chronicle.aggregated(applied.round, applied.advanced)
        for peer in applied.advanced.refused_by_norm:
            self._chronicle.accuse(peer, Fault.NORM_OUTLIER, applied.round, False, "norm-outlier")
        self.feed(rounds.StateAdvanced(Round(applied.round), applied.root))

    def _state_is_at(self) -> None:
        state, start = self._keeper.current(), self._keeper.missing_start_root
        if start is not None:
            others = tuple(PeerId(m.name) for m in self._run.members if m.name != self._me)
            self._copy_state(rounds.CatchUp(rounds.GENESIS_ROUND, start, others))
            return
        self._data.limit(self._recipe.codec.max_bytes(state.layout))
        self.feed(rounds.StateAdvanced(Round(state.round - 1), state.root()))
        self._exchange.inspect_all()
        self._try_advance()

    def _root_agreed(self, effect: rounds.RootAgreed) -> None:
        now = self._loop.time()
        self._chronicle.settled(self._machine.application.state.round_of(effect.round))
        self._chronicle.mark(effect.round, "root", now)
        self._chronicle.round_ended(effect.round, now, root=effect.root)

    def _drop_round(self, effect: rounds.DropRound) -> None:
        self._voids[effect.round] = effect.reason
        self._chronicle.notice(f"round {effect.round} is void: {effect.reason}")
        self._chronicle.settled(self._machine.application.state.round_of(effect.round))
        self._chronicle.round_ended(effect.round, self._loop.time(), void=effect.reason)

        def taken_back(undone: bool) -> None:
            if undone:
                self._state_is_at()

        self._in_thread(lambda: self._keeper.rollback(effect.round), taken_back)

    def _copy_state(self, effect: rounds.CatchUp | rounds.Diverged) -> None:
        self._chronicle.notice(self._copying.follow(effect), effect.holders)

    def _after_copy(self, refused: str | None) -> None:
        if refused is None:
            self._state_is_at()
        else:
            self._chronicle.notice(f"a copy of the agreed state was left: {refused}")

    # --- rounds, and their end --------------------------------------------------------------------

    def _current_round(self) -> int:
        return self._machine.application.state.current.number

    def _start_training(self, effect: rounds.StartTraining) -> None:
        now = self._loop.time()
        self._chronicle.mark(effect.round, "start", now)
        self._chronicle.show(phase="train", round=effect.round, waiting_for=(), until=None)
        if self._trainer is not None:
            seed = derive_secret(self._secret, "trainer-seed", self._run.run_id, effect.round)
            assigned = TrainingAssignment(effect.round, self._positions(effect.assignment), seed)
            self._trainer.assign(assigned, self._ended, self._keeper.saved())

    def _positions(self, share: Assignment) -> Sequence[int] | None:
        if self._run.data.mode == "private":
            return None
        return [position for part in share for position in sample_indices(part)]

    def _ended(self, round_: int) -> ContributionResult:
        accepted, reason = self._chronicle.outcome(round_, self._me)
        void = self._voids.get(round_, "")
        members = () if void else self._chronicle.accepted(round_)
        return ContributionResult(accepted and not void, bool(void), void or reason, members)

    def _block_done(self, done: BlockCommitted) -> None:
        now = self._loop.time()
        before = self._before_block()
        state = self._machine.application.state
        self._members.follow(state, self._network, self._control, self._data)
        if self._members.left(state) and self._ending.code is None:
            self._over("stopped", trace.VOTED_OUT, EXIT_FINISHED)
        self._chronicle.block(done, before, self._machine.last_commitment(before), now)
        leader = getattr(self._machine, "leader", "")
        phase = state.phase
        if phase == RoundPhase.FINISHED:
            phase = RoundPhase.ROOT  # the ledger's part is over; this peer has no agreed state yet
        votes, quorum = self._members.counted(state), state.current.voting.quorum
        self._chronicle.show(
            force=votes != self._chronicle.status.get("votes", ()),
            phase=str(phase) if self._ending.code is None else self._chronicle.status["phase"],
            round=state.current.number,
            leader=str(leader),
            votes=votes,
            quorum=quorum,
        )
        for event in done.events:
            if isinstance(event, RevealsClosed):
                self._exchange.revealed(event.round, event.revealed)

    def _before_block(self) -> int:
        """The round to which a block belongs: the one that was current before it."""
        state = self._machine.application.state
        number = self._block_round
        self._block_round = state.current.number
        self._data.advance(Round(self._block_round))
        for old in range(max(number - 1, 0), self._block_round - 1):
            self._data.cancel(Round(old))  # nobody pushes or fetches for a settled round
        return number

    def _waiting(self, effect: rounds.Waiting) -> None:
        away = {*effect.for_whom} - self._control.connected() - {self._me}
        current = self._machine.application.state.current
        self._chronicle.waiting(effect, away, current, self._loop.time())

    def _accused(self, effect: rounds.ReportFault) -> None:
        reason = effect.reason
        if effect.fault == Fault.ABSENT and effect.peer not in self._control.connected():
            reason = trace.NOT_CONNECTED
        self._chronicle.accuse(effect.peer, effect.fault, effect.round, effect.named, reason)

    def _suspected(self, effect: PeerSuspected) -> None:
        self._chronicle.accuse(
            effect.peer, effect.fault, self._current_round(), False, effect.reason
        )

    def _look_for_wish(self) -> None:
        """``torchbft vote``; and ``void``: the operator would rather void a round than wait for its
        root."""
        self._members.look()
        reason, due = (
            wish.pop_void_request(self._folder),
            self._machine.application.state.unsigned_round,
        )
        if reason is None:
            return
        if due is None:
            self._chronicle.notice("asked to void a round, but none waits for its root")
            return
        self._chronicle.notice(f"round {due.number}: this peer votes to void it: {reason}")
        self.feed(rounds.VoidRequested(Round(due.number), reason))

    def _finish(self, effect: rounds.Finished) -> None:
        self._ending.finished(self._me)
        self._over("finished", effect.reason, EXIT_FINISHED, effect.rounds)

    def _halt(self, effect: rounds.Halt) -> None:
        print(f"halted: {effect.reason}", flush=True)
        self._over("halted", effect.reason, EXIT_HALTED)
        if effect.mute:
            self._end(EXIT_HALTED)

    def _over(self, status: str, reason: str, code: int, used: int | None = None) -> None:
        """This peer's part is over, and told; what is left is to serve those behind."""
        self._ending.code = code
        root = self._keeper.current().root().hex() if self._keeper.ready else ""
        self._chronicle.write(
            trace.RunEnded(
                at=time.time(),
                status=status,
                reason=reason,
                rounds=self._current_round() if used is None else used,
                root=root,
            )
        )
        self._chronicle.show(force=True, phase=status, waiting_for=(), until=None, root=root)
        if self._trainer is not None and self._keeper.ready:
            self._trainer.finish(status, reason, self._ended, self._keeper.saved())
        self._maybe_linger()

    def _maybe_linger(self) -> None:
        """Serve those behind for a while after the end, whichever it was: they need the same blocks
        to come to it. A trainer that never gave its model is told by the end of the node."""
        if self._ending.code is None:
            return
        if self._trainer is None or self._trainer.idle:
            self._ending.serve()
        elif not self._keeper.ready:
            self._end(self._ending.code)

    def _stop(self, status: str, reason: str) -> None:
        if self._ending.code is None:
            self._over(status, reason, EXIT_FINISHED)
        self._end(self._ending.code or EXIT_FINISHED)

    def _fail(self, error: BaseException) -> None:
        hint = getattr(error, "hint", "")
        code = EXIT_HALTED if isinstance(error, HaltError) else EXIT_FAILED
        try:
            if self._trainer is not None and not self._trainer.attached:
                self._trainer.refuse(error)
            self._over("halted", f"{error}; {hint}" if hint else str(error), code)
            if not isinstance(error, TorchbftError):
                traceback.print_exception(error)
            print(f"error: {error}" + (f"\nhint: {hint}" if hint else ""), flush=True)
        finally:  # even where a full disk takes no last words
            self._end(code)

    def _end(self, code: int) -> None:
        if not self._done.done():
            self._done.set_result(code)


_HANDLERS: dict[type, Callable[[Any, Any], None]] = {
    rounds.StartTraining: PeerHost._start_training,
    rounds.OfferPayload: lambda host, effect: host._exchange.offer(effect, host._network.roster),
    rounds.FetchPayload: lambda host, effect: host._exchange.fetch(effect),
    rounds.Advance: PeerHost._advance,
    rounds.DropRound: PeerHost._drop_round,
    rounds.CatchUp: PeerHost._copy_state,
    rounds.Diverged: PeerHost._copy_state,
    rounds.RootAgreed: PeerHost._root_agreed,
    rounds.Halt: PeerHost._halt,
    rounds.Finished: PeerHost._finish,
    rounds.ReportFault: PeerHost._accused,
    rounds.Waiting: PeerHost._waiting,
    rounds.ProposalStatus: lambda host, effect: host._members.told(effect),
    EraseKey: lambda host, effect: host._members.spent(effect.public),
    BlockCommitted: PeerHost._block_done,
    SubmitToEngine: PeerHost._order,
    SaveApplication: PeerHost._save_application,
    PeerSuspected: PeerHost._suspected,
}
