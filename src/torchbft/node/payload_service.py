"""Offers, fetches and validates the payloads of a round, and reports verdicts to the machine."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from torchbft.net.payloads.plane import DataPlane
from torchbft.node.model_store import GONE, ModelStore
from torchbft.node.state_sync.service import InThread
from torchbft.primitives.ids import PeerId, Round
from torchbft.protocols.round import interface as rounds
from torchbft.protocols.round.application import RoundApplication
from torchbft.protocols.round.state import PayloadRef
from torchbft.storage.payloads import PayloadStore

MAX_VERDICTS = 512
"""Verdicts kept: those of 64 members in the four rounds around the current one, twice."""


class PayloadService:
    """Runs on the node's event loop; validation runs on the tensor thread.

    Args:
        feed: Gives the round machine an input.
        in_thread: Runs work on the tensor thread.
    """

    def __init__(
        self,
        me: PeerId,
        application: RoundApplication,
        store: PayloadStore,
        keeper: ModelStore,
        data: DataPlane,
        feed: Callable[[object], None],
        in_thread: InThread,
    ) -> None:
        self._me, self._application = me, application
        self._store, self._keeper, self._data = store, keeper, data
        self._feed, self._in_thread = feed, in_thread
        self.verdicts: dict[bytes, str | None] = {}
        """By payload root: why the payload is malformed, or None if it is valid."""

    def offer(self, effect: rounds.OfferPayload, roster: Iterable[PeerId]) -> None:
        """Push this member's payload to the others."""
        to = effect.to or [name for name in roster if name != self._me]
        self._data.push(effect.payload_root, to, (effect.round, self._me))

    def fetch(self, effect: rounds.FetchPayload) -> None:
        """Download a payload that the ledger names, unless it is stored already."""
        root = effect.payload_root
        if self._store.keep(root, effect.round):
            self.inspect(root)
        elif effect.length > self._data.max_payload:
            self._feed(rounds.PayloadRejected(effect.round, effect.author, root, "oversized"))
        else:
            self._data.fetch(root, effect.length, effect.holders, (effect.round, effect.author))

    def inspect(self, root: bytes) -> None:
        """Validate a stored payload, and report the verdict for every member that revealed it."""
        if not self._keeper.ready or self._keeper.missing_start_root:
            return  # ``inspect_all`` follows once the model is there
        if root in self.verdicts and not self._store.is_transient(root):
            self._report(root)
            return

        def inspected(reason: str | None) -> None:
            if reason == GONE:
                return
            if len(self.verdicts) >= MAX_VERDICTS:
                self.verdicts.pop(next(iter(self.verdicts)))  # validated again if needed
            self.verdicts[root] = reason
            self._report(root)

        self._in_thread(lambda: self._keeper.inspect(root), inspected)

    def inspect_all(self) -> None:
        """Validate every stored payload of the previous and the current round."""
        for number, item in self._revealed():
            if self._store.keep(item.payload_root, Round(number)):
                self.inspect(item.payload_root)

    def revealed(self, number: int, items: Sequence[PayloadRef]) -> None:
        """Report the payloads that arrived before the ledger named them."""
        for item in items:
            held = self._store.keep(item.payload_root, Round(number))
            if held and self._store.is_transient(item.payload_root):
                self.inspect(item.payload_root)  # so that its file stays
            elif held and item.payload_root in self.verdicts:
                self._report_item(number, item)

    def _report(self, root: bytes) -> None:
        for number, item in self._revealed():
            if item.payload_root == root and self._store.keep(root, Round(number)):
                self._report_item(number, item)

    def _report_item(self, number: int, item: PayloadRef) -> None:
        author, root = PeerId(item.author), item.payload_root
        reason = self.verdicts[root]
        if item.payload_length != self._store.length(root):
            reason = "wrong-length"  # the claimed length sets timeouts
        if reason is None:
            self._feed(rounds.PayloadStored(Round(number), author, root))
        else:
            self._feed(rounds.PayloadRejected(Round(number), author, root, reason))

    def _revealed(self) -> list[tuple[int, PayloadRef]]:
        state = self._application.state
        known = [r for r in (state.previous, state.current) if r is not None]
        return [(r.number, item) for r in known for item in r.revealed]
