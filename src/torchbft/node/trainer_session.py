"""Handle the trainer's messages, and assign it the rounds that the machine opens."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from torchbft.node import ipc
from torchbft.node.abstentions import Abstentions
from torchbft.node.context import NodeContext
from torchbft.node.differences import DifferenceWatch
from torchbft.node.fingerprints import Fingerprints
from torchbft.node.fit_reports import announce_fit
from torchbft.node.lifecycle import NodeLifecycle
from torchbft.node.model_service import ModelService
from torchbft.node.start_agreement import StartAgreement
from torchbft.node.telemetry.events import NodeStarted, StatusChanged, UpdateStored
from torchbft.node.trainer_port import TrainingAssignment
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.ids import Round
from torchbft.primitives.telemetry import LEFT
from torchbft.protocols.peer import BlockCommitted
from torchbft.protocols.round.ledger.assignment import Assignment, sample_count, sample_indices
from torchbft.protocols.round.ledger.events import CommitmentsClosed, RunStopped
from torchbft.protocols.round.ledger.jury import panel_of
from torchbft.protocols.round.ledger.messages import derive_secret
from torchbft.protocols.round.roles import interface as rounds
from torchbft.storage.lock import DirectoryLock
from torchbft.storage.metrics_file import append_record
from torchbft.tensors.files import state_file
from torchbft.tensors.state import AgreedState


class TrainerSession:
    """Connects the trainer to the round machine. ``TrainerPort`` orders the replies.

    Args:
        lock: The peer directory's lock, which becomes open to takeover when the trainer exits.
        secret: The peer's secret, from which the trainer's seed for each round is derived.

    Attributes:
        start_agreement: Agrees on the trainer's initial model with the other members.
        optimizer: The planner's name for the trainer's optimizers, if it has announced one.
    """

    def __init__(
        self,
        node: NodeContext,
        model: ModelService,
        lifecycle: NodeLifecycle,
        fingerprints: Fingerprints,
        differences: DifferenceWatch,
        abstentions: Abstentions,
        lock: DirectoryLock,
        secret: bytes,
    ) -> None:
        self._node = node
        self._model = model
        self._lifecycle = lifecycle
        self._fingerprints = fingerprints
        self._differences = differences
        self._lock = lock
        self._secret = secret
        self._abstentions = abstentions
        self._port = lifecycle.trainer
        self.optimizer = ""
        self.start_agreement = StartAgreement(node, model, fingerprints, differences, self._port)

    def listen(self, on_attached: Callable[[], None]) -> None:
        """Start reading the trainer's messages. ``on_attached`` runs before it gets a round."""
        self._on_attached = on_attached
        self._port.listen(self._on_delivery)

    def start_round(self, effect: rounds.StartTraining) -> None:
        """Assign a round to the trainer, with its seed, and its samples or batches."""
        self._node.emit(effect)
        ahead = self._plan(effect.round + 1, effect.upcoming) if effect.upcoming else None
        plan = self._plan(effect.round, effect.assignment)
        self._port.assign(
            replace(
                plan,
                ahead=ahead,
                batches=effect.batches,
                keeps_carry=effect.keeps_carry,
                byte_limit=effect.byte_limit,
            )
        )

    def stop_round(self, effect: rounds.StopTraining) -> None:
        """Have the trainer end a round for which it is too slow."""
        self._port.cut(effect.round)

    def on_block(self, block: BlockCommitted) -> None:
        """Pass on what a trainer waits for: the slowest commitment, or the votes to stop."""
        for event in block.events:
            if isinstance(event, CommitmentsClosed) and self._node.run.training.is_overlapped:
                self._port.commits_closed(event.round)
            elif isinstance(event, RunStopped):
                self._port.stop_decided()

    def report_differences(self) -> None:
        """Let the trainer know how the others differ. Light members cannot outvote a committee."""
        state = self._node.state
        jury = panel_of(state, state.current)
        self._differences.inform(self._port, {*jury.members} - {self._node.me}, jury.f)

    def _plan(self, number: int, assignment: Assignment) -> TrainingAssignment:
        run = self._node.run
        training = self._node.run.training
        seed = derive_secret(self._secret, "trainer-seed", run.run_id, number)
        steps = sample_count(assignment) // (training.accumulate * training.batch_size)
        if run.data.mode == "private":
            offset = assignment[0].start if assignment else -1
            return TrainingAssignment(number, None, seed, steps, offset)
        positions = [index for part in assignment for index in sample_indices(part)]
        return TrainingAssignment(number, positions, seed, steps)

    def _on_metrics(self, message: ipc.NamedMetrics) -> None:
        node = self._node
        node.emit(message)
        if message.is_public and node.run.shares_metrics:
            node.effects.feed(
                rounds.MetricsReported(message.round, message.values, message.samples)
            )
        else:
            append_record(node.folder, message.as_report(node.me))

    def _on_delivery(self, delivery: ipc.IpcDelivery | None) -> None:
        node = self._node
        lifecycle = self._lifecycle
        if node.effects.stopped:
            return
        if delivery is None:
            self._port.disconnected()
            node.jobs.close()
            self._lock.allow_takeover()
            node.emit(StatusChanged({"has_lost_script": True}, urgent=True))
            if not lifecycle.is_over:
                node.notice(
                    "the trainer has exited; the node continues without it", logging.WARNING
                )
            lifecycle.on_trainer_exit()
            return
        match message := delivery.message:
            case ipc.TrainerHello():
                self._on_hello(delivery.view(), has_weights=message.has_weights)
            case ipc.SubmitUpdate():
                self._fingerprints.check_update(partial(self._on_update, message, delivery))
            case ipc.Abstain():
                node.notice(f"round {message.round}: abstaining: {message.reason}", logging.WARNING)
                self._submitted(
                    rounds.Abstained(Round(message.round), message.reason, message.steps)
                )
            case ipc.VoteStop():
                node.effects.feed(rounds.StopRequested())
            case ipc.DataDigest():
                self._fingerprints.announce("data", message.digest)
                self._differences.announce_data(message.digest)
                self.report_differences()
            case ipc.TrainerSetup():
                self._fingerprints.announce_setup(message.prints)
            case ipc.ListsChanged():
                self._differences.announce(node.folder)
                self.report_differences()
            case ipc.OptimizerKind():
                self.optimizer = message.name
            case ipc.JudgeStatus():
                self._abstentions.announce(message)
            case ipc.ModelFit():
                announce_fit(node, message)
            case ipc.Evaluation() | ipc.JudgedLoss():
                node.emit(message)
            case ipc.NamedMetrics():
                self._on_metrics(message)
            case ipc.JobDone():
                node.jobs.on_done(message, delivery.take())
            case ipc.Leave() if not lifecycle.is_over:
                lifecycle.stop(LEFT)

    def _on_hello(self, encoded: memoryview, *, has_weights: bool) -> None:
        node = self._node

        def attached(is_first: bool) -> None:
            if is_first:
                node.emit(NodeStarted(node.model.current().layout.parameter_count))
            self._differences.announce(node.folder)
            self._on_attached()
            self._port.begin()
            node.jobs.open()
            self.start_agreement.begin()
            self.report_differences()
            self._lifecycle.exit_when_idle()

        def expected(_: None) -> None:
            if node.model.ready:
                attached(False)
            else:
                self._model.fetch_start(then=lambda: attached(True))

        if has_weights:
            decode = partial(AgreedState.decode, encoded, trusted=True)
            attach = partial(node.model.attach, is_pending=node.run.agrees_on_start)
            node.effects.in_thread(lambda: attach(decode()), attached)
        else:
            layout = state_file.decode(encoded).header.layout
            node.effects.in_thread(lambda: node.model.expect(layout), expected)

    def _on_update(
        self, message: ipc.SubmitUpdate, delivery: ipc.IpcDelivery, error: ConfigError | None
    ) -> None:
        if error is not None and not self._lifecycle.is_over:
            delivery.blobs[0].close()
            self._node.notice(f"{error}; {error.hint}", logging.ERROR)
            self._port.dismiss(error)
            self._submitted(rounds.Abstained(Round(message.round), "its setup differs"))
            return
        round_ = Round(message.round)
        payload = delivery.view()
        length = len(payload)

        def stored(root: bytes) -> None:
            delivery.blobs[0].close()
            self._node.emit(UpdateStored(round_, length, message.seconds))
            rest = message.trace_root, message.seconds, message.steps
            self._submitted(rounds.Trained(round_, length, root, *rest))

        self._node.effects.in_thread(lambda: self._node.payloads.put(payload, round_), stored)

    def _submitted(self, event: rounds.Trained | rounds.Abstained) -> None:
        self._port.submitted()
        self._lifecycle.exit_when_idle()
        self._node.effects.feed(event)
