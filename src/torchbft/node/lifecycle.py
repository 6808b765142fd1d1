"""End a peer's participation in a run, and decide when its node exits.

These are two steps. When the run finishes or halts, the node records the result and informs its
trainer. It then keeps serving blocks and payloads, because lagging peers need them to reach the
same result (``GracefulShutdown``). After a local failure or a request to stop, it exits at once.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence

from torchbft.node.context import NodeContext
from torchbft.node.exits import EXIT_FAILED, EXIT_FINISHED, EXIT_HALTED, failure_cause, log_error
from torchbft.node.ipc import IpcEndpoint, stopped_while_starting
from torchbft.node.shutdown import GracefulShutdown
from torchbft.node.trainer_port import TrainerPort
from torchbft.primitives import telemetry
from torchbft.primitives.errors import ConfigError, HaltError, as_storage_error
from torchbft.protocols.round.ledger.state import RoundPhase
from torchbft.protocols.round.roles import interface as rounds

_log = logging.getLogger(__name__)


class NodeLifecycle:
    """Tracks whether a peer still takes part, and what its exit code will be.

    Args:
        node: The node's shared resources.
        link: The socket to the trainer, or None.
        warnings: Returns new warnings for the trainer to show.

    Attributes:
        trainer: The trainer's port. The node outlives the trainer's last reply.
        shutdown: Serves lagging peers after the end.
        is_over: Whether this peer's part in the run has ended.
        exit_code: Resolves when the node should exit.
    """

    def __init__(
        self, node: NodeContext, link: IpcEndpoint | None, warnings: Callable[[], Sequence[str]]
    ) -> None:
        self._node = node
        self._code = EXIT_FINISHED
        self.is_over = False
        peers = tuple(sorted(member.name for member in node.run.members))
        self.trainer = TrainerPort(
            link, peers, node.model.saved, node.machine.round_result, warnings, self._has_counted
        )
        self._is_evaluating = link is not None and node.run.shares_metrics
        """The trainer may still report on the final model, so the others must stay for it."""
        self._has_finished = False
        self.shutdown = GracefulShutdown(node, self._exit)
        self.exit_code: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    def _has_counted(self) -> bool:
        member = self._node.state.member(self._node.me)
        return member is not None and member.credit > 0

    def finish(self, effect: rounds.Finished) -> None:
        """End the run normally. This peer holds the final state."""
        self._has_finished = True
        if not self._is_evaluating:
            self.shutdown.on_finished(self._node.me)
        self._end_run("finished", effect.reason, EXIT_FINISHED, effect.rounds)

    def on_trainer_exit(self) -> None:
        """Take note that the trainer has closed its socket."""
        if self._is_evaluating and self._has_finished:
            self.shutdown.on_finished(self._node.me)
        self._is_evaluating = False
        self.exit_when_idle()

    def halt(self, effect: rounds.Halt) -> None:
        """End a run that cannot continue safely. A peer that must not sign again exits at once."""
        _log.error("halted: %s", effect.reason)
        state = self._node.state
        if state.phase == RoundPhase.FINISHED and state.signed is None:
            self.shutdown.on_finished(self._node.me)  # there is no final model to wait for
        self._end_run("halted", effect.reason, EXIT_HALTED)
        if effect.mute:
            self._exit()

    def voted_out(self, reason: str) -> None:
        """End this peer's part because it is no longer a member."""
        if not self.is_over:
            self._end_run("stopped", reason, EXIT_FINISHED)

    def stop(self, reason: str) -> None:
        """Exit now, at the request of the trainer or the operator."""
        if not self.is_over:
            self.trainer.reject(stopped_while_starting())
            self._end_run("stopped", reason, EXIT_FINISHED)
        self._exit()

    def fail(self, error: BaseException) -> None:
        """Exit now because of a local error, after passing it on to the trainer and the log."""
        error = as_storage_error(error) or error
        hint = getattr(error, "hint", "")
        cause = failure_cause(error)
        self._code = EXIT_HALTED if isinstance(error, HaltError) else EXIT_FAILED
        try:
            self.trainer.reject(error)
            if self._node.model.start.is_pending and isinstance(error, HaltError):
                # The script has no agreed model to end with, so it must not exit normally.
                self.trainer.dismiss(ConfigError(error.what, hint=hint, code=error.code))
            reason = f"{error}; {hint}" if hint else str(error)
            self._end_run("halted", reason, self._code, cause=cause)
            log_error(error)
        finally:  # reporting can fail too, for example on a full disk
            self._exit()

    def exit_when_idle(self) -> None:
        """Begin the graceful shutdown if the run is over and the trainer needs no more replies.

        A trainer that never sent its model learns of the end when the socket closes.
        """
        if self._has_finished and self._is_evaluating:
            return
        if self.is_over and self.trainer.is_idle:
            self.shutdown.start()
        elif self.is_over and not self._node.model.ready:
            self._exit()

    def _end_run(
        self, status: str, reason: str, code: int, used: int | None = None, cause: str = ""
    ) -> None:
        node = self._node
        self._code = code
        self.is_over = True
        root = node.model.current().root().hex() if node.model.ready else ""
        used = node.state.current.number if used is None else used
        node.emit(
            telemetry.RunEnded(at=time.time(), status=status, reason=reason, rounds=used, root=root)
        )
        if node.model.ready:
            self.trainer.finish(status, reason, cause)
        self.exit_when_idle()

    def _exit(self) -> None:
        self._node.effects.stop()
        if not self.exit_code.done():
            self.exit_code.set_result(self._code)
