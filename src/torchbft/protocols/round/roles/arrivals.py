"""What this peer has received and when: statements, payloads and root votes."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping

from torchbft.protocols.round.ledger.messages import ABSTAIN_SLOT, ParsedTx, PayloadStatus
from torchbft.protocols.round.ledger.state import MAX_TXS_PER_SLOT, LedgerState, PayloadRef
from torchbft.protocols.round.roles.interface import PayloadRejected, PayloadStored

MAX_HELD_SLOTS = 8192
"""The most slots whose transactions are held: 320 members × 3 rounds × 8 slots, rounded up."""

MAX_TRANSFERS = 2048


class ArrivalLog:
    """A bounded in-memory record, keyed by round, kind and author. It is lost in a crash.

    A kind is a slot name or ``"payload"``. Times are on the host's clock.
    """

    def __init__(self) -> None:
        self._times: dict[tuple[int, str], dict[str, float]] = {}
        self._txs: dict[tuple[int, str, str], tuple[bytes, ...]] = {}
        self._payloads: dict[tuple[int, str, bytes], int] = {}
        self._progress: dict[bytes, float] = {}

    def record(self, number: int, kind: str, author: str, now: float) -> None:
        """Record a first arrival. An abstention also counts as an arrival in the commit window."""
        self._times.setdefault((number, kind), {}).setdefault(author, now)
        if kind == ABSTAIN_SLOT:
            self.record(number, "commit", author, now)

    def record_ledger(self, state: LedgerState, now: float) -> None:
        """Record the statements on the ledger, some of which this peer may not have received."""
        for known in state.rounds:
            for slot in known.slots:
                self.record(known.number, slot.kind, slot.author, now)

    def record_tx(self, parsed: ParsedTx, tx: bytes, now: float) -> None:
        """Record a valid transaction, and keep it in case a timeout vote has to relay it."""
        key = (parsed.statement.round, parsed.slot, parsed.statement.author)
        self.record(*key, now)
        held = self._txs.get(key, ())
        if len(held) < MAX_TXS_PER_SLOT and tx not in held and len(self._txs) < MAX_HELD_SLOTS:
            self._txs[key] = (*held, tx)

    def record_payload(self, event: PayloadStored | PayloadRejected, now: float) -> None:
        """Record the result of a payload's content checks. Once held, a payload stays held."""
        key = (event.round, event.author, event.payload_root)
        if isinstance(event, PayloadStored):
            self._payloads[key] = PayloadStatus.HELD
        self._payloads.setdefault(key, PayloadStatus.MALFORMED)
        self.record(event.round, "payload", event.author, now)

    def record_progress(self, root: bytes, now: float) -> None:
        """Record that more of a payload or an aggregate has arrived."""
        self._progress.pop(root, None)
        self._progress[root] = now
        if len(self._progress) > MAX_TRANSFERS:
            del self._progress[next(iter(self._progress))]

    def last_progress(self, roots: Iterable[bytes]) -> float | None:
        """Return when any of these transfers last made progress, or None if none has."""
        return max((self._progress[root] for root in roots if root in self._progress), default=None)

    def times(self, number: int, kind: str) -> Mapping[str, float]:
        """Return when each arrival of a kind came, by author."""
        return self._times.get((number, kind), {})

    def time_of(self, number: int, kind: str, author: str) -> float | None:
        """Return when something first arrived, or None if it has not."""
        return self._times.get((number, kind), {}).get(author)

    def delays(
        self, number: int, kind: str, start: float, without: Container[str] = ()
    ) -> list[float]:
        """Return the seconds from ``start`` to each arrival of a kind, 0 for earlier ones."""
        times = self._times.get((number, kind), {}).items()
        return [at - start if at > start else 0.0 for name, at in times if name not in without]

    def commitments(self, number: int, without: Container[str] = ()) -> dict[str, float]:
        """Return when each commitment of a round arrived, by author. Abstentions are left out."""
        abstained = self._times.get((number, ABSTAIN_SLOT), {})
        times = self._times.get((number, "commit"), {})
        return {x: at for x, at in times.items() if x not in abstained and x not in without}

    def txs(self, number: int, kind: str, author: str) -> tuple[bytes, ...]:
        """Return the transactions held for a slot."""
        return self._txs.get((number, kind, author), ())

    def has_txs(self, number: int) -> bool:
        """Return whether a transaction of a round came from a peer, and not only in a block."""
        return any(key[0] == number for key in self._txs)

    def status(self, number: int, item: PayloadRef) -> int:
        """Return the ``PayloadStatus`` to attest for a revealed payload."""
        return self._payloads.get((number, item.author, item.payload_root), PayloadStatus.MISSING)

    def forget(self, oldest: int) -> None:
        """Drop the rounds before ``oldest``."""
        self._times = {key: at for key, at in self._times.items() if key[0] >= oldest}
        self._txs = {key: txs for key, txs in self._txs.items() if key[0] >= oldest}
        self._payloads = {key: x for key, x in self._payloads.items() if key[0] >= oldest}
