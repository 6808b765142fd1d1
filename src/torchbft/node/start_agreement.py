"""Run ``protocols.initial_model`` on a node."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from torchbft.node.context import NodeContext
from torchbft.node.differences import DifferenceWatch
from torchbft.node.fingerprints import FINGERPRINT, Fingerprints
from torchbft.node.model_service import ModelService
from torchbft.node.telemetry.events import NodeNotice
from torchbft.node.trainer_port import TrainerPort
from torchbft.primitives.effects import Broadcast, Effect, Send, Tick
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.ids import PeerId
from torchbft.protocols.initial_model import (
    FetchStart,
    KeepStart,
    RejectStart,
    StartAnnouncement,
    StartAwaited,
    StartMachine,
    StartStage,
)
from torchbft.protocols.round.ledger.state import RoundPhase
from torchbft.protocols.round.roles.interface import StartChosen, Waiting
from torchbft.tensors.model_difference import SEED_HINT
from torchbft.tensors.state import start_root

DESCRIPTION_SECONDS = 1.0
"""Time for the members to exchange their layouts, before one fetches a model or gives up."""
NAMED_MODELS = 3


class StartAgreement:
    """Holds this member's initial model back until enough members have the same one.

    Args:
        node: The node's shared resources.
        model: Fetches another model, and reports the agreed one.
        fingerprints: Compares the roots in runs without this protocol.
        differences: Describes the other members' models.
        port: Reaches the trainer.
    """

    def __init__(
        self,
        node: NodeContext,
        model: ModelService,
        fingerprints: Fingerprints,
        differences: DifferenceWatch,
        port: TrainerPort,
    ) -> None:
        self._node = node
        self._model = model
        self._fingerprints = fingerprints
        self._differences = differences
        self._port = port
        self._machine = StartMachine(node.me, lambda: node.state)
        self._timers: dict[str, asyncio.TimerHandle] = {}

    def begin(self) -> None:
        """Announce the model that has been loaded or fetched, and report it once it is agreed."""
        node = self._node
        state = node.model.current()
        self._differences.announce_model(state.layout)
        if not node.model.start.is_pending:
            self._model.publish_state()
        if node.run.agrees_on_start:
            stage = StartStage.HELD if node.model.start.is_pending else StartStage.KEPT
            self.feed(StartAnnouncement(stage, start_root(state.layout, node.model.rule)))
        elif not (state.round or node.run.task.start_root):
            self._fingerprints.announce("model", state.root())

    def on_connected(self, peer: PeerId) -> None:
        """Announce the model to a peer."""
        if (message := self._machine.announcement()) is not None:
            self._node.control.send(peer, FINGERPRINT + message)

    def feed(self, event: object) -> None:
        """Give the machine an input, and carry out its effects."""
        if self._node.effects.stopped:
            return
        now = asyncio.get_running_loop().time()
        for effect in self._machine.handle(event, now):
            self._execute(effect)
        if (deadline := self._machine.deadline()) is not None:
            self._schedule("tick", deadline - now, partial(self.feed, Tick()))

    def explain(self, wait: Waiting) -> Waiting:
        """Name the members that keep the others from ``Ready``, and not all that lack it."""
        names = self._machine.awaited_names() if wait.phase == RoundPhase.READY else ()
        return replace(wait, for_whom=tuple(map(PeerId, names))) if names else wait

    def close(self) -> None:
        """Cancel all that is pending."""
        for timer in self._timers.values():
            timer.cancel()

    def _schedule(self, name: str, seconds: float, action: Callable[[], None]) -> None:
        if name in self._timers:
            self._timers[name].cancel()
        self._timers[name] = asyncio.get_running_loop().call_later(seconds, action)

    def _execute(self, effect: Effect) -> None:
        node = self._node
        match effect:
            case Broadcast():
                for peer in node.control.connected():
                    node.control.send(peer, FINGERPRINT + effect.message)
            case Send():
                node.control.send(effect.to, FINGERPRINT + effect.message)
            case StartChosen():
                node.effects.feed(effect)
            case KeepStart():
                self._model.keep_start()
            case FetchStart():
                self._schedule("step", DESCRIPTION_SECONDS, partial(self._fetch, effect))
            case RejectStart():
                self._schedule("step", DESCRIPTION_SECONDS, partial(self._reject, effect))
            case StartAwaited():
                self._report_wait(effect)

    def _fetch(self, effect: FetchStart) -> None:
        """A layout decides the root, so a holder cannot describe that model falsely."""
        store = self._node.model
        if not store.start.is_pending:  # an earlier request has brought that model meanwhile
            return
        layouts = self._differences.layouts
        described = [x for x in layouts if start_root(layouts[x], store.rule) == effect.root]
        if described and layouts[described[0]].architecture != store.current().layout.architecture:
            self._dismiss(self._differences.model_errors(described)[0])
        else:
            others = [name for name in effect.holders if name != self._node.me]
            self._model.adopt_start(effect.root, others or ["the others"], then=self.begin)

    def _reject(self, effect: RejectStart) -> None:
        errors = self._differences.model_errors(effect.differing)[:NAMED_MODELS]
        what = (
            f"the initial model differs from that of {', '.join(effect.differing)}, and too few"
            " members have the same one to adopt it safely"
        )
        what = ": ".join([what, "; ".join(error.what for error in errors)]) if errors else what
        hint = ". ".join(dict.fromkeys(error.hint for error in errors)) or SEED_HINT
        self._dismiss(ConfigError(what, hint=hint, code="initial-weights-mismatch"))

    def _dismiss(self, error: ConfigError) -> None:
        self._node.notice(f"{error}; {error.hint}", logging.ERROR)
        self._port.dismiss(error)

    def _report_wait(self, effect: StartAwaited) -> None:
        reasons = [f"{', '.join(effect.missing)} must announce one"] if effect.missing else []
        reasons += [f"it differs at {', '.join(effect.differing)}"] if effect.differing else []
        why = ", and ".join(reasons) or "too few validators have confirmed it"
        text = f"round 0 waits for enough members to have one initial model: {why}"
        self._node.emit(NodeNotice(text, logging.INFO, (*effect.missing, *effect.differing)))
        if effect.differing:  # the script's own notice names those that have not started
            errors = self._differences.unreported_models(effect.differing)[:NAMED_MODELS]
            hints = () if effect.missing else {error.hint for error in errors}  # it may be adopted
            self._port.warn("; ".join([text, *(error.what for error in errors), *hints]))
