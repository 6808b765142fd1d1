"""What every kind of node opens in the same way. Each resource closes with the node's stack."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from torchbft.net.control import ControlChannel
from torchbft.net.effect_loop import EffectLoop
from torchbft.net.http import HttpServer
from torchbft.net.listening import ListenSetting
from torchbft.net.metering import Meter
from torchbft.node.telemetry.recorder import TelemetryRecorder
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import Member, RunSpec
from torchbft.primitives.telemetry import RelayOutage
from torchbft.storage.lock import DirectoryLock
from torchbft.storage.run_archive import archive_previous_run, save_started_run
from torchbft.storage.wal import AppendLog


class _ShieldedStack(AsyncExitStack):
    """Closes everything before a cancellation takes effect.

    A callback that is interrupted would leave its sockets open, or CometBFT running.
    """

    async def __aexit__(self, *exception: Any) -> bool:
        task = asyncio.ensure_future(super().__aexit__(*exception))
        cancellation = None
        while not task.done():
            try:
                await asyncio.wait([task])
            except asyncio.CancelledError as error:
                cancellation = error
        is_handled = bool(task.result())
        if cancellation is not None:
            raise cancellation
        return is_handled


@dataclass
class NodeShell:
    """A node's lock, trace, logs and ports. Call the methods in this order.

    Attributes:
        listen: The address to bind, or None for the member's port on all interfaces.
        metrics_port: The loopback port for Prometheus, or 0 for none.
    """

    run: RunSpec
    me: PeerId
    folder: Path
    listen: tuple[str, int] | None
    metrics_port: int
    stack: AsyncExitStack = field(default_factory=_ShieldedStack)
    meter: Meter = field(default_factory=Meter)
    _warnings: deque[str] = field(default_factory=lambda: deque(maxlen=8))

    def lock(self, effects: EffectLoop) -> DirectoryLock:
        """Lock the peer directory until the last of these effects has been written."""
        lock = self.stack.enter_context(DirectoryLock(self.folder))
        self.stack.callback(effects.close, wait=True)
        return lock

    def open_trace(self) -> TelemetryRecorder:
        """Set the files of another run aside, and open the trace."""
        archive = archive_previous_run(self.folder, self.run.run_id)
        save_started_run(self.folder, self.run)
        self._recorder = TelemetryRecorder(self.folder, self.me, self.meter)
        self.stack.callback(self._recorder.close)
        if archive is not None:
            self._recorder.notice(f"moved the files of another run to {archive}")
        return self._recorder

    def open_log(self, name: str) -> AppendLog:
        """Open a write-ahead log."""
        log = self.stack.enter_context(closing(AppendLog(self.folder / f"{name}.log")))
        if log.dropped:
            self._recorder.notice(f"{name}.log: dropped a torn last record", logging.WARNING)
        return log

    async def connect(self, control: ControlChannel, member: Member) -> None:
        """Listen unless the member is behind NAT, and dial the others."""
        if address := ListenSetting(self.listen).of_node(member):
            await control.endpoint.listen(*address)
        control.endpoint.listen_at_relays(self.run, partial(self._on_relay_notice, control))
        control.connect_all()

    def _on_relay_notice(self, control: ControlChannel, text: str) -> None:
        self._recorder.notice(text, logging.WARNING)
        self._warnings.append(text)
        failures = [relay.failure for relay in control.endpoint.routes.relays]
        causes = tuple(filter(None, failures))
        self._recorder.relays_changed(RelayOutage(causes, all(failures)) if causes else None)

    def new_warnings(self) -> list[str]:
        """Return what the trainer has not been told of the relays and of the run's health."""
        warnings = [*self._warnings, *self._recorder.health.new_warnings()]
        self._warnings.clear()
        return warnings

    async def serve_metrics(self) -> None:
        """Serve the metrics, if they have a port."""
        if self.metrics_port:
            server = HttpServer(self._recorder.metrics.respond)
            await server.open(self.metrics_port)
            self.stack.push_async_callback(server.close)
