"""The ledger at a member that does not vote: a light client of the validators' chain, no engine.

Each block comes with its commit from the log that every node keeps (``follower.py``), and is
checked as a full node would check it, from the signed run file on: a quorum of the validators that
the blocks before it named has signed it. So whoever gives it can lie about nothing, only be silent,
and f + 1 members are asked at a time. What this member says itself its node sends to the validators
over the control channel, as under every engine.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from torchbft.cometbft.rpc.client import RpcClient, RpcError
from torchbft.cometbft.sync.block_follower import BlockFollower
from torchbft.cometbft.sync.rpc_relay import Forwarder
from torchbft.primitives.errors import HaltError
from torchbft.primitives.ids import Height, PeerId
from torchbft.protocols.cometbft.evidence import misbehaviour_in
from torchbft.protocols.cometbft.messages import ChainRecord, address_of, decode_record
from torchbft.protocols.peer import CommitBlock
from torchbft.protocols.round.application import RoundApplication

ASK_SECONDS = 0.1
"""Between questions while no member answers; else each waits at a member for the next block."""


class NoEngine(RpcClient):
    """What there is to ask where no engine runs."""

    def __init__(self) -> None:
        super().__init__("")

    async def call(self, method: str, **parameters: Any) -> Any:
        raise RpcError("this member runs no engine", where=method)


class LightClient:
    """Takes the place of an ``Orderer``; lives from ``start`` to ``stop``.

    feed: gives the peer's machine an input, and returns when it is taken in.
    """

    def __init__(
        self,
        application: RoundApplication,
        feed: Callable[[object], None],
        follower: BlockFollower,
        forward: Forwarder,
    ) -> None:
        self._application, self._feed = application, feed
        self._follower, self._forward = follower, forward
        self._task: asyncio.Task[None] | None = None
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Gets the error that ends it."""

    async def start(self) -> None:
        self._task = asyncio.get_running_loop().create_task(self._run())

    async def stop(self) -> None:
        """May be called twice."""
        if self._task is not None:
            self._task.cancel()
            with suppress(asyncio.CancelledError):
                await self._task
            self._task = None
            self._follower.end()
        await self._forward.close()
        self.failed.cancel()

    def on_message(self, sender: PeerId, message: bytes) -> None:
        """A member asks for blocks, or gives some."""
        self._forward.received(sender, message)

    def on_tx_admitted(self) -> None:
        """Nothing is proposed here, and its author has told the validators."""

    async def _run(self) -> None:
        try:
            while True:
                for data in self._follower.blocks(self._application.info().last_height + 1):
                    if not self._applied(decode_record(data)):
                        return  # this peer is stopping
                    await asyncio.sleep(0)  # others have their turn, however many there are
                if await self._follower.fill():
                    self._forward.grown()
                else:
                    await asyncio.sleep(ASK_SECONDS)
        except Exception as error:  # a damaged log, or ours: a member's fault never raises
            self.failed.set_exception(error)

    def _applied(self, record: ChainRecord) -> bool:
        """Give a block to the application; whether the peer's machine has committed it."""
        application, height = self._application, Height(record.header.height)
        if record.header.app_hash != application.info().last_app_hash:
            raise HaltError(
                f"block {height} was made from another state of the ledger than this peer has",
                where="ledger",
                hint="remove application.state: it is made again from chain.log",
            )
        keys = {address_of(member.voting): member.voting for member in application.state.members}
        result = application.finalize_block(height, record.txs, misbehaviour_in(record, keys))
        size = sum(map(len, record.txs))
        self._feed(CommitBlock(len(record.txs), size, 0.0, result.events))
        return application.info().last_height == height
