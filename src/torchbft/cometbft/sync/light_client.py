"""A light client that follows the validators' chain, for a member that has no vote and no CometBFT.

Blocks and commits come from other members' chain logs (``block_follower.py``). Each is verified as
a full node would, starting from the signed run file: a quorum of the validators named by the
preceding blocks must have signed it. A source can therefore withhold blocks but not forge them, and
f + 1 members are asked at a time.

The member's own transactions go to the validators over the control channel, as with any engine.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from torchbft.cometbft.protocol.evidence import misbehaviour_in
from torchbft.cometbft.protocol.messages import ChainRecord, address_of, decode_record
from torchbft.cometbft.rpc.client import RpcClient, RpcError
from torchbft.cometbft.sync.block_follower import BlockFollower
from torchbft.cometbft.sync.rpc_relay import RpcRelay
from torchbft.primitives.errors import HaltError
from torchbft.primitives.ids import Height, PeerId
from torchbft.protocols.peer import CommitBlock
from torchbft.protocols.round.ledger.application import RoundApplication

RETRY_SECONDS = 0.1
"""Delay between requests while no member responds. Otherwise each waits for the next block."""


class NullRpcClient(RpcClient):
    """The RPC client of a member that runs no CometBFT."""

    def __init__(self) -> None:
        super().__init__("")

    async def call(self, method: str, **parameters: Any) -> Any:
        """Raise RpcError."""
        raise RpcError("this member does not run CometBFT", where=method)


class LightClient:
    """Takes the place of ``CometBftAdapter`` between ``start`` and ``stop``.

    Args:
        application: The application that the blocks are applied to.
        feed: Passes an input to the peer's state machine, and returns once its effects are done.
        follower: Fetches, verifies and logs the blocks.
        relay: Exchanges blocks with other members.

    Attributes:
        failed: Gets the error that stops the client.
    """

    def __init__(
        self,
        application: RoundApplication,
        feed: Callable[[object], None],
        follower: BlockFollower,
        relay: RpcRelay,
    ) -> None:
        self._application, self._feed = application, feed
        self._follower, self._relay = follower, relay
        self._task: asyncio.Task[None] | None = None
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def start(self) -> None:
        """Start following the chain."""
        self._task = asyncio.get_running_loop().create_task(self._run())

    async def stop(self) -> None:
        """Stop following and close the chain log. Idempotent."""
        if self._task is not None:
            self._task.cancel()
            with suppress(asyncio.CancelledError):
                await self._task
            self._task = None
            self._follower.close_log()
        await self._relay.close()
        self.failed.cancel()

    async def flush_log(self) -> None:
        """Do nothing: this member logs a block before it applies it."""

    def on_message(self, sender: PeerId, message: bytes) -> None:
        """Handle a relay message from another member."""
        self._relay.on_message(sender, message)

    def on_tx_admitted(self) -> None:
        """Do nothing: this member proposes no blocks, and authors notify the validators."""

    async def _run(self) -> None:
        try:
            while True:
                for data in self._follower.records_from(self._application.info().last_height + 1):
                    if not self._apply(decode_record(data)):
                        return  # this peer is stopping
                    await asyncio.sleep(0)  # stay responsive during a long replay
                if await self._follower.fetch_from_peers():
                    self._relay.on_log_extended()
                else:
                    await asyncio.sleep(RETRY_SECONDS)
        except Exception as error:  # a damaged log or a bug; a faulty peer never causes this
            self.failed.set_exception(error)

    def _apply(self, record: ChainRecord) -> bool:
        """Apply a block. Return whether the peer's state machine committed it."""
        application, height = self._application, Height(record.header.height)
        if record.header.app_hash != application.info().last_app_hash:
            raise HaltError(
                f"the application hash in block {height} differs from this peer's ledger state",
                where="ledger",
                code="app-hash-mismatch",
                hint="delete application.state; it is rebuilt from chain.log",
            )
        keys = {address_of(member.voting): member.voting for member in application.state.members}
        result = application.finalize_block(height, record.txs, misbehaviour_in(record, keys))
        size = sum(map(len, record.txs))
        self._feed(CommitBlock(len(record.txs), size, 0.0, result.events))
        return application.info().last_height == height
