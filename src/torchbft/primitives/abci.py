"""The interface between a consensus engine and the replicated application.

This is the ABCI 2.0 interface of CometBFT without vote extensions. The embedded PBFT engine and
CometBFT drive the same application through it, so the application does not know which one runs.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

from torchbft.primitives.ids import Height

CODE_OK = 0


@dataclass(frozen=True, slots=True)
class AppInfo:
    """The application's last committed height (0 before the first block) and its state hash."""

    last_height: Height
    last_app_hash: bytes


@dataclass(frozen=True, slots=True)
class TxResult:
    """The result of one transaction. A nonzero ``code`` means no effect; ``log`` has the reason."""

    code: int = CODE_OK
    log: str = ""
    data: bytes = b""
    """Hashed by consensus, unlike ``log``. A block's last result holds the new state's digest."""


@dataclass(frozen=True, slots=True)
class ValidatorUpdate:
    """The new voting power of a public key. A power of 0 removes the validator."""

    public: bytes
    power: int


@dataclass(frozen=True, slots=True)
class Misbehaviour:
    """The engine's report that a validator signed conflicting votes at a height."""

    public: bytes
    height: Height


@dataclass(frozen=True, slots=True)
class FinalizeResult:
    """The outcome of a block: transaction results, state hash, validator updates and events."""

    tx_results: tuple[TxResult, ...]
    app_hash: bytes
    validator_updates: tuple[ValidatorUpdate, ...] = ()
    events: tuple[object, ...] = field(default=())


@dataclass(frozen=True, slots=True)
class AppSnapshot:
    """Metadata of an application state that a joining node can fetch in chunks."""

    height: Height
    chunks: int
    digest: bytes


class Application(Protocol):
    """A deterministic state machine that a consensus engine replicates.

    ``finalize_block`` computes the next state, and ``commit`` makes it visible and, if the engine
    expects that, durable. No method blocks.
    """

    def info(self) -> AppInfo:
        """Return the last committed height and state hash."""

    def init_chain(self, genesis: bytes) -> bytes:
        """Start from the encoded genesis and return the initial state hash."""

    def check_tx(self, tx: bytes) -> TxResult:
        """Decide whether a transaction may enter the mempool."""

    def prepare_proposal(self, height: Height, txs: Sequence[bytes], max_bytes: int) -> list[bytes]:
        """Select and order transactions for a block of at most ``max_bytes``."""

    def process_proposal(self, height: Height, txs: Sequence[bytes]) -> bool:
        """Return whether a proposed block is valid."""

    def finalize_block(
        self, height: Height, txs: Sequence[bytes], misbehaviour: Sequence[Misbehaviour] = ()
    ) -> FinalizeResult:
        """Execute a decided block."""

    def commit(self) -> Height:
        """Make the last executed block's state visible and return its height."""

    def query(self, path: str, data: bytes) -> bytes:
        """Answer a read-only query against the committed state."""

    def list_snapshots(self) -> list[AppSnapshot]:
        """Return the snapshots that this node can serve."""

    def load_snapshot_chunk(self, height: Height, chunk: int) -> bytes:
        """Return one chunk of a local snapshot."""

    def offer_snapshot(self, snapshot: AppSnapshot, app_hash: bytes) -> bool:
        """Return whether to restore a peer's snapshot, given the verified state hash."""

    def apply_snapshot_chunk(self, chunk: int, data: bytes) -> bool:
        """Add one chunk of the accepted snapshot, and return whether it was valid."""
