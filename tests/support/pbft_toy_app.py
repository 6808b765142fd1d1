"""A minimal application for PBFT tests: a set of distinct transactions and a running hash."""

from __future__ import annotations

from collections.abc import Sequence

from torchbft.primitives.abci import AppInfo, FinalizeResult, TxResult
from torchbft.primitives.digests import sha256
from torchbft.primitives.ids import Height


class ToyApplication:
    """Accepts each transaction once, and never proposes one with the ``censored`` prefix.

    Attributes:
        applied: The height at which each transaction was executed.
    """

    def __init__(self, censored: bytes | None = None) -> None:
        self.applied: dict[bytes, Height] = {}
        self._height = Height(0)
        self._hash = sha256("toy/genesis")
        self._censored = censored

    def info(self) -> AppInfo:
        """Return the last executed height and the hash after it."""
        return AppInfo(self._height, self._hash)

    def check_tx(self, tx: bytes) -> TxResult:
        """Reject a transaction that has already been executed."""
        return TxResult(1, "already applied") if tx in self.applied else TxResult()

    def prepare_proposal(self, height: Height, txs: Sequence[bytes], max_bytes: int) -> list[bytes]:
        """Choose the uncensored transactions among the first ``max_bytes``."""
        chosen: list[bytes] = []
        for tx in txs:
            max_bytes -= len(tx)
            if max_bytes >= 0 and not (self._censored and tx.startswith(self._censored)):
                chosen.append(tx)
        return chosen

    def process_proposal(self, height: Height, txs: Sequence[bytes]) -> bool:
        """Accept a block whose transactions are distinct and new."""
        return len(set(txs)) == len(txs) and not any(tx in self.applied for tx in txs)

    def finalize_block(self, height: Height, txs: Sequence[bytes]) -> FinalizeResult:
        """Execute a block."""
        results = tuple(self.check_tx(tx) for tx in txs)
        for tx in txs:
            self.applied.setdefault(tx, height)
        self._height = height
        self._hash = sha256("toy/state", self._hash, *txs)
        return FinalizeResult(results, self._hash)

    def commit(self) -> Height:
        """Return the last executed height."""
        return self._height
