"""Copies each height's block, commit and validator set from CometBFT to the peer's ``chain.log``.

CometBFT's own store is readable only by CometBFT, and ABCI delivers blocks without signatures. The
chain log has everything that the offline verifier needs. It is extended over RPC at startup, after
new blocks, and just before CometBFT stops, because the last block's commit appears in no other
block.

Heights below a restored snapshot come from other members' logs. Each record is verified before it
is written, so an error is noticed while CometBFT can still be asked again.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from contextlib import aclosing
from pathlib import Path

from torchbft.cometbft.protocol.checks import (
    Genesis,
    application_error,
    expected_at_start,
    first_block_error,
    link_error,
    record_error,
)
from torchbft.cometbft.protocol.messages import ChainRecord, CometValidator, Commit, decode_record
from torchbft.cometbft.rpc.client import RpcClient
from torchbft.cometbft.rpc.responses import (
    parse_commit,
    parse_heights,
    parse_last_commit,
    parse_record,
    parse_validators,
    parse_validators_hash,
)
from torchbft.primitives.errors import CorruptLogError, DecodeError
from torchbft.primitives.ids import Height
from torchbft.storage.wal import AppendLog

CHAIN_LOG = "chain.log"
SYNC_EVERY = 64
"""Records between syncs. After a machine crash, CometBFT still has the lost ones."""


BLOCKS_PER_BATCH = 8
"""Blocks per RPC call. The overhead of a call exceeds the cost of a block."""

MAX_FAILED_BACKFILLS = 20
"""``catch_up`` calls in which no member supplied the next missing block. After that the log
continues with a gap, since the members that have the blocks may be gone for good.
"""


PeerBlockSource = Callable[[int], AsyncGenerator[Iterable[bytes]]]
"""Yields batches of unverified records from a height on, one batch per responding member."""


class BlockFollower:
    """The only writer of one peer's chain log.

    Args:
        path: The log file.
        rpc: Calls this peer's CometBFT.
        genesis: What the first block must match.
        seen: Called with each appended record, in order. The first ``catch_up`` also replays
            existing records that contain evidence, in case a crash prevented their processing.
        others: Supplies the blocks that CometBFT lacks.

    Raises:
        CorruptLogError: The log is damaged or belongs to another run.
        StorageError: The log cannot be opened.
    """

    def __init__(
        self,
        path: Path,
        rpc: RpcClient,
        genesis: Genesis,
        seen: Callable[[ChainRecord], None] = lambda record: None,
        others: PeerBlockSource | None = None,
    ) -> None:
        self._log, self._rpc, self._genesis, self._seen = AppendLog(path), rpc, genesis, seen
        self._others, self._failed_backfills = others, 0
        self._lock = asyncio.Lock()
        self._unreported: list[ChainRecord] = []
        self.last: ChainRecord | None = None
        self._load()

    @property
    def height(self) -> int:
        """The height of the newest record, or 0 if the log is empty."""
        return self.last.header.height if self.last else 0

    def _load(self) -> None:
        for number, data in enumerate(self._log):
            try:
                self.last = decode_record(data)
            except DecodeError as error:
                raise self._corrupt(
                    f"record {number} is not a chain record ({error.what})"
                ) from None
            reason = _genesis_error(self.last, self._genesis) if not number else None
            if reason:
                raise self._corrupt(f"record 0 belongs to another run: {reason}")
            if self.last.evidence:
                self._unreported.append(self.last)

    def _corrupt(self, what: str) -> CorruptLogError:
        return CorruptLogError(what, where=str(self._log.path), offset=0)

    async def catch_up(self) -> int:
        """Append all heights up to CometBFT's latest, and return how many were appended.

        Heights below a restored snapshot are fetched from other members first, and the log does not
        grow while they are missing.

        Raises:
            DecodeError: A block failed verification. Earlier ones are kept, and the next call
                retries.
        """
        async with self._lock:
            while self._unreported:
                self._seen(self._unreported.pop(0))
            first, head = parse_heights(await self._rpc.status())
            before = len(self._log)
            try:
                if await self._backfill(first):
                    await self._copy_range(max(first, self.height + 1, 1), head)
            finally:
                self._log.sync()
            return len(self._log) - before

    def records_from(self, height: int) -> Iterator[bytes]:
        """Iterate over the encoded records from ``height`` on, or none if the log has a gap."""
        is_contiguous = self.height == len(self._log)
        start = max(height, 1) - 1
        return (self._log[index] for index in range(start, len(self._log)) if is_contiguous)

    async def _backfill(self, first: int) -> bool:
        """Fetch the heights below CometBFT's ``first`` block. Return False to try again later."""
        while self._others is not None and self.height + 1 < first:
            if not await self.fetch_from_peers():
                self._failed_backfills += 1
                return self._failed_backfills > MAX_FAILED_BACKFILLS
            self._failed_backfills = 0
        return True

    async def fetch_from_peers(self) -> bool:
        """Append the next valid records from other members. Return whether there were any."""
        assert self._others is not None, "no peer block source was given"
        async with aclosing(self._others(self.height + 1)) as batches:
            async for records in batches:
                if self._append_batch(records):
                    return True
        return False

    def _append_batch(self, records: Iterable[bytes]) -> bool:
        """Append the valid prefix of an untrusted batch. Return whether it was non-empty."""
        before = self.height
        for data in records:
            try:
                record = decode_record(data)
            except DecodeError:
                break
            if self.height + 1 != record.header.height or self._record_error(
                record, self.height + 1
            ):
                break
            self._write(record, data)
        return self.height > before

    async def _copy_range(self, start: int, head: int) -> None:
        """Copy a range of heights from CometBFT. Each block has the previous block's commit."""
        for first in range(start, head + 1, BLOCKS_PER_BATCH):
            heights = [Height(h) for h in range(first, min(first + BLOCKS_PER_BATCH, head + 1))]
            blocks, commit = await self._rpc.blocks(heights[0], heights[-1])
            proofs = [*map(parse_last_commit, blocks[1:]), parse_commit(commit)]
            for height, block, proof in zip(heights, blocks, proofs, strict=True):
                await self._append(height, block, proof)
                await asyncio.sleep(0)  # do not delay votes

    async def _append(self, height: Height, block: object, proof: Commit | None) -> None:
        record, data = parse_record(block, proof, await self._validators(block, height))
        reason = self._record_error(record, height)
        if reason:
            raise DecodeError(
                f"CometBFT returned an invalid block {height}: {reason}",
                code="invalid-block",
                where=str(self._log.path),
                hint="check that CometBFT's home directory is intact and belongs to this run",
            )
        self._write(record, data)

    def _write(self, record: ChainRecord, data: bytes) -> None:
        self._log.append(data)
        self.last = record
        if len(self._log) % SYNC_EVERY == 0:
            self._log.sync()
        self._seen(record)

    async def _validators(self, block: object, height: Height) -> tuple[CometValidator, ...]:
        """Return a block's validator set, reusing the previous block's if the hash matches."""
        if self.last and self.last.header.validators_hash == parse_validators_hash(block):
            return self.last.validators
        return parse_validators(await self._rpc.validators(height))

    def _record_error(self, record: ChainRecord, height: int) -> str | None:
        if record.header.height != height:
            return f"wrong height {record.header.height}"
        reason = record_error(record, self._genesis.chain_id) or _genesis_error(
            record, self._genesis
        )
        if reason or self.last is None or self.height + 1 != height:
            return reason
        return link_error(self.last, record)

    async def close(self, seconds: float) -> None:
        """Catch up for at most ``seconds``, then close the log.

        Call it before stopping CometBFT, which is the only source of the last block's commit.
        """
        try:
            async with asyncio.timeout(seconds):
                await self.catch_up()
        finally:
            self.close_log()

    def close_log(self) -> None:
        """Close the log without catching up."""
        self._log.close()


def _genesis_error(record: ChainRecord, genesis: Genesis) -> str | None:
    """Return why a first block does not follow from the genesis, or None.

    Later heights always pass, since a log can start above a snapshot.
    """
    if record.header.height > 1:
        return None
    expected = expected_at_start(genesis)
    return first_block_error(record, genesis) or application_error(record, expected)
