"""The node's part of stake: the operator's orders, and applications with a public token."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from typing import Any

from torchbft.features.credit.interface import SetStakeOrders, StakeOrderEnded
from torchbft.features.credit.ledger import grants, staking
from torchbft.features.credit.ledger.bridge import stake_state
from torchbft.features.credit.ledger.claims import Seat
from torchbft.features.credit.ledger.records import SeatClaim
from torchbft.features.credit.ledger.statements import SeatRequest
from torchbft.features.credit.storage import end_order, load_orders, save_order
from torchbft.net.metering import TokenBucket
from torchbft.node.context import NodeContext
from torchbft.node.feature_service import FeatureService
from torchbft.node.invitations.handler import Query
from torchbft.primitives import wire
from torchbft.primitives.errors import ConfigError, DecodeError, StorageError
from torchbft.protocols.peer import BlockCommitted
from torchbft.protocols.round.ledger.membership.succession import pending_changes
from torchbft.protocols.round.ledger.membership.votes import is_in_force
from torchbft.protocols.round.ledger.state import RoundPhase

APPLICATIONS_RATE, APPLICATIONS_BURST = 0.1, 8.0
"""The applications with a public token that one validator relays, per second and at once."""


class StakeService(FeatureService):
    """Connects the staking role to the peer directory, and to applicants."""

    def __init__(self, node: NodeContext) -> None:
        super().__init__(node)
        self._applications = TokenBucket(APPLICATIONS_RATE, APPLICATIONS_BURST)

    def handlers(self) -> Mapping[type, Callable[[Any], None]]:
        return {StakeOrderEnded: self.on_order_ended}

    def reload(self) -> None:
        """Give the machine the operator's open orders."""
        if orders := load_orders(self._node.folder):
            self._node.effects.feed(SetStakeOrders(orders))

    def on_block(self, block: BlockCommitted) -> None:
        """Answer the order to leave if this member has left, before the node exits.

        One block can record the order, end the round and remove the member. The staking role acts
        only for members, so it never sees that order carried out.
        """
        node = self._node
        member = node.state.member(node.me)
        if member is not None and member.left and 0 in load_orders(node.folder):
            self.on_order_ended(StakeOrderEnded(0, ""))
            node.effects.feed(SetStakeOrders(load_orders(node.folder)))

    def on_order_ended(self, effect: StakeOrderEnded) -> None:
        """Log the result of an order, and leave it for ``torchbft stake`` to read."""
        order = effect.order
        if isinstance(order, Seat):
            what = f"application of {order.claim.admit.name if order.claim.admit else 'nobody'}"
        elif isinstance(order, bytes):
            what = "public token" if order else "revocation of the public token"
        else:
            what = f"stake of {order} units"
        if effect.error:
            self._node.notice(f"{what}: rejected: {effect.error}", logging.WARNING)
        else:
            self._node.notice(f"{what}: on the ledger")
        try:
            end_order(self._node.folder, order, effect.error)
        except (OSError, StorageError) as error:
            self._node.notice(f"{what}: cannot record the result: {error}", logging.WARNING)

    def is_guest(self, public: bytes) -> bool:
        """Return whether this is the key of a public token, and this member can give grants."""
        state = self._node.state
        return public in grants.public_tokens(state).values() and grants.is_validator(
            state, self._node.me
        )

    def on_guest(self, query: Query) -> str:
        """Relay the guest's application if it is new, and return how far it has come."""
        state = self._node.state
        if state.phase == RoundPhase.FINISHED:
            raise ConfigError("the run has finished", code="run-finished")
        if not query.request:
            return ""
        claim = _read_claim(query.request)
        queue = stake_state(state).queue
        assert claim.admit is not None, "_read_claim has passed"
        if claim.admit in pending_changes(state) or is_in_force(state, claim.admit):
            return ""
        former = state.member(claim.admit.name)
        keys = claim.admit.identity, claim.admit.voting
        if former and former.left and (former.identity, former.voting) == keys:
            hint = "run torchbft join TOKEN in the same directory to apply again"
            raise ConfigError(f"{former.name} has lost its seat", code="seat-ended", hint=hint)
        if claim.admit in queue:
            return (
                f"a seat: place {queue.index(claim.admit) + 1} of {len(queue)} in the queue; the"
                f" run takes {max(1, state.current.f)} on probation at a time"
            )
        return self._relay(Seat(claim, sponsored=False))

    def _relay(self, order: Seat) -> str:
        node = self._node
        state = self._node.state
        request = SeatRequest(0, state.genesis.run_id, 0, 0, node.me, order.claim, sponsored=False)
        if error := staking.seat_error(request, state) or staking.applicant_error(request, state):
            raise ConfigError(f"no seat: {error}", code="not-admissible")
        if order not in load_orders(node.folder):
            if not self._applications.try_spend(1.0, time.monotonic()):
                return "its turn to apply, since others have just done so"
            save_order(node.folder, order)
            self.reload()
        return "the ledger to record the application"


def _read_claim(text: str) -> SeatClaim:
    try:
        claim = wire.decode(bytes.fromhex(text), SeatClaim)
    except ValueError, DecodeError:
        raise ConfigError("the application is malformed", code="invalid-application") from None
    if claim.admit is None or claim.admit.host or claim.admit.port or claim.admit.ledger_port:
        # Otherwise anyone could make all members dial an address of its choice.
        raise ConfigError("an applicant must not name an address", code="invalid-application")
    return claim
