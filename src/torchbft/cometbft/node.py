"""CometBFT as a node's engine: a child process for a validator, and otherwise a light client."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from typing import Any

from torchbft.cometbft.adapter import (
    RPC_RELAY_PREFIX,
    ConsensusAdapter,
    create_adapter,
    has_no_chain,
)
from torchbft.cometbft.binary import find_binary
from torchbft.cometbft.forwarding import LedgerForwarder
from torchbft.net.tasks import TaskSet
from torchbft.node.consensus.service import ConsensusService, ConsensusSetup
from torchbft.node.context import NodeContext
from torchbft.primitives import telemetry
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.peer import Logs, SaveApplication, SubmitToEngine
from torchbft.storage.atomic_file import load_value, save_value

APPLICATION_FILE = "application.state"
"""A snapshot of the ledger state. CometBFT replays the blocks after it."""


class CometBftConsensus(ConsensusService):
    """The ``ConsensusService`` of a ``CometBftPeer``."""

    logs = ("statements",)  # CometBFT stores its own votes and blocks

    def __init__(self, setup: ConsensusSetup) -> None:
        super().__init__(setup)
        self._application_path = setup.folder / APPLICATION_FILE
        self._adapter: ConsensusAdapter | None = None
        self._tasks = TaskSet()

    @staticmethod
    def check_installed(run: RunSpec, me: PeerId) -> None:
        """Raise ConfigError if this member is a validator, and CometBFT is not installed."""
        if run.member(me).validator:
            find_binary()

    def restore(self) -> Logs:
        """Return the saved ledger state. It is deleted if CometBFT starts from scratch."""
        setup = self._setup
        if setup.engine is None and has_no_chain(setup.run, setup.me, setup.folder):
            self._application_path.unlink(missing_ok=True)
        saved = load_value(self._application_path, "remove it; CometBFT replays its blocks")
        return {"application": [saved] if saved is not None else []}

    def handlers(self) -> Mapping[type, Callable[[Any], None]]:
        """Return the handlers that trigger a block and save the ledger state."""
        return {SubmitToEngine: self._submit, SaveApplication: self._save}

    async def start(
        self, node: NodeContext, stack: AsyncExitStack, fail: Callable[[BaseException], None]
    ) -> None:
        """Start CometBFT, or the light client of a member without a vote."""

        def certified(height: int, view: int) -> None:
            node.emit(telemetry.Certified(at=time.time(), height=height, view=view))

        setup = self._setup
        self._node = node
        self._fail = fail
        forwarder = LedgerForwarder(node.control.endpoint, setup.ledger_listen)
        stack.push_async_callback(forwarder.close)
        self._adapter = create_adapter(
            setup.run,
            setup.me,
            setup.folder,
            node.machine.application,
            identity=setup.identity,
            voting=setup.voting,
            feed=node.effects.feed,
            notice=node.notice,
            reachable=node.control.connected,
            send=node.control.send,
            certified=certified,
            head=setup.head,
            metrics_port=setup.metrics_port and setup.metrics_port + 1,
            engine=setup.engine,
            forwarder=forwarder,
        )
        stack.push_async_callback(self._adapter.stop)
        stack.push_async_callback(self._tasks.cancel)
        stack.callback(node.effects.stop)  # the machine stops before CometBFT does
        await self._adapter.start()
        self._adapter.failed.add_done_callback(self._report_failure)

    def flush_log(self, then: Callable[[], None]) -> None:
        """Copy the newest blocks from CometBFT, and then call back unless the node has stopped."""

        async def flush() -> None:
            if self._adapter is not None:
                await self._adapter.flush_log()
            if not self._node.effects.stopped:
                then()

        # After a restart, the machine may finish just before ``start``. The task runs later.
        self._tasks.spawn(flush()).add_done_callback(self._report_failure)

    def on_message(self, sender: PeerId, message: bytes) -> bool:
        """Take a message of the RPC relay, and charge its CPU time to the sender."""
        if message[:1] != RPC_RELAY_PREFIX or self._adapter is None:
            return False
        began = time.thread_time()
        self._adapter.on_message(sender, message[1:])
        self._node.control.charge(sender, time.thread_time() - began)
        return True

    def _report_failure(self, ended: asyncio.Future[None]) -> None:
        if not ended.cancelled() and (error := ended.exception()) is not None:
            self._fail(error)

    def _submit(self, effect: SubmitToEngine) -> None:
        if self._adapter is not None:
            self._adapter.on_tx_admitted()

    def _save(self, effect: SaveApplication) -> None:
        save_value(self._application_path, effect.record)
