"""Run ``protocols.initial_model`` on a node."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from torchbft.node.context import NodeContext
from torchbft.node.fingerprints import ASK_SECONDS, HOLD_SECONDS, Fingerprints
from torchbft.node.model_service import ModelService
from torchbft.primitives.errors import ConfigError
from torchbft.protocols.initial_model import StartAnnouncements, StartVerdict, judge_start
from torchbft.protocols.round.ledger.state import RoundPhase

REMEDY = (
    "call torch.manual_seed(0) directly before building the model, or load the same saved weights"
    " at every member. Then start the script again, with the same run file"
)


class StartAgreement:
    """Holds this member's initial model back until enough members have the same one.

    Args:
        node: The node's shared resources.
        model: Fetches another model, and reports the agreed one.
        fingerprints: Exchanges the roots.
        dismiss: Makes the trainer raise an error.
    """

    def __init__(
        self,
        node: NodeContext,
        model: ModelService,
        fingerprints: Fingerprints,
        dismiss: Callable[[ConfigError], None],
    ) -> None:
        self._node = node
        self._model = model
        self._fingerprints = fingerprints
        self._dismiss = dismiss
        self._is_deciding = False
        self._fetched_root = b""
        """The root of the model that is being fetched, if any."""
        self._waited_seconds = 0.0
        """The time since n − f contributors had announced a model."""
        self._reported: tuple[str, ...] = ()
        self._reminder: asyncio.TimerHandle | None = None

    @property
    def is_needed(self) -> bool:
        """Whether the run leaves its initial model to this protocol. Gossip compares its own."""
        run = self._node.run
        return run.format.agrees_on_start and not (run.task.start_root or run.is_gossip)

    @property
    def _has_begun(self) -> bool:
        """Whether round 0 has opened. The phase is also ``READY`` before each later epoch."""
        state = self._node.state
        return state.previous is not None or state.phase != RoundPhase.READY

    def begin(self) -> None:
        """Announce the model that has been loaded or resumed, and report it once it is agreed."""
        self._announce()
        if self._node.model.is_start_pending:
            self._is_deciding = True
            self.decide()
        else:
            self._model.publish_state()

    def decide(self) -> None:
        """Act on the announcements and the ledger as they are now."""
        node = self._node
        if not self._is_deciding or node.effects.stopped:
            return
        verdict = self._verdict()
        if self._fetched_root:  # its holders may have moved on to another model
            if verdict.root not in (b"", self._fetched_root):
                self._adopt(verdict)
        elif verdict.action == "adopt" and node.state.previous is None:
            self._adopt(verdict)
        elif verdict.action == "keep" or self._has_begun:
            # Once the run has begun, a member with another model catches up after a round.
            self._is_deciding = False
            node.model.confirm_start()
            self.begin()
        elif verdict.action == "stop":
            self._is_deciding = False
            self._stop(verdict.members)

    def close(self) -> None:
        """Stop repeating the announcement."""
        if self._reminder is not None:
            self._reminder.cancel()

    def _announce(self) -> None:
        """Control messages can be lost, so this is repeated until the run has begun."""
        node = self._node
        state = node.model.current()
        if state.round or node.run.task.start_root:
            return
        self._fingerprints.announce("model", state.root())
        if not self.is_needed:
            return
        if not node.model.is_start_pending:
            self._fingerprints.announce_kept(state.root())
        self.close()
        self._reminder = asyncio.get_running_loop().call_later(ASK_SECONDS, self._remind)

    def _remind(self) -> None:
        node = self._node
        if node.effects.stopped or self._has_begun:
            return
        self._announce()
        if not self._is_deciding:
            return
        current = node.state.current
        heard = self._fingerprints.of("model").keys() & {x.name for x in current.contributors}
        if len(heard) >= len(current.contributors) - current.f:
            self._waited_seconds += ASK_SECONDS
        if (awaited := self._verdict().members) != self._reported:
            self._reported = awaited
            names = ", ".join(awaited) or "the validators"
            node.notice(f"round 0 waits for enough members to have one initial model: {names}")
        self.decide()

    def _verdict(self) -> StartVerdict:
        current = self._node.state.current
        heard = StartAnnouncements(
            self._fingerprints.of("model"),
            self._fingerprints.kept,
            has_waited=self._waited_seconds >= HOLD_SECONDS,
        )
        contributors = [member.name for member in current.contributors]
        own = self._node.model.current().root()
        return judge_start(own, heard, contributors, current.f, current.is_quorum)

    def _adopt(self, verdict: StartVerdict) -> None:
        def adopted() -> None:
            self._fetched_root = b""
            self.begin()

        self._fetched_root = verdict.root
        self._model.adopt_start(verdict.root, verdict.members, then=adopted)

    def _stop(self, differing: tuple[str, ...]) -> None:
        error = ConfigError(
            f"the initial weights differ from those of {', '.join(differing)}, and too few members"
            " have the same ones to adopt them safely",
            where="join",
            hint=REMEDY,
            code="initial-weights-mismatch",
        )
        self._node.notice(f"{error}; {error.hint}", logging.ERROR)
        self._dismiss(error)
