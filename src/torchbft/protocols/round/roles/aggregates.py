"""Get each round's aggregate from the validators to the light members.

- Upon its own aggregate, a validator offers its payload root and length to everyone.
- Upon equal offers from validators with more than f_W power, one of which is honest, a light
  member fetches that payload from them.
- While it lacks an aggregate that it needs, it asks the validators to repeat their offers.

Offers are neither signed nor stored. The state that results is compared with the signed root like
any other. See ``docs/protocol/network.md``, "Light members".
"""

from __future__ import annotations

from collections.abc import Sequence

from torchbft.primitives.effects import Broadcast, Effect, Received, Send
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.ids import PeerId, Round
from torchbft.primitives.wire import Bytes32, Count, Wire, decode, encode
from torchbft.protocols.round.ledger.rules import has_light_members
from torchbft.protocols.round.ledger.state import LedgerState, RoundState
from torchbft.protocols.round.roles.context import RoundContext
from torchbft.protocols.round.roles.interface import AggregateStored, FetchAggregate

SERVED_ROUNDS = 6
"""A validator keeps the aggregates of this many rounds before the current one."""

REQUEST_SECONDS = 1.0
"""The interval between a light member's requests."""


class AggregateOffer(Wire, frozen=True, tag="aggregate"):
    """The sender holds the aggregate of a round as the payload with this root and length."""

    round: Count
    root: Bytes32
    length: Count


class AggregateRequest(Wire, frozen=True, tag="aggregates"):
    """The sender asks for the offers of the rounds from ``first`` on."""

    first: Count


def decode_message(message: bytes) -> AggregateOffer | AggregateRequest | None:
    """Decode an offer or a request, or return None for any other message."""
    try:
        return decode(message, AggregateOffer | AggregateRequest, limit=128)  # type: ignore[arg-type]
    except DecodeError:
        return None


class AggregateExchange:
    """Offers the aggregates that this peer computed, and fetches those that it needs."""

    def __init__(self, ctx: RoundContext) -> None:
        self._ctx = ctx
        self._held: dict[int, AggregateOffer] = {}
        self._offers: dict[int, dict[PeerId, AggregateOffer]] = {}
        """By round, the first offer of each validator."""
        self._fetching: dict[int, tuple[AggregateOffer, tuple[PeerId, ...]]] = {}
        self._request_at: float | None = None

    def held(self, number: int) -> bytes | None:
        """Return the payload root of a round's aggregate, if this peer has stored it."""
        return self._held[number].root if number in self._held else None

    def fetched(self, number: int) -> list[bytes]:
        """Return the payload root of a round's aggregate, if it is being fetched."""
        return [self._fetching[number][0].root] if number in self._fetching else []

    def on_stored(self, event: AggregateStored) -> list[Effect]:
        """Note an aggregate, and offer it if this peer computed it."""
        offer = self._held[event.round] = AggregateOffer(event.round, event.root, event.length)
        return [] if event.round in self._fetching else [Broadcast(encode(offer))]

    def on_message(self, event: Received, state: LedgerState) -> list[Effect]:
        """Note an offer or answer a request. Any other message is ignored."""
        message = decode_message(event.message) if has_light_members(state) else None
        oldest, newest = state.current.number - SERVED_ROUNDS, state.current.number + 1
        if isinstance(message, AggregateRequest):
            served = (x for x in self._held.values() if x.round >= max(message.first, oldest))
            return [Send(event.sender, encode(offer)) for offer in served]
        is_validator = any(known.power({event.sender}) for known in state.rounds)
        if message is not None and is_validator and oldest <= message.round <= newest:
            self._offers.setdefault(message.round, {}).setdefault(event.sender, message)
        return []

    def obtain(self, state: LedgerState, wanted: Sequence[RoundState], now: float) -> list[Effect]:
        """Fetch the aggregates of these decided rounds, and forget the old ones of any other."""
        oldest = state.current.number - SERVED_ROUNDS
        kept = {*range(oldest, state.current.number + 2), *(known.number for known in wanted)}
        for table in (self._held, self._offers, self._fetching):
            for number in table.keys() - kept:
                del table[number]
        missing = [x for x in wanted if x.number not in self._held and x.number >= oldest]
        effects = [effect for known in missing for effect in self._fetch(state, known)]
        if not missing or self._request_at is None:
            self._request_at = now + REQUEST_SECONDS if missing else None
        elif now >= self._request_at:
            self._request_at, request = now + REQUEST_SECONDS, AggregateRequest(missing[0].number)
            others = (x.name for x in state.current.validators if x.name != self._ctx.me)
            effects += [Send(PeerId(name), encode(request)) for name in others]
        self._ctx.wake_at(self._request_at)
        return effects

    def _fetch(self, state: LedgerState, decided: RoundState) -> list[Effect]:
        """Start a download once an offer is vouched for, and add the holders that follow."""
        offers, fetching = self._offers.get(decided.number, {}), self._fetching.get(decided.number)
        for offer in [fetching[0]] if fetching else dict.fromkeys(offers.values()):
            holders = tuple(sorted(name for name, own in offers.items() if own == offer))
            is_vouched = any(x.power({*holders}) > x.voting.f for x in state.rounds)
            if is_vouched and (offer, holders) != fetching:
                self._fetching[decided.number] = offer, holders
                return [FetchAggregate(Round(offer.round), offer.root, offer.length, holders)]
        return []
