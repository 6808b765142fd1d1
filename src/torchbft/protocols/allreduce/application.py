"""The group's ledger as an application with the calls of ABCI 2.0, under any ordering engine.

State is a function of the transactions, so the application hash is a chain of their digests.
A group lives as long as its processes: there are no snapshots, and nothing is resumed.
"""

from __future__ import annotations

from collections.abc import Sequence

from torchbft.primitives.abci import AppInfo, FinalizeResult, Misbehaviour, Snapshot, TxResult
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.ids import Height, PeerId
from torchbft.protocols.allreduce.interface import CallsAdvanced
from torchbft.protocols.allreduce.messages import MAX_STATEMENT_BYTES, CallItem, parse
from torchbft.protocols.allreduce.state import Group, GroupState
from torchbft.protocols.allreduce.transition import apply_block, expected, refusal

VERDICT_BYTES = 16 * 1024 * 1024
"""Of transactions whose judgement is remembered between two blocks."""


class CollectiveApplication:
    """``abci.Application`` of one group; ``state`` is what the last finalized block left."""

    def __init__(self, group: Group) -> None:
        self.state = GroupState(group)
        self._height = Height(0)
        self._verdicts: dict[bytes, str | None] = {}
        self._remembered = 0

    def info(self) -> AppInfo:
        return AppInfo(self._height, self.state.digest)

    def init_chain(self, genesis: bytes) -> bytes:
        return self.state.digest

    def refusal(self, tx: bytes) -> str | None:
        """``reader.refusal`` against the committed state, remembered until the next block, but for
        what is too large to be kept."""
        if len(tx) > MAX_STATEMENT_BYTES:
            return refusal(self.state, tx)
        if tx not in self._verdicts:
            self._remembered += len(tx)
            if self._remembered > VERDICT_BYTES:
                self._forget()
            self._verdicts[tx] = refusal(self.state, tx)
        return self._verdicts[tx]

    def _forget(self) -> None:
        self._verdicts.clear()
        self._remembered = 0

    def check_tx(self, tx: bytes) -> TxResult:
        reason = self.refusal(tx)
        return TxResult() if reason is None else TxResult(1, reason)

    def prepare_proposal(self, height: Height, txs: Sequence[bytes], max_bytes: int) -> list[bytes]:
        chosen: list[bytes] = []
        for tx in _distinct(txs):
            if self.refusal(tx) is None and len(tx) <= max_bytes:
                max_bytes -= len(tx)
                chosen.append(tx)
        return chosen

    def process_proposal(self, height: Height, txs: Sequence[bytes]) -> bool:
        return _distinct(txs) == list(txs) and all(self.refusal(tx) is None for tx in txs)

    def finalize_block(
        self, height: Height, txs: Sequence[bytes], misbehaviour: Sequence[Misbehaviour] = ()
    ) -> FinalizeResult:
        results = tuple(self.check_tx(tx) for tx in txs)
        convicted = apply_block(self.state, txs)
        self._height = height
        self._forget()
        return FinalizeResult(results, self.state.digest, (), (CallsAdvanced(tuple(convicted)),))

    def completes_window(self, pending: Sequence[bytes]) -> bool:
        """The ledger's gate: whether the current window of some call needs nothing more than what
        is pending."""
        waiting: dict[int, set[PeerId]] = {}
        for tx in pending:
            place = _place(tx)
            if place is None:
                continue
            number, window, author = place
            call = self.state.call(number)
            if window == call.index and not call.over:
                waiting.setdefault(number, expected(self.state, call)).discard(author)
        return any(not missing for missing in waiting.values())

    def commit(self) -> Height:
        return self._height

    def query(self, path: str, data: bytes) -> bytes:
        return b""

    def list_snapshots(self) -> list[Snapshot]:
        return []

    def load_snapshot_chunk(self, height: Height, chunk: int) -> bytes:
        return b""

    def offer_snapshot(self, snapshot: Snapshot, app_hash: bytes) -> bool:
        return False

    def apply_snapshot_chunk(self, chunk: int, data: bytes) -> bool:
        return False


def _place(tx: bytes) -> tuple[int, int, PeerId] | None:
    try:
        statement, _, _ = parse(tx)
    except DecodeError:
        return None
    if not isinstance(statement, CallItem):
        return None
    return statement.call, statement.window, PeerId(statement.author)


def _distinct(txs: Sequence[bytes]) -> list[bytes]:
    """One transaction for each statement."""
    seen: dict[bytes, bytes] = {}
    for tx in txs:
        try:
            seen.setdefault(parse(tx)[1], tx)
        except DecodeError:
            continue
    return list(seen.values())
