"""Follow the certified blocks of a run in progress, with bounded memory."""

from __future__ import annotations

import time
from collections.abc import Iterable
from pathlib import Path

from torchbft.primitives.console import SLOW_SECONDS, print_status
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.peer import create_application
from torchbft.protocols.round.ledger.state import LedgerState
from torchbft.storage.wal import LogTail
from torchbft.verify.chain import apply_block, load_chain
from torchbft.verify.findings import Findings
from torchbft.verify.logs import LogRecord

BATCH_BLOCKS = 64


class LedgerFollower:
    """Applies each block once, as it appears in some members' logs.

    Raises:
        PreconditionError: No run can start from this run file.
    """

    def __init__(self, run: RunSpec) -> None:
        self._application = create_application(run)
        self._chain = load_chain(run, (), Findings(), self._application)
        self._chain.begin(self._application)
        self._tails: dict[Path, LogTail] = {}
        self._height = 0

    def advance(self, folders: Iterable[Path]) -> LedgerState | None:
        """Return the state after the last block that follows from the run file, if any does.

        A long replay prints its progress to stderr.
        """
        reported_at = time.monotonic()
        for path in (folder / self._chain.log_name for folder in folders):
            tail = self._tails.setdefault(path, LogTail(path))
            while path.is_file() and (records := tail.read(BATCH_BLOCKS)):
                # One at a time, since a block's validators follow from the blocks applied so far.
                for data in records:
                    self._chain.add([LogRecord(str(path), data)])
                    self._apply_blocks()
                if time.monotonic() - reported_at >= SLOW_SECONDS:
                    reported_at = time.monotonic()
                    number = self._application.state.current.number
                    print_status(f"replaying the ledger for the standings: at round {number:,}…")
        return self._application.state if self._height else None

    def _apply_blocks(self) -> None:
        chain = self._chain
        while (height := self._height + 1) in chain.places and not chain.block_error(height):
            apply_block(chain, self._application, height)
            self._height = height
        # Blocks behind a gap or an invalid one can never be applied from this log.
        for other in chain.places.keys() - {self._height}:
            chain.forget(other)
