"""Follows the engine's chain: block, commit and validators of each height go to a log of ours.

The engine's own store can be read only with the engine, and blocks reach the application without
their signatures; the log ``chain`` has all that a verifier needs years later (``report/verify``).
It is filled over RPC from where it ends to the engine's head, at start (whatever was missed while
this peer or its engine was down), after blocks, and before the engine is stopped: the commit of the
last block stands in no other block. What an engine that was given a snapshot never had comes from
the logs of other members. Each height is checked before it is written, so that a false
one is noticed while there is still an engine to ask.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing
from pathlib import Path
from typing import Any, Protocol

from torchbft.cometbft.rpc.responses import (
    last_commit_of,
    parse_commit,
    parse_heights,
    parse_record,
    parse_validators,
    validators_hash_of,
)
from torchbft.primitives.errors import CorruptLogError, DecodeError
from torchbft.primitives.ids import Height
from torchbft.protocols.cometbft.checks import (
    Genesis,
    application_error,
    expected_at_start,
    first_block_error,
    link_error,
    record_error,
)
from torchbft.protocols.cometbft.messages import ChainRecord, CometValidator, Commit, decode_record
from torchbft.storage.wal import AppendLog

CHAIN_LOG = "chain.log"
SYNC_EVERY = 64
"""Records that a crash of the machine may cost; the engine still has their blocks."""


BLOCKS_PER_BATCH = 8
"""Blocks in one call: each call costs the engine more than a block does."""

MAX_FAILED_BACKFILLS = 20
"""Calls of ``catch_up`` in which nobody had the next of the blocks that our engine lacks. Then the
log goes on without them: members that have them may be gone for good."""


PeerBlockSource = Callable[[int], AsyncGenerator[Iterable[bytes], None]]
"""What other members have of the chain from a height on, one member after the other."""


class Answers(Protocol):
    """The engine's RPC as far as it is needed here: results as plain JSON values of bounded size,
    or TorchbftError. ``validators`` gives all of a height at once."""

    async def status(self) -> Any: ...

    async def blocks(self, first: Height, last: Height) -> tuple[Sequence[Any], Any]:
        """The blocks of these heights, and the commit of the last one."""

    async def validators(self, height: Height) -> Any: ...


class BlockFollower:
    """The log ``chain`` of one peer, open for appending: one writer.

    ``seen`` hears every record that is appended, in order of height; before them, at the first
    ``catch_up``, those of earlier starts that hold evidence, since nobody knows what was made of
    it. Opening raises CorruptLogError on damage and at another run's log, and StorageError when the
    disk refuses.
    """

    def __init__(
        self,
        path: Path,
        rpc: Answers,
        genesis: Genesis,
        seen: Callable[[ChainRecord], None] = lambda record: None,
        others: PeerBlockSource | None = None,
    ) -> None:
        self._log, self._rpc, self._genesis, self._seen = AppendLog(path), rpc, genesis, seen
        self._others, self._unanswered = others, 0
        self._turn = asyncio.Lock()
        self._untold: list[ChainRecord] = []
        self.last: ChainRecord | None = None
        self._read()

    @property
    def height(self) -> int:
        """Of the newest record; 0 if there is none."""
        return self.last.header.height if self.last else 0

    def _read(self) -> None:
        for number, data in enumerate(self._log):
            try:
                self.last = decode_record(data)
            except DecodeError as error:
                raise self._foreign(f"record {number} is none of a chain ({error.what})") from None
            wrong = start_fault(self.last, self._genesis) if not number else None
            if wrong:
                raise self._foreign(f"record 0 is of another run: {wrong}")
            if self.last.evidence:
                self._untold.append(self.last)

    def _foreign(self, what: str) -> CorruptLogError:
        return CorruptLogError(what, where=str(self._log.path), offset=0)

    async def catch_up(self) -> int:
        """Append all heights from the log's end to the engine's head; how many that were.

        Heights that the engine does not have (it was given a snapshot) come from other members; as
        long as nobody gives them, the log does not grow. Raises DecodeError at an answer that does
        not hold; what came before it is kept, and the next call asks again.
        """
        async with self._turn:
            while self._untold:
                self._seen(self._untold.pop(0))
            first, head = parse_heights(await self._rpc.status())
            before = len(self._log)
            try:
                if await self._filled(first):
                    await self._through(max(first, self.height + 1, 1), head)
            finally:
                self._log.sync()
            return len(self._log) - before

    def blocks(self, height: int) -> Iterator[bytes]:
        """Our records from a height on; none if ours lacks blocks itself."""
        whole = self.height == len(self._log)
        start = max(height, 1) - 1
        return (self._log[index] for index in range(start, len(self._log)) if whole)

    async def _filled(self, first: int) -> bool:
        """Append what the engine lacks before its ``first`` block. False: ask again later."""
        while self._others is not None and self.height + 1 < first:
            if not await self.fill():
                self._unanswered += 1
                return self._unanswered > MAX_FAILED_BACKFILLS
            self._unanswered = 0
        return True

    async def fill(self) -> bool:
        """Append what some other member has next; whether that was anything."""
        assert self._others is not None, "there is nobody to ask"
        async with aclosing(self._others(self.height + 1)) as answers:
            async for records in answers:
                if self._take(records):
                    return True
        return False

    def _take(self, records: Iterable[bytes]) -> bool:
        """Append what follows in another member's records; whether anything does."""
        before = self.height
        for data in records:
            try:
                record = decode_record(data)
            except DecodeError:
                break
            if self.height + 1 != record.header.height or self._fault(record, self.height + 1):
                break
            self._write(record, data)
        return self.height > before

    async def _through(self, start: int, head: int) -> None:
        """Append these heights of the engine's. A block holds the commit of the one before."""
        for first in range(start, head + 1, BLOCKS_PER_BATCH):
            heights = [Height(h) for h in range(first, min(first + BLOCKS_PER_BATCH, head + 1))]
            blocks, commit = await self._rpc.blocks(heights[0], heights[-1])
            proofs = [*map(last_commit_of, blocks[1:]), parse_commit(commit)]
            for height, block, proof in zip(heights, blocks, proofs, strict=True):
                await self._append(height, block, proof)
                await asyncio.sleep(0)  # votes do not wait for the rest

    async def _append(self, height: Height, block: object, proof: Commit | None) -> None:
        record, data = parse_record(block, proof, await self._validators(block, height))
        wrong = self._fault(record, height)
        if wrong:
            raise DecodeError(
                f"the ordering engine's block {height} {wrong}",
                where=str(self._log.path),
                hint="check that the RPC port is this run's engine's, and its home folder whole",
            )
        self._write(record, data)

    def _write(self, record: ChainRecord, data: bytes) -> None:
        self._log.append(data)
        self.last = record
        if len(self._log) % SYNC_EVERY == 0:
            self._log.sync()
        self._seen(record)

    async def _validators(self, block: object, height: Height) -> tuple[CometValidator, ...]:
        """The set of a block, which is nearly always that of the one before."""
        if self.last and self.last.header.validators_hash == validators_hash_of(block):
            return self.last.validators
        return parse_validators(await self._rpc.validators(height))

    def _fault(self, record: ChainRecord, height: int) -> str | None:
        if record.header.height != height:
            return f"is of height {record.header.height}"
        wrong = record_error(record, self._genesis.chain_id) or start_fault(record, self._genesis)
        if wrong or self.last is None or self.height + 1 != height:
            return wrong
        return link_error(self.last, record)

    async def close(self, seconds: float) -> None:
        """Fetch what is new, as far as ``seconds`` allow, and close the log. Before the engine is
        stopped: nobody else can be asked for the commit of the last block."""
        try:
            async with asyncio.timeout(seconds):
                await self.catch_up()
        finally:
            self.end()

    def end(self) -> None:
        """Close the log as it is."""
        self._log.close()


def start_fault(record: ChainRecord, genesis: Genesis) -> str | None:
    """Why a record that holds by itself is not the block that the genesis begins with; None for
    later ones, as a log begins with whose engine was given a snapshot."""
    if record.header.height > 1:
        return None
    expected = expected_at_start(genesis)
    return first_block_error(record, genesis) or application_error(record, expected)
