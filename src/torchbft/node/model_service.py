"""Keep this peer's copy of the agreed state in step with the ledger."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial

from torchbft.node.context import NodeContext
from torchbft.node.model_store import AppliedRound, round_inputs
from torchbft.node.payload_service import PayloadService
from torchbft.node.state_sync.service import StateSyncService
from torchbft.node.telemetry.events import NodeStarted, StatusChanged
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.ids import PeerId, Round
from torchbft.protocols.round.roles import interface as rounds
from torchbft.protocols.round.roles.aggregates import SERVED_ROUNDS
from torchbft.protocols.round.roles.state_follower import MAX_BACKLOG
from torchbft.tensors.model_difference import model_difference
from torchbft.tensors.step.left_out import LeftOutWatch


class ModelService:
    """Applies and rolls back rounds on the worker thread, and reports each new root to the machine.

    Attributes:
        state_sync: Fetches the agreed state when this peer cannot compute it.
    """

    def __init__(self, node: NodeContext, payloads: PayloadService) -> None:
        self._node = node
        self._model = node.model
        self._payloads = payloads
        self._pending: rounds.Advance | None = None
        """A round that was decided before the model was loaded."""
        self._aggregates: dict[Round, rounds.FetchAggregate] = {}
        """As a light member, the requested aggregates of the rounds that are not applied yet."""
        self._on_start: Callable[[], None] | None = None
        self._left_out = LeftOutWatch(node.run, node.me)
        self._warnings: list[str] = []
        self.state_sync = StateSyncService(node, self._on_adopted)

    def new_warnings(self) -> list[str]:
        """Return what the trainer has not been warned of yet."""
        warnings = self._warnings
        self._warnings = []
        return warnings

    def _warn(self, text: str) -> None:
        if text:
            self._node.notice(text, logging.WARNING)
            self._warnings.append(text)

    def resume(self) -> None:
        """Load the newest readable checkpoint, if there is one, and replay the rounds since."""
        self._node.emit(NodeStarted(0))
        self._model.resume(self._on_replay)
        for error in self._model.disk.load_errors:
            self._node.notice(
                f"skipped an unreadable checkpoint or round: {error}", logging.WARNING
            )

    def _on_replay(self, round_: int) -> None:
        self._node.notice(f"replaying round {round_}")
        self._node.emit(StatusChanged({"phase": "replay", "round": round_}, urgent=True))

    def save_final(self, then: Callable[[], None]) -> None:
        """Make sure that a finished run's model has a checkpoint, and then call back."""
        if self._model.disk.log.rounds():
            self._node.effects.in_thread(self._model.save_final, lambda _: then())
        else:
            then()

    def fetch_start(self, then: Callable[[], None]) -> None:
        """Fetch the pinned start state for a trainer without weights. See ``publish_state``."""
        self._on_start = then
        self.publish_state()

    def adopt_start(self, root: bytes, holders: Sequence[str], then: Callable[[], None]) -> None:
        """Fetch other members' initial model in place of this member's, and then call back."""
        own = self._model.current().layout
        names = self._model.start.holders = ", ".join(holders)

        def adopted() -> None:
            if (layout := self._model.current().layout).digest() != own.digest():
                self._warn(
                    f"{model_difference(own, layout, f'at {names}').what}, so this member trains"
                    " from theirs. If that is not intended, stop the run, and load the same saved"
                    " weights at every member"
                )
            then()

        self._on_start = adopted
        self.state_sync.request(rounds.CatchUp(rounds.GENESIS_ROUND, root, self._others()))

    def keep_start(self) -> None:
        """Make the initial model final, and report it."""
        self._model.start.confirm()
        self._on_start = None
        self.publish_state()

    def _others(self) -> tuple[PeerId, ...]:
        node = self._node
        return tuple(name for name in node.control.endpoint.roster if name != node.me)

    def _on_adopted(self) -> None:
        then = self._on_start or self.publish_state
        if not self._model.start.is_pending:  # or a later request may yet replace this state
            self._on_start = None
        then()

    def publish_state(self) -> None:
        """Report a state that was loaded, restored or fetched, and resume the work that needs it.

        If the initial model is not the one that the run file names, fetch that one instead.

        Raises:
            ConfigError: There is nobody to fetch it from.
        """
        node = self._node
        if (start_root := self._model.missing_start_root) is not None:
            others = self._others()
            if not others:
                raise ConfigError(
                    "this member does not have the initial model of the run file's start_root, and"
                    " there is no other member to fetch it from",
                    hint=f"load the weights of {node.run.task.weights!r} into the model"
                    if node.run.task.weights
                    else "run torchbft admit run.toml --repin [--task file.py:Class]",
                    code="stale-start-root",
                )
            self.state_sync.request(rounds.CatchUp(rounds.GENESIS_ROUND, start_root, others))
            return
        state = self._model.current()
        node.data.limit(self._model.max_payload_bytes)
        node.effects.feed(rounds.StateAdvanced(Round(state.round - 1), state.root()))
        self._payloads.validate_all()
        self._apply_pending()

    def advance(self, effect: rounds.Advance) -> None:
        """Aggregate a decided round and take the outer step, as soon as the model is loaded."""
        self._node.emit(effect)
        self._pending = effect
        self._apply_pending()

    def fetch_aggregate(self, effect: rounds.FetchAggregate) -> None:
        """Download a round's aggregate."""
        self._aggregates[effect.round] = effect
        label = (effect.round, effect.holders[0])
        self._node.data.fetch(
            effect.root, effect.length, effect.holders, label, transient=True, decided=True
        )

    def on_stored(self, root: bytes) -> None:
        """Take a completed download if it is an aggregate or an offered state."""
        self.state_sync.on_stored(root)
        for wanted in [one for one in self._aggregates.values() if one.root == root]:
            self._node.effects.feed(rounds.AggregateStored(wanted.round, root, wanted.length))

    def follow_round(self) -> Round | None:
        """Keep what is still to be applied, and return the oldest round that catching up needs."""
        current = Round(self._node.state.current.number)
        state = self._model.state
        first = max(state.round if state else 0, current - MAX_BACKLOG - 1)
        self._aggregates = {number: x for number, x in self._aggregates.items() if number >= first}
        for wanted in self._aggregates.values():
            is_stored = self._node.payloads.keep(wanted.root, Round(current + 1), pushed=True)
            if not is_stored and wanted.round >= current - SERVED_ROUNDS:
                self.fetch_aggregate(wanted)  # or the download would end with its round
        return self.state_sync.follow_round()

    def drop_round(self, effect: rounds.DropRound) -> None:
        """Roll a void round back if it has already been applied."""

        def finished(rolled_back: bool) -> None:
            if rolled_back:
                self.publish_state()

        self._node.emit(effect)
        self._node.effects.in_thread(lambda: self._model.rollback(effect.round), finished)

    def _apply_pending(self) -> None:
        effect = self._pending
        if effect is None or not self._model.ready:
            return
        self._pending = None
        inputs = round_inputs(self._node.run, self._model.current(), effect)
        fields = inputs.ledger

        def apply() -> AppliedRound | None:
            model = self._model
            number = effect.round
            if effect.aggregate:
                return model.apply_aggregate(number, effect.from_root, effect.aggregate, fields)
            return model.apply(number, effect.from_root, inputs.accepted, effect.f, fields)

        self._node.effects.in_thread(apply, partial(self._on_applied, effect))

    def _on_applied(self, effect: rounds.Advance, applied: AppliedRound | None) -> None:
        if applied is not None:  # otherwise state sync supplies the state, and reports it
            self._node.emit(applied)
            if self._node.machine.round_result(applied.round).accepted:
                authors = [item.author for item in effect.accepted]
                steps = dict(effect.steps)
                self._warn(self._left_out.observe(applied.advanced, authors, effect.f, steps))
            self._warn(self._model.disk.retention.take_warning())
            number = Round(applied.round)
            if applied.aggregate is not None:
                self._node.effects.feed(rounds.AggregateStored(number, *applied.aggregate))
            self._node.effects.feed(rounds.StateAdvanced(number, applied.root))
