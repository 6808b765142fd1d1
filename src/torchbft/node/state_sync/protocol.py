"""The state sync protocol, by which a peer that is behind or has diverged gets the agreed state.

- Upon needing the state with a signed root, send ``StateWanted`` to every holder. Repeat until the
  state arrives, because messages can be lost and holders can crash.
- Upon ``StateWanted``, store the encoded state as a transient payload, and answer with
  ``StateOffered``.
- Upon a holder's first ``StateOffered``, fetch that payload on the data plane.
- Upon receiving the payload, adopt the state if its root is the signed one. A Byzantine holder can
  therefore only cost time.

A newer state is wanted after every round, and a copy can take many rounds. So once an honest holder
must be among those that offer one payload, newer requests wait, and the holders keep that payload
for as long as it is requested. The rounds in between are aggregated afterwards.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass
from typing import cast

from torchbft.node.model_store import ModelStore
from torchbft.primitives.errors import DecodeError, StorageError
from torchbft.primitives.ids import PeerId, Round
from torchbft.primitives.wire import Bytes32, Count, Wire, decode, encode
from torchbft.protocols.round.roles.state_follower import MAX_BACKLOG
from torchbft.storage.payloads import PayloadStore
from torchbft.tensors.decays import MAX_AVERAGES
from torchbft.tensors.state import AgreedState


class StateWanted(Wire, frozen=True, tag="state.wanted"):
    """Request for the agreed state with this root."""

    round: Count
    root: Bytes32


class StateOffered(Wire, frozen=True, tag="state.offered"):
    """Reply: the encoded state is available as the payload ``payload_root``."""

    round: Count
    root: Bytes32
    payload_root: Bytes32
    length: Count


OFFERS_KEPT = 3
"""Cached offers, one for each state that ``ModelStore.by_root`` can return."""
OFFERS_PINNED, PIN_SECONDS = 3, 30.0
"""As many older offers are kept, first come first served, until nobody has asked for this long."""
REQUESTS_KEPT = 8
"""Replaced requests whose offers still count. Preparing a large state can take several rounds."""
GROWTH, HEADER_SLACK = 2, 64 * 1024
"""An offer may be at most ``GROWTH`` times the size of the local state, plus ``HEADER_SLACK``
bytes. Two states of one model differ in size only by their counters and the rule's history.
"""


@dataclass(slots=True)
class _Request:
    round: Round
    root: bytes
    holders: tuple[PeerId, ...]
    offers: dict[PeerId, StateOffered]
    """Each holder's first offer. Equal states encode to equal bytes, so only a Byzantine holder
    sends a second one, and fetching it would use disk space.
    """
    vouched: StateOffered | None = None
    """The offer that an honest holder must have made."""


def is_request(message: bytes) -> bool:
    """Return whether a message asks for a state, so that handling it can take long."""
    return isinstance(_decode(message), StateWanted)


def _decode(message: bytes) -> StateWanted | StateOffered | None:
    try:
        return decode(message, cast("type[StateWanted]", StateWanted | StateOffered))
    except DecodeError:
        return None


class StateSyncProtocol:
    """Both sides of state sync, without networking. Answering a request and ``adopt`` do disk I/O.

    Args:
        model: Holds this peer's states.
        store: Holds the copies.
        has_honest: Returns whether one of these members must be honest.
    """

    def __init__(
        self,
        model: ModelStore,
        store: PayloadStore,
        has_honest: Callable[[Set[str]], bool] = lambda names: False,
    ) -> None:
        self._model = model
        self._store = store
        self._has_honest = has_honest
        self.oversized: set[PeerId] = set()
        """The members that have offered a state too large for this peer's model."""
        self._request: _Request | None = None
        self._recent: list[_Request] = []
        """The latest requests, oldest first."""
        self._offers: dict[bytes, tuple[bytes, int, float]] = {}
        """By root, oldest first: a copy's payload root and length, and when it was last wanted."""

    def want(self, round_: int, root: bytes, holders: Sequence[PeerId]) -> None:
        """Look for the state with this root, unless an earlier one is known to be available."""
        request = _Request(Round(max(round_, 0)), root, tuple(holders), {})
        active = self._request
        self._recent = [*(self._recent if active else ()), request][-REQUESTS_KEPT:]
        is_useful = active and active.round < request.round < active.round + MAX_BACKLOG
        if not (active and active.vouched and is_useful):
            self._request = request

    def give_up(self) -> None:
        """Turn to the newest wanted state, and no longer accept an earlier one."""
        if self._request is not None:
            self._request, self._recent = self._recent[-1], self._recent[-1:]

    @property
    def oldest_round(self) -> Round | None:
        """The round of the oldest state that may yet be adopted, or None if none is wanted."""
        request = self._request
        if request is None:
            return None
        return request.round if request.vouched else self._recent[0].round

    def offered(self) -> set[tuple[bytes, int]]:
        """Return the root and length of the payloads that were offered as the wanted state."""
        offers = list(self._request.offers.values()) if self._request is not None else []
        return {(offer.payload_root, offer.length) for offer in offers}

    def vouched(self) -> StateOffered | None:
        """Return the offer of the wanted state that an honest holder must have made."""
        return self._request.vouched if self._request is not None else None

    def pin(self, current: Round) -> None:
        """Keep the copies that are still being requested through this round."""
        for payload_root, _, wanted_at in list(self._offers.values()):
            if time.monotonic() - wanted_at < PIN_SECONDS:
                self._store.keep(payload_root, current, pushed=True)

    def requests(self) -> list[tuple[PeerId, bytes]]:
        """Return the request to send to each holder, or nothing if no state is wanted."""
        request = self._request
        if request is None:
            return []
        message = encode(StateWanted(request.round, request.root))
        return [(holder, message) for holder in request.holders]

    def expects(self, payload_root: bytes) -> bool:
        """Return whether a holder offered this payload as the wanted state."""
        return any(payload_root == root for root, _ in self.offered())

    def on_message(self, sender: PeerId, message: bytes) -> bytes | StateOffered | None:
        """Handle a message, and return a reply to send, an offer to fetch, or None."""
        value = _decode(message)
        if not isinstance(value, StateWanted):
            return value and self._on_offer(sender, value)
        try:
            return self._offer(value)
        except DecodeError, StorageError:
            return None  # a full or damaged disk must not let a request stop this node

    def _on_offer(self, sender: PeerId, offered: StateOffered) -> StateOffered | None:
        active = self._request
        wanted = (offered.round, offered.root)
        if active is None:
            return None
        if offered.length > self._max_state_bytes():
            self.oversized.add(sender)
            return None
        request = next((r for r in (active, *self._recent) if (r.round, r.root) == wanted), None)
        if request is None or sender not in request.holders:
            return None
        if request.offers.setdefault(sender, offered) != offered:
            return None
        if self._has_honest({name for name, other in request.offers.items() if other == offered}):
            request.vouched = offered
            if active.vouched is None:
                self._request = request
        return offered if request is self._request else None

    def _max_state_bytes(self) -> int:
        if not self._model.ready:  # 8 bytes hold a weight and its momentum, or an integer
            specs = self._model.start.expected.all_tensors if self._model.start.expected else ()
            return 8 * sum(spec.size for spec in specs) * GROWTH + HEADER_SLACK * bool(specs)
        saved = self._model.saved()
        layout = saved.state.layout
        frozen = sum(spec.size for spec in layout.frozen)  # may have been unfrozen
        # A start state has no moving averages yet.
        averages = MAX_AVERAGES - len(saved.state.averages) if layout.format.has_averages else 0
        added = 4 * averages * sum(spec.size for spec in layout.all_tensors)
        return (os.fstat(saved.file.fileno()).st_size + 8 * frozen) * GROWTH + added + HEADER_SLACK

    def _offer(self, wanted: StateWanted) -> bytes | None:
        known = self._offers.get(wanted.root, (b"", 0))[:2]
        now = time.monotonic()
        if not self._store.has(known[0]):
            state = self._model.by_root(wanted.root)
            if state is None:
                return None
            data = state.mapped or state.encode()
            known = (self._store.put(data, Round(state.round), transient=True), len(data))
        offers = self._offers | {wanted.root: (*known, time.monotonic())}
        pinned = [root for root, (_, _, at) in offers.items() if now - at < PIN_SECONDS]
        kept = {*pinned[:OFFERS_PINNED], *list(offers)[-OFFERS_KEPT:]}
        self._offers = {root: offer for root, offer in offers.items() if root in kept}
        return encode(StateOffered(wanted.round, wanted.root, *known))

    def adopt(self, payload_root: bytes) -> str | None:
        """Adopt a fetched state and return None, or return why it was discarded.

        The request ends with the first state that has the signed root, even if this peer has passed
        that round by itself in the meantime.
        """
        request = self._request
        if request is None:
            return "it is no longer needed"
        try:
            state = AgreedState.load(self._store.path(payload_root), initial_values={}, copy=False)
        except (DecodeError, StorageError) as error:
            return error.what
        if state.root() != request.root:
            return "it does not have the signed root"
        if self._request is request:
            self._request = None
        if self._model.state is not None and self._model.state.round > state.round:
            return "this peer has since computed a later state"
        self._model.adopt(state)
        return None
