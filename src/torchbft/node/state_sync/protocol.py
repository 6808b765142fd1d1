"""The state sync protocol, by which a peer that is behind or has diverged gets the agreed state.

- Upon needing the state with a signed root, send ``StateWanted`` to every holder. Repeat until the
  state arrives, because messages can be lost and holders can crash.
- Upon ``StateWanted``, store the encoded state as a transient payload, and answer with
  ``StateOffered``.
- Upon a holder's first ``StateOffered``, fetch that payload on the data plane.
- Upon receiving the payload, adopt the state if its root is the signed one. A Byzantine holder can
  therefore only cost time.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass
from typing import cast

import torch

from torchbft.node.model_store import ModelStore
from torchbft.primitives.errors import DecodeError, StorageError
from torchbft.primitives.ids import PeerId, Round
from torchbft.primitives.wire import Bytes32, Count, Wire, decode, encode
from torchbft.storage.payloads import PayloadStore
from torchbft.tensors.state import AgreedState
from torchbft.tensors.tensor_file import evict_tensor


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


class StateSyncProtocol:
    """Both sides of state sync, without networking. ``on_message`` and ``adopt`` do disk I/O."""

    def __init__(self, model: ModelStore, store: PayloadStore) -> None:
        self._model, self._store = model, store
        self._request: _Request | None = None
        self._offers: dict[bytes, tuple[bytes, int]] = {}

    def want(self, round_: int, root: bytes, holders: Sequence[PeerId]) -> None:
        """Start looking for the state with this root, replacing any earlier request."""
        self._request = _Request(Round(max(round_, 0)), root, tuple(holders), {})

    def requests(self) -> list[tuple[PeerId, bytes]]:
        """Return the request to send to each holder, or nothing if no state is wanted."""
        request = self._request
        if request is None:
            return []
        message = encode(StateWanted(request.round, request.root))
        return [(holder, message) for holder in request.holders]

    def expects(self, payload_root: bytes) -> bool:
        """Return whether a holder offered this payload as the wanted state."""
        offers = self._request.offers.values() if self._request is not None else ()
        return any(payload_root == offered.payload_root for offered in offers)

    def on_message(self, sender: PeerId, message: bytes) -> bytes | StateOffered | None:
        """Handle a message, and return a reply to send, an offer to fetch, or None."""
        try:
            value = decode(message, cast("type[StateWanted]", StateWanted | StateOffered))
        except DecodeError:
            return None
        if isinstance(value, StateWanted):
            try:
                return self._offer(value)
            except (DecodeError, StorageError):
                return None  # a full or damaged disk must not let a request stop this node
        offered, request = cast(StateOffered, value), self._request
        if request is None or sender not in request.holders:
            return None
        if (offered.round, offered.root) != (request.round, request.root):
            return None
        if offered.length > self._max_state_bytes():
            return None
        first = request.offers.setdefault(sender, offered)
        return offered if first == offered else None

    def _max_state_bytes(self) -> int:
        if not self._model.ready:
            return 0
        saved = self._model.saved()
        frozen = sum(spec.size for spec in saved.state.layout.frozen)  # may have been unfrozen
        return (os.fstat(saved.file.fileno()).st_size + 8 * frozen) * GROWTH + HEADER_SLACK

    def _offer(self, wanted: StateWanted) -> bytes | None:
        known = self._offers.get(wanted.root)
        if known is None or not self._store.has(known[0]):
            state = self._model.by_root(wanted.root)
            if state is None:
                return None
            data = state.mapped or state.encode()
            known = (self._store.put(data, Round(state.round), transient=True), len(data))
            if isinstance(data, memoryview):
                evict_tensor(torch.frombuffer(data, dtype=torch.uint8))
            self._offers[wanted.root] = known
            if len(self._offers) > OFFERS_KEPT:
                del self._offers[next(iter(self._offers))]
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
            state = AgreedState.load(self._store.path(payload_root), initial_values={})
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
