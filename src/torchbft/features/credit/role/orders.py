"""The staking role: carry out the operator's orders, and attest the contract's events."""

from __future__ import annotations

from torchbft.features.credit.interface import (
    ChainEventsSeen,
    SetStakeOrders,
    StakeOrderEnded,
)
from torchbft.features.credit.ledger import grants, staking
from torchbft.features.credit.ledger.bridge import next_chain_event, stake_state
from torchbft.features.credit.ledger.claims import Seat, StakeOrder
from torchbft.features.credit.ledger.records import ChainEvent
from torchbft.features.credit.ledger.statements import (
    DepositVote,
    PublishToken,
    SeatRequest,
    SetStake,
)
from torchbft.primitives.effects import Effect
from torchbft.protocols.round.ledger.membership.succession import pending_changes
from torchbft.protocols.round.ledger.membership.votes import is_in_force
from torchbft.protocols.round.ledger.state import LedgerState, RoundPhase
from torchbft.protocols.round.roles.context import RoundContext
from torchbft.protocols.round.roles.contributor import Contributor
from torchbft.protocols.round.roles.feature_role import FeatureRole
from torchbft.protocols.round.roles.interface import StateAdvanced


class StakingRole(FeatureRole):
    """Signs a statement for each open order and chain event, again in each round until it is done.

    Every order names a result and not a change, so repeating it after a crash is harmless.
    """

    inputs = (ChainEventsSeen, SetStakeOrders)

    def __init__(self, ctx: RoundContext, contributor: Contributor) -> None:
        super().__init__(ctx, contributor)
        self._orders: list[StakeOrder] = []
        self._events: tuple[ChainEvent, ...] = ()
        self._seen: LedgerState | None = None

    def on_input(
        self, event: ChainEventsSeen | SetStakeOrders, state: LedgerState, now: float
    ) -> list[Effect]:
        """Replace the orders or the chain events."""
        self._seen = None
        if isinstance(event, ChainEventsSeen):
            self._events = event.events
        else:
            self._orders = list(event.orders)
        return []

    def step(self, state: LedgerState, applied: StateAdvanced | None, now: float) -> list[Effect]:
        """Sign what is due, and report the orders that have ended."""
        is_member = state.current.member(self._ctx.me) is not None
        is_over = state.phase == RoundPhase.FINISHED
        if state is self._seen or is_over or not is_member:
            return []
        ctx, self._seen = self._ctx, state
        due = sorted(self._orders, key=lambda order: isinstance(order, Seat))[: staking.MAX_RELAYS]
        effects = [effect for order in due for effect in self._carry_out(state, order)]
        first = next_chain_event(state)
        for event in self._events if ctx.is_validator(state.current) else ():
            if first <= event.index < first + staking.DEPOSIT_WINDOW:
                effects += ctx.log.sign(DepositVote(*ctx.header(state.current.number), event))
        return effects

    def _carry_out(self, state: LedgerState, order: StakeOrder) -> list[Effect]:
        header, error = self._ctx.header(state.current.number), None
        if not self._is_done(state, order):
            statement: SeatRequest | PublishToken | SetStake
            if isinstance(order, Seat):
                statement = SeatRequest(*header, order.claim, order.sponsored)
                error = staking.seat_error(statement, state) or staking.applicant_error(
                    statement, state
                )
            elif isinstance(order, bytes):
                statement = PublishToken(*header, order)
                error = grants.token_error(statement, state)
            else:
                statement = SetStake(*header, order)
                error = staking.target_error(statement, state)
            if error is None:
                return self._ctx.log.sign(statement)
        self._orders.remove(order)
        return [StakeOrderEnded(order, error or "")]

    def _is_done(self, state: LedgerState, order: StakeOrder) -> bool:
        stake, me = stake_state(state), self._ctx.me
        if isinstance(order, Seat):
            admit = order.claim.admit
            is_waiting = admit in stake.queue or admit in pending_changes(state)
            return admit is not None and (is_waiting or is_in_force(state, admit))
        if isinstance(order, bytes):
            own = grants.public_tokens(state).get(me)
            return own == order if order else own is None and grants.has_revoked(state, me)
        if order == 0:
            return me in staking.leaver_names(state)
        return stake.funds.get(staking.identity_of(state, me)).stake == order
