"""Pending transactions, and the leader's policy for turning them into a block."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence

from torchbft.primitives.abci import CODE_OK
from torchbft.primitives.errors import MisuseError
from torchbft.primitives.ids import PeerId, View
from torchbft.protocols.pbft.chain import BlockApplication
from torchbft.protocols.pbft.messages import MAX_BLOCK_TXS, MAX_TX_BYTES, PbftBlock
from torchbft.protocols.pbft.state import PbftConfig, Tip

MAX_PENDING_TXS = 4096
"""One full block. Authors resend transactions that did not fit."""

MAX_PENDING_BYTES = 8 * 1024 * 1024
"""Eight full blocks."""

MAX_PENDING_PER_SENDER = 512
"""One eighth of the mempool, so that no peer can crowd out the others in a run of eight."""

STRAGGLER_SHARE = 0.1
"""Once the pending transactions suffice, a leader waits for more for this share of its wait."""

Gate = Callable[[Sequence[bytes]], bool]
"""Returns whether the pending transactions are all that the application is waiting for."""


class Mempool:
    """A bounded, deduplicated FIFO queue of transactions.

    It is not persisted, because authors resend a transaction until it is finalized.

    Attributes:
        version: The number of insertions so far. If it is unchanged, nothing new has arrived.
    """

    def __init__(self, application: BlockApplication) -> None:
        self._application = application
        self._pending: dict[bytes, PeerId | None] = {}
        self._per_sender: Counter[PeerId | None] = Counter()
        self._bytes = self.version = 0

    def __len__(self) -> int:
        return len(self._pending)

    def pending(self) -> Sequence[bytes]:
        """Return all pending transactions, oldest first."""
        return tuple(self._pending)

    def add(self, tx: bytes, sender: PeerId | None) -> bool:
        """Insert a transaction if it is new, fits and is valid. Return whether it was inserted."""
        if tx in self._pending or not self._has_capacity(tx, sender):
            return False
        if self._application.check_tx(tx).code != CODE_OK:
            return False
        self._pending[tx] = sender
        self._per_sender[sender] += 1
        self._bytes += len(tx)
        self.version += 1
        return True

    def _has_capacity(self, tx: bytes, sender: PeerId | None) -> bool:
        return (
            0 < len(tx) <= MAX_TX_BYTES
            and len(self._pending) < MAX_PENDING_TXS
            and self._bytes + len(tx) <= MAX_PENDING_BYTES
            and (sender is None or self._per_sender[sender] < MAX_PENDING_PER_SENDER)
        )

    def remove(self, txs: Iterable[bytes]) -> None:
        """Remove those of the given transactions that are pending."""
        for tx in txs:
            if tx in self._pending:
                self._per_sender[self._pending.pop(tx)] -= 1
                self._bytes -= len(tx)

    def recheck(self) -> None:
        """Evict transactions that the application no longer accepts."""
        check = self._application.check_tx
        self.remove([tx for tx in self._pending if check(tx).code != CODE_OK])


class BlockBuilder:
    """Decides when a leader stops waiting for more transactions, and builds the block.

    Attributes:
        due_at: When a leader with these pending transactions proposes. None if there are none.
        propose_at: The same while this validator leads and is waiting, and None otherwise.
    """

    def __init__(
        self,
        config: PbftConfig,
        mempool: Mempool,
        application: BlockApplication,
        gate: Gate,
        suffices: Gate,
    ) -> None:
        self._config = config
        self._mempool = mempool
        self._application = application
        self._gate = gate
        self._suffices = suffices
        self.reset()

    def reset(self) -> None:
        """Start a new height."""
        self.propose_at: float | None = None
        self.due_at: float | None = None
        self._last_attempt: tuple[View, int] | None = None

    def on_transaction(self, now: float) -> None:
        """Start ``proposal_wait`` at the height's first transaction, and shorten it if possible."""
        wait = self._config.proposal_wait
        if self.due_at is None:
            self.due_at = now + wait
        if self.due_at <= now:
            return
        pending = self._mempool.pending()
        if self._gate(pending):
            self.due_at = now
        elif self._suffices(pending):
            self.due_at = min(self.due_at, now + STRAGGLER_SHARE * wait)

    def expire_wait(self, now: float) -> None:
        """Clear ``propose_at`` once it has passed."""
        if self.propose_at is not None and now >= self.propose_at:
            self.propose_at = None

    def build(self, tip: Tip, view: View, now: float) -> PbftBlock | None:
        """Return a block on ``tip``, or None if it is too early or there is nothing to propose."""
        self.propose_at = None
        if self.due_at is None or not len(self._mempool):
            return None
        if view == 0 and now < self.due_at:
            self.propose_at = self.due_at
            return None
        attempt = (view, self._mempool.version)
        if attempt == self._last_attempt:
            return None
        self._last_attempt = attempt
        pending, limit = self._mempool.pending(), self._config.max_block_bytes
        txs = self._application.prepare_proposal(tip.next_height, pending, limit)
        if not txs:
            self._mempool.recheck()
            return None
        if (size := sum(map(len, txs))) > limit or len(txs) > MAX_BLOCK_TXS:
            raise MisuseError(f"{len(txs)} proposed transactions ({size} bytes) exceed a block")
        return tip.make_block(self._config.run_id, self._config.me, txs)
