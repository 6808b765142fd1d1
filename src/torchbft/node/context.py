"""The resources that the services of one node share."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from torchbft.net.control import ControlChannel
from torchbft.net.effect_loop import EffectLoop, EffectMachine
from torchbft.net.payloads.plane import DataPlane
from torchbft.node.jobs import JobQueue
from torchbft.node.model_store import ModelStore
from torchbft.node.telemetry.events import NodeNotice
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.ledger.application import RoundApplication
from torchbft.protocols.round.ledger.state import LedgerState
from torchbft.protocols.round.roles.results import RoundResult
from torchbft.storage.payloads import PayloadStore


class HostedPeer(EffectMachine, Protocol):
    """The machine that a node runs: from ``create_peer``, possibly wrapped in an adversary."""

    @property
    def application(self) -> RoundApplication:
        """The replicated application, which holds the ledger state."""

    def last_commitment(self, number: int) -> float | None:
        """Return when the latest commitment of a round arrived."""

    def round_result(self, number: int) -> RoundResult:
        """Return how a round that has ended turned out for this peer."""


@dataclass(frozen=True)
class NodeContext:
    """What every service of a node is given.

    Attributes:
        folder: The peer directory.
        effects: Delivers inputs to ``machine`` and runs work on the worker thread.
        emit: Publishes a telemetry event. Services can write telemetry but not read it, so it
            cannot influence training.
        jobs: Runs side jobs in the trainer.
    """

    run: RunSpec
    me: PeerId
    folder: Path
    machine: HostedPeer
    effects: EffectLoop
    control: ControlChannel
    data: DataPlane
    payloads: PayloadStore
    model: ModelStore
    emit: Callable[[object], None]
    jobs: JobQueue

    @property
    def state(self) -> LedgerState:
        """The ledger state after the last committed block."""
        return self.machine.application.state

    def notice(self, text: str, level: int = logging.INFO) -> None:
        """Write a line to the log and the trace."""
        self.emit(NodeNotice(text, level))
