"""Report where a member's time goes, if much of it is not training."""

from __future__ import annotations

from torchbft.node.context import NodeContext
from torchbft.node.telemetry.events import StatusChanged
from torchbft.node.telemetry.recorder import TelemetryRecorder
from torchbft.primitives.time_use import time_use

MIN_REMAINING_SECONDS = 600.0
"""A shorter run gets a warning only if some setting would help."""


class TimeAdvice:
    """Keeps the advice in the status file current, and gives it to the script once."""

    def __init__(self, node: NodeContext, recorder: TelemetryRecorder) -> None:
        self._node = node
        self._recorder = recorder
        self._has_warned = False

    def new_warnings(self) -> list[str]:
        """Update the status, and return the advice if it is the first."""
        node = self._node
        if (state := node.model.state) is None:
            return []
        training = node.run.training
        left = training.rounds - state.inner_step // training.inner_steps
        use = time_use(node.run, self._recorder.phase_seconds, self._recorder.timed_rounds, left)
        node.emit(StatusChanged({"time_use": use}))
        if use is None or self._has_warned:
            return []
        if not use.settings and left * sum(use.seconds.values()) < MIN_REMAINING_SECONDS:
            return []
        self._has_warned = True
        return [use.describe()]
