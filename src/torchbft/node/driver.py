"""The host of one training peer: opens its storage and connections, and wires up its services.

The machine from ``torchbft.protocols.peer`` makes every protocol decision. An ``EffectLoop`` drives
it, and hands each effect to one of these services:

- A ``ConsensusService`` runs what the run's consensus engine needs outside the machine.
- ``PayloadService`` pushes, fetches and validates payloads.
- ``ModelService`` aggregates rounds, and fetches the agreed state when this peer is behind.
- ``TrainerSession`` exchanges rounds and updates with the trainer process.
- ``MembershipService`` follows membership changes and the operator's proposals.
- A ``FeatureService`` does the work of each optional feature that the run enables.
- ``NodeLifecycle`` ends the run and decides when the process exits.
- ``TelemetrySubscriber`` writes the trace, the status file and the metrics.

One event loop owns the machine, the connections and the logs. One worker thread decodes, aggregates
and stores tensors, with a pool of others for a large model. In a CometBFT run, CometBFT is a child
process.
"""

from __future__ import annotations

import asyncio
import logging
import signal
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torchbft.net.control import ControlChannel
from torchbft.net.effect_loop import EffectLoop
from torchbft.net.endpoint import Endpoint
from torchbft.net.payloads.plane import DataPlane
from torchbft.node.abstentions import Abstentions
from torchbft.node.admin import ADMIN_SIGNAL, pop_stop_request, pop_void_request
from torchbft.node.consensus.choice import consensus_class
from torchbft.node.consensus.service import ConsensusSetup
from torchbft.node.context import HostedPeer, NodeContext
from torchbft.node.differences import DifferenceWatch
from torchbft.node.feature_service import NODE_PARTS, FeatureService
from torchbft.node.fingerprints import FINGERPRINT, Fingerprints
from torchbft.node.fit_reports import receive_fit
from torchbft.node.invitations.service import InvitationService
from torchbft.node.ipc import IpcEndpoint
from torchbft.node.jobs import JobQueue
from torchbft.node.lifecycle import NodeLifecycle
from torchbft.node.machine_share import MachineShare
from torchbft.node.membership import MembershipService, contacts, is_voted_out, removal_reason
from torchbft.node.model_service import ModelService
from torchbft.node.model_store import ModelStore
from torchbft.node.payload_service import PayloadService
from torchbft.node.shell import NodeShell
from torchbft.node.shutdown import FINISHED, PROPOSAL
from torchbft.node.state_sync.service import STATE
from torchbft.node.telemetry.events import StatusChanged
from torchbft.node.telemetry.subscriber import TelemetrySubscriber
from torchbft.node.telemetry.time_advice import TimeAdvice
from torchbft.node.trainer_session import TrainerSession
from torchbft.primitives.effects import Received, Tick
from torchbft.primitives.errors import StorageError
from torchbft.primitives.evidence import Fault
from torchbft.primitives.ids import PeerId, Round
from torchbft.primitives.keys import KeyRing, SigningKey
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.telemetry import INTERRUPTED
from torchbft.primitives.trusted_head import TrustedHead
from torchbft.protocols import peer as peers
from torchbft.protocols.round.roles import interface as rounds
from torchbft.storage.keystore import load_contacts, load_keyring, member_entry
from torchbft.storage.lock import DirectoryLock
from torchbft.storage.payloads import PayloadStore
from torchbft.tensors.pipeline import UpdatePipeline

if TYPE_CHECKING:
    from torchbft.cometbft.adapter import ConsensusEngine

BuildPeer = Callable[
    [RunSpec, PeerId, SigningKey | KeyRing, bytes, Mapping[str, Sequence[bytes]]], HostedPeer
]
"""The signature of ``create_peer``: run, name, voting keys, secret, and persisted records by log.
"""


class PeerHost:
    """The node of one peer. Create it on a running event loop and await ``run``.

    Args:
        run: The signed run file.
        me: This member's name.
        folder: The peer directory.
        identity: Authenticates connections.
        voting: Signs votes and statements.
        secret: Seeds commitment salts and beacon shares.
        link: The socket to the trainer. None runs a node that does not train.
        build: Creates the machine. Demos and tests pass one that wraps it in an adversary.
        listen: The address to bind. By default, the member's port on all interfaces, because its
            public address may belong to a router or resolve to loopback locally.
        engine: Replaces the CometBFT process.
        head: A trusted block for CometBFT's state sync.
        metrics_port: The loopback port for Prometheus, or 0 for none. CometBFT uses the next port.
        share: The node's share of its machine. Without one, it writes a checkpoint in every round.
        ledger_listen: The address that CometBFT binds, if not the member's own.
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
        build: BuildPeer = peers.create_peer,
        listen: tuple[str, int] | None = None,
        engine: ConsensusEngine | None = None,
        head: TrustedHead | None = None,
        metrics_port: int = 0,
        share: MachineShare | None = None,
        ledger_listen: tuple[str, int] | None = None,
    ) -> None:
        self._share = share
        self._run = run
        self._me = me
        self._folder = folder
        self._identity = identity
        self._voting = voting
        self._secret = secret
        self._link = link
        self._build = build
        self._shell = NodeShell(run, me, folder, listen, metrics_port)
        setup = ConsensusSetup(
            run, me, folder, identity, voting, engine, head, metrics_port, ledger_listen
        )
        self._consensus = consensus_class(run)(setup)
        self._features: list[FeatureService] = []
        self._has_disk_error = False
        self._pipeline, self._meter = UpdatePipeline.from_run(run), self._shell.meter
        self._effects = EffectLoop(lambda error: self._lifecycle.fail(error))

    async def run(self) -> int:
        """Take part until the run ends or the node is stopped, and return the exit code.

        Raises:
            TorchbftError: The node cannot start, for example because its port is in use.
        """
        async with self._shell.stack as stack:
            lock = self._shell.lock(self._effects)
            self._open_storage()
            self._create_services(stack, lock)
            for create in NODE_PARTS.parts(self._run):
                self._features.append(service := create(self._node))
                stack.callback(service.close)
            stack.callback(self._effects.stop)
            await self._start(stack)
            return await self._lifecycle.exit_code

    def _open_storage(self) -> None:
        """Open the trace and the logs, and restore the machine from them."""
        run = self._run
        folder = self._folder
        self._recorder = self._shell.open_trace()
        self._logs = {name: self._shell.open_log(name) for name in self._consensus.logs}
        records = {**self._logs, **self._consensus.restore()}
        self._member = member_entry(run, folder, self._me)
        keys = load_keyring(self._voting, folder)
        self._machine = self._build(run, self._me, keys, self._secret, records)

    def _create_services(self, stack: AsyncExitStack, lock: DirectoryLock) -> None:
        run = self._run
        me = self._me
        folder = self._folder
        machine = self._machine
        store = PayloadStore(folder / "payloads", budget=run.payload_budget, kept=run.audit_rounds)
        model = ModelStore(run, self._pipeline, folder, store, self._share)
        roster = contacts(machine.application.state, self._member, load_contacts(folder))
        endpoint = Endpoint(
            me, self._identity, roster, run_id=run.run_id, meter=self._meter, relays=run.relays
        )
        stack.push_async_callback(endpoint.close)
        control = ControlChannel(endpoint, self._on_message, self._on_peer, self._on_fault)
        stack.push_async_callback(control.close)
        data = DataPlane(
            endpoint,
            store,
            encrypt=run.transport.encrypt_payloads,
            max_payload=run.transport.max_payload_bytes,
            on_stored=self._on_stored,
            on_fault=self._on_fault,
            on_disk_error=self._on_disk_error,
        )
        stack.push_async_callback(data.close)
        emit = TelemetrySubscriber(self._recorder, run, machine, control).handle
        jobs = JobQueue(self._link, lambda: machine.application.state.current.number)
        node = NodeContext(
            run, me, folder, machine, self._effects, control, data, store, model, emit, jobs
        )
        self._node = node
        self._membership = MembershipService(node, self._member)
        self._invitations = InvitationService(
            node, self._member, self._identity, self._membership.reload, self._features
        )
        stack.push_async_callback(self._invitations.close)
        self._payloads = PayloadService(node)
        self._model = ModelService(node, self._payloads)
        stack.callback(self._model.state_sync.close)
        self._fingerprints = Fingerprints(node)
        self._abstentions = Abstentions(node)
        self._advice = TimeAdvice(node, self._recorder)
        self._differences = DifferenceWatch(run, control.send)
        self._lifecycle = NodeLifecycle(node, self._link, self._new_warnings)
        stack.callback(self._lifecycle.shutdown.close)
        self._trainer = TrainerSession(
            node,
            self._model,
            self._lifecycle,
            self._fingerprints,
            self._differences,
            self._abstentions,
            lock,
            self._secret,
        )
        stack.callback(self._trainer.start_agreement.close)

    def _new_warnings(self) -> list[str]:
        return [
            *self._fingerprints.new_warnings(),
            *self._abstentions.new_warnings(),
            *self._differences.new_warnings(),
            *self._shell.new_warnings(),
            *self._advice.new_warnings(self._trainer.optimizer),
            *self._model.new_warnings(),
            *(warning for service in self._features for warning in service.new_warnings()),
        ]

    def _handlers(self) -> dict[type, Callable[[Any], None]]:
        emit = self._node.emit
        return {
            rounds.StartTraining: self._start_training,
            rounds.StopTraining: self._trainer.stop_round,
            rounds.OfferPayload: self._payloads.offer,
            rounds.FetchPayload: self._payloads.fetch,
            rounds.FetchAggregate: self._fetch_aggregate,
            rounds.Advance: self._model.advance,
            rounds.DropRound: self._model.drop_round,
            rounds.CatchUp: self._model.state_sync.request,
            rounds.Diverged: self._model.state_sync.request,
            rounds.Halt: self._halt,
            rounds.Finished: self._finish,
            rounds.ProposalStatus: self._membership.on_proposal_status,
            peers.EraseKey: self._membership.erase_key,
            peers.BlockCommitted: self._on_block,
            rounds.RootAgreed: emit,
            rounds.ReportFault: emit,
            rounds.Waiting: lambda wait: emit(self._trainer.start_agreement.explain(wait)),
            rounds.Delayed: emit,
            peers.PeerSuspected: emit,
            **self._consensus.handlers(),
            **{kind: x for service in self._features for kind, x in service.handlers().items()},
        }

    def _fetch_aggregate(self, effect: rounds.FetchAggregate) -> None:
        self._payloads.watch(effect)
        self._model.fetch_aggregate(effect)

    async def _start(self, stack: AsyncExitStack) -> None:
        node = self._node
        loop = asyncio.get_running_loop()
        self._model.resume()  # first, since a replay would stall the connections
        await self._shell.connect(node.control, self._member)
        loop.add_signal_handler(signal.SIGTERM, self._lifecycle.stop, INTERRUPTED)
        loop.add_signal_handler(ADMIN_SIGNAL, self._on_admin_signal)
        await self._shell.serve_metrics()
        self._trainer.listen(self._on_trainer)
        node.emit(StatusChanged({"phase": "starting", "round": 0}, urgent=True))
        self._effects.start(node.machine, node.control, self._handlers(), self._logs)
        self._reload()
        if node.model.ready:
            self._trainer.start_agreement.begin()
        await self._consensus.start(node, stack, self._lifecycle.fail)

    def _on_trainer(self) -> None:
        for service in self._features:
            service.on_trainer(self._lifecycle.trainer.dismiss)

    def _finish(self, effect: rounds.Finished) -> None:
        """Notify the trainer last, because its user may verify or export as soon as it exits."""
        finish = partial(self._lifecycle.finish, effect)
        self._model.save_final(then=lambda: self._consensus.flush_log(finish))

    def _halt(self, effect: rounds.Halt) -> None:
        """Flush the log first, for ``verify``. A peer that must not sign again exits at once."""
        halt = partial(self._lifecycle.halt, effect)
        if effect.mute:
            halt()
        else:
            self._consensus.flush_log(halt)

    def _on_disk_error(self, error: StorageError) -> None:
        """The script would otherwise learn only that its updates are late."""
        text = f"{error}; {error.hint}"
        self._node.notice(text, logging.ERROR)
        if not self._has_disk_error:
            self._has_disk_error = True
            self._lifecycle.trainer.warn(f"this member falls behind because of its disk: {text}")

    def _start_training(self, effect: rounds.StartTraining) -> None:
        for service in self._features:
            service.on_training()
        self._trainer.start_round(effect)

    def _reload(self) -> None:
        self._membership.reload()
        if pop_stop_request(self._folder):
            self._node.notice("this member votes to stop the run")
            self._effects.feed(rounds.StopRequested())
        if pop_stop_request(self._folder, withdraw=True):
            self._node.notice("this member withdraws its vote to stop")
            self._effects.feed(rounds.StopRequested(is_withdrawn=True))
        for service in self._features:
            service.reload()

    def _on_block(self, block: peers.BlockCommitted) -> None:
        for service in self._features:
            service.on_block(block)
        self._payloads.follow_round(self._model.follow_round())
        self._trainer.on_block(block)
        self._trainer.start_agreement.feed(Tick())
        self._membership.update_roster()
        self._invitations.publish_candidates()
        if is_voted_out(self._node.state, self._member, self._folder):
            self._lifecycle.voted_out(removal_reason(self._node, self._member))
        self._node.emit(block)
        self._payloads.on_block(block)

    def _on_message(self, sender: PeerId, message: bytes) -> None:
        """Route a control message by its first byte."""
        kind = message[:1]
        if kind == STATE:
            self._model.state_sync.on_message(sender, message[1:])
        elif self._is_taken_by_service(sender, message):
            return
        elif kind == FINGERPRINT:
            self._on_fingerprint(sender, message[1:])
        elif message == FINISHED:
            self._lifecycle.shutdown.on_finished(sender)
        elif kind != PROPOSAL:
            self._effects.receive(sender, message)

    def _on_fingerprint(self, sender: PeerId, message: bytes) -> None:
        self._fingerprints.on_message(sender, message)
        self._abstentions.on_message(sender, message)
        receive_fit(self._node, sender, message)
        self._trainer.start_agreement.feed(Received(sender, message))
        if self._differences.on_message(sender, message):
            self._trainer.report_differences()

    def _is_taken_by_service(self, sender: PeerId, message: bytes) -> bool:
        """Offer a message to the consensus engine and the features, until one takes it."""
        if self._consensus.on_message(sender, message):
            return True
        return any(service.on_message(sender, message) for service in self._features)

    def _on_peer(self, peer: PeerId, connected: bool) -> None:
        if connected:
            self._lifecycle.shutdown.on_connected(peer)
            self._fingerprints.on_connected(peer)
            self._abstentions.on_connected(peer)
            self._differences.on_connected(peer)
            self._trainer.start_agreement.on_connected(peer)
            for service in self._features:
                service.on_connected(peer)
        present = tuple(sorted(self._node.control.connected()))
        self._node.emit(StatusChanged({"connected": present}))
        if not self._effects.stopped:
            self._effects.feed(rounds.ConnectionsChanged(present))

    def _on_fault(self, peer: PeerId, fault: Fault | None, reason: str) -> None:
        self._node.emit(peers.PeerSuspected(peer, fault or "misbehaviour", reason))

    def _on_stored(self, sender: PeerId | None, root: bytes) -> None:
        """Handle a completed download in every service: a peer can name any root as its own."""
        if not self._effects.stopped:
            self._effects.feed(rounds.TransferProgressed(root))
            self._model.on_stored(root)
            self._payloads.validate(root)
            for service in self._features:
                service.on_stored(root)

    def _on_admin_signal(self) -> None:
        """Pick up what a command such as ``torchbft void`` left in the peer directory."""
        self._reload()
        reason = pop_void_request(self._folder)
        unsigned = self._node.state.unsigned_round
        if reason is None:
            return
        if unsigned is None:
            self._node.notice("cannot vote to void: no round is waiting for its root")
            return
        if not unsigned.power({self._node.control.endpoint.me}):
            self._node.notice("cannot vote to void: this member is not a validator")
            return
        self._node.notice(f"round {unsigned.number}: this peer votes to void it: {reason}")
        self._effects.feed(rounds.VoidRequested(Round(unsigned.number), reason))
