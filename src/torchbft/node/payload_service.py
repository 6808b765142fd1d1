"""Push, fetch and validate the payloads of a round, and report the verdicts to the machine."""

from __future__ import annotations

import asyncio

from torchbft.node.context import NodeContext
from torchbft.node.model_store import EVICTED
from torchbft.primitives.ids import PeerId, Round
from torchbft.protocols.peer import BlockCommitted
from torchbft.protocols.round.ledger.events import RevealsClosed
from torchbft.protocols.round.ledger.state import PayloadRef
from torchbft.protocols.round.roles import interface as rounds
from torchbft.protocols.round.roles.aggregates import SERVED_ROUNDS
from torchbft.protocols.round.roles.sizes import size_limit

MAX_VERDICTS = 2048
"""Cached verdicts: twice those of 256 contributors in the four rounds around the current one."""

PROGRESS_SECONDS = 1.0
"""How often the progress of the downloads is reported."""


class PayloadService:
    """Connects the round machine to the data plane. Validation runs on the worker thread.

    Attributes:
        verdicts: By payload root, why the payload is malformed, or None if it is valid.
    """

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._store = node.payloads
        self._data = node.data
        self._oldest = node.state.current.number - 1
        self._missed: dict[tuple[int, str], PayloadRef] = {}
        """Requested payloads of rounds that the ledger state no longer holds."""
        self.verdicts: dict[bytes, str | None] = {}
        self._received: dict[tuple[bytes, int], tuple[int, int]] = {}
        """By root and length of a watched download: its round, and the most bytes seen."""
        self._validating: set[bytes] = set()
        self._poll: asyncio.TimerHandle | None = None

    def offer(self, effect: rounds.OfferPayload) -> None:
        """Push this member's payload to the recipients that the effect names, by default all."""
        endpoint = self._node.control.endpoint
        to = effect.to or filter(endpoint.is_neighbour, endpoint.roster)
        self._data.push(effect.payload_root, to, (effect.round, self._node.me))

    def fetch(self, effect: rounds.FetchPayload) -> None:
        """Download a payload that was revealed on the ledger, unless it is already stored."""
        round_ = effect.round
        author = effect.author
        root = effect.payload_root
        known = self._node.state.round_of(round_)
        if known is None:
            self._missed[round_, author] = PayloadRef(author, root, effect.length, bytes(32))
        self.watch(effect)
        if self._store.keep(root, round_):
            self.validate(root)
        elif effect.length > self._data.max_payload:
            self._node.effects.feed(rounds.PayloadRejected(round_, author, root, "oversized"))
        else:
            near = list(filter(self._node.control.endpoint.is_neighbour, effect.holders))
            holders = near or effect.holders
            is_decided = known is None or bool(known.accepted)
            self._data.fetch(root, effect.length, holders, (round_, author), decided=is_decided)

    def watch(self, effect: rounds.FetchPayload | rounds.FetchAggregate) -> None:
        """Report a download's progress until it is over, since the waits for it follow that."""
        root = effect.root if isinstance(effect, rounds.FetchAggregate) else effect.payload_root
        self._received.setdefault((root, effect.length), (effect.round, 0))
        self._schedule_report()

    def _schedule_report(self) -> None:
        if self._received and self._poll is None:
            loop = asyncio.get_running_loop()
            self._poll = loop.call_later(PROGRESS_SECONDS, self._report_progress)

    def _report_progress(self) -> None:
        self._poll = None
        if self._node.effects.stopped:
            return
        for (root, length), (number, before) in list(self._received.items()):
            received = self._data.received(root, length)
            if root in self.verdicts or number < self._oldest - SERVED_ROUNDS:
                del self._received[root, length]
            elif received > before or root in self._validating:
                self._received[root, length] = number, received
                self._node.effects.feed(rounds.TransferProgressed(root))
        self._schedule_report()

    def validate(self, root: bytes) -> None:
        """Validate a stored payload, and report the verdict for every member that revealed it."""
        model = self._node.model
        if not model.ready or model.missing_start_root:
            return  # validate_all runs once the model is loaded
        if root in self.verdicts and not self._store.is_transient(root):
            self._report(root)
            return

        def validated(reason: str | None) -> None:
            self._validating.discard(root)
            if reason == EVICTED:
                return
            if len(self.verdicts) >= MAX_VERDICTS:
                self.verdicts.pop(next(iter(self.verdicts)))  # validated again if needed
            self.verdicts[root] = reason
            self._report(root)

        self._validating.add(root)
        self._node.effects.in_thread(lambda: model.payload_error(root), validated)

    def validate_all(self) -> None:
        """Validate every stored payload of the previous and the current round."""
        for number, item in self._revealed():
            if self._store.keep(item.payload_root, Round(number)):
                self.validate(item.payload_root)

    def follow_round(self, retain_from: Round | None = None) -> None:
        """Move the data plane to the current round, and cancel transfers of settled rounds.

        Args:
            retain_from: While this peer is catching up, the oldest round that it needs.
        """
        current = self._node.state.current.number
        self._data.retain_from = retain_from
        self._data.advance(Round(current))
        oldest = current - 1 if retain_from is None else min(current - 1, retain_from)
        for settled in range(max(self._oldest, 0), oldest):
            self._data.cancel(Round(settled))
        self._oldest = max(self._oldest, oldest)
        self._missed = {key: item for key, item in self._missed.items() if key[0] >= oldest}

    def on_block(self, block: BlockCommitted) -> None:
        """Report the payloads that arrived before this block revealed them.

        Their size limit also applies to the next pushes, whose own limit is known too late.
        """
        state = self._node.state
        for event in (event for event in block.events if isinstance(event, RevealsClosed)):
            if event.round == state.current.number:
                self._data.receiver.max_expected = size_limit(state, self._node.run.timing)
            for item in event.revealed:
                stored = self._store.keep(item.payload_root, event.round)
                if stored and self._store.is_transient(item.payload_root):
                    self.validate(item.payload_root)  # which makes its file permanent
                elif stored and item.payload_root in self.verdicts:
                    self._report_item(event.round, item)

    def _report(self, root: bytes) -> None:
        for number, item in self._revealed():
            if item.payload_root == root and self._store.keep(root, Round(number)):
                self._report_item(number, item)

    def _report_item(self, number: int, item: PayloadRef) -> None:
        author = PeerId(item.author)
        root = item.payload_root
        reason = self.verdicts[root]
        if item.payload_length != self._store.length(root):
            reason = "wrong-length"  # an older run's timeouts follow the claimed length
        if reason is None:
            self._node.effects.feed(rounds.PayloadStored(Round(number), author, root))
        else:
            self._node.effects.feed(rounds.PayloadRejected(Round(number), author, root, reason))

    def _revealed(self) -> list[tuple[int, PayloadRef]]:
        state = self._node.state
        recent = [r for r in (state.previous, state.current) if r is not None]
        missed = [(number, item) for (number, _), item in self._missed.items()]
        return missed + [(r.number, item) for r in recent for item in r.revealed]
