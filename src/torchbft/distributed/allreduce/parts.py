"""Tracks which tensor parts of one call the host holds, and fetches the missing ones."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from torchbft.distributed.allreduce import availability, slices
from torchbft.distributed.allreduce.interface import FetchPart
from torchbft.distributed.allreduce.member import LocalMember
from torchbft.distributed.allreduce.messages import HoldStatus
from torchbft.distributed.allreduce.reveals import RevealExchange
from torchbft.distributed.allreduce.state import Call, PartId
from torchbft.primitives.effects import Effect
from torchbft.primitives.ids import PeerId


class PartTracker:
    """The parts of contributions, and slices of the result, that are available locally.

    Attributes:
        stored: For each digest that the host holds, whether the part may enter the result.
        window_seconds: The timeout of each window, including the tensor's transfer time.
    """

    def __init__(self, member: LocalMember, reveals: RevealExchange) -> None:
        self._member, self._reveals = member, reveals
        self.stored: dict[bytes, bool] = {}
        self.window_seconds = 0.0
        self._looked_up: dict[bytes, tuple[int, bool, int]] = {}
        self._requested_from: dict[bytes, tuple[PeerId, ...]] = {}

    def holds(self, parts: Iterable[PartId]) -> bool:
        """Return whether all of these parts are stored."""
        leaves = self._reveals.leaves
        return all(name in leaves and leaves[name][part] in self.stored for name, part in parts)

    def has_invalid(self, parts: Iterable[PartId]) -> bool:
        """Return whether any of these parts is stored and must not enter a result."""
        leaves = self._reveals.leaves
        digests = (leaves[author][part] for author, part in parts if author in leaves)
        return not all(self.stored.get(digest, True) for digest in digests)

    def status(self, author: PeerId, indices: Iterable[int]) -> HoldStatus:
        """Return what to report in a hold window about these parts of one author."""
        if author not in self._reveals.leaves:
            is_mismatched = author in self._reveals.mismatched
            return HoldStatus.BAD_REVEAL if is_mismatched else HoldStatus.NOTHING
        parts = [(author, index) for index in indices]
        if not self.holds(parts):
            return HoldStatus.REVEALED
        return HoldStatus.INVALID if self.has_invalid(parts) else HoldStatus.HELD

    def fetch(self, call: Call, parts: Iterable[PartId]) -> list[Effect]:
        """Request missing parts from their authors and from members that reported holding them.

        An attacker that can predict another member's tensor may commit to the same digest and not
        serve it, so all authors of a digest are asked.
        """
        effects: list[Effect] = []
        state, leaves = self._member.state, self._reveals.leaves
        for author, part in parts:
            if author in leaves and self._needs_lookup(call, digest := leaves[author][part]):
                authors = self._reveals.authors.get(digest, (author,))
                holders = [p for a in authors for p in availability.holders(state, call, (a, part))]
                effects += self._request(call, part, digest, holders)
        return effects

    def result_digests(self, call: Call) -> dict[int, bytes]:
        """Return the digests of the result slices that this member's caller receives."""
        if call.parts == 1:
            return {}
        is_scatter = call.agreed_spec.collective == "reduce_scatter"
        own = self._member.group.names.index(self._member.name)
        wanted = (own,) if is_scatter else range(call.parts)
        return {part: call.result_claim(part).body for part in wanted}

    def fetch_results(self, call: Call) -> list[Effect]:
        """Request the missing slices of the result."""
        effects: list[Effect] = []
        for part, digest in self.result_digests(call).items():
            if self._needs_lookup(call, digest):
                effects += self._request(call, part, digest, slices.result_holders(call, part))
        return effects

    def fetch_from(
        self, call: Call, digests: Iterable[bytes], holders: Sequence[PeerId]
    ) -> list[Effect]:
        """Request the missing ones of these parts. A digest ends with the index of its part."""
        missing = (digest for digest in digests if digest not in self.stored)
        return [effect for x in missing for effect in self._request(call, x[-1], x, holders)]

    def _needs_lookup(self, call: Call, digest: bytes) -> bool:
        """Return True once per window and new author of a missing digest: each can add holders."""
        known = call.index, call.over, len(self._reveals.authors.get(digest, ()))
        if digest in self.stored or self._looked_up.get(digest) == known:
            return False
        self._looked_up[digest] = known
        return True

    def _request(
        self, call: Call, part: int, digest: bytes, holders: Iterable[PeerId]
    ) -> list[Effect]:
        others = tuple(dict.fromkeys(peer for peer in holders if peer != self._member.name))
        if self._requested_from.get(digest) == others:
            return []
        self._requested_from[digest] = others
        return [FetchPart(call.number, part, digest, others, self.window_seconds)]
