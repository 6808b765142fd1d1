"""Accounts in integer units: balances, bonded stake, escrow, unbonding and the reward pool.

Units enter only by ``deposit`` and ``fund_pool``. Every other operation moves them, so
``Accounts.total`` always equals ``Accounts.issued``. All functions are pure.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence, Set

from msgspec.structs import replace

from torchbft.primitives.wire import Bytes32, Count, Wire

MAX_UNITS = 2**60
"""The most units that a run may issue, so that every sum is a valid ``Count``."""


class Lot(Wire, frozen=True):
    """Units that become part of the balance once round ``due`` has opened."""

    due: Count
    amount: Count


class Account(Wire, frozen=True):
    """The units of one identity key.

    Attributes:
        address: Its 20-byte address on the chain, or empty.
        balance: Free units. They cannot be slashed.
        stake: Bonded units.
        unbonding: Former stake, which can still be slashed.
        escrow: Recent rewards, which can still be slashed.
        deposited: The total that entered the run through this account.
        earned: The total of its rewards and reporter's shares.
        slashed: The total that it has lost.
    """

    identity: Bytes32
    address: bytes = b""
    balance: Count = 0
    stake: Count = 0
    unbonding: tuple[Lot, ...] = ()
    escrow: tuple[Lot, ...] = ()
    deposited: Count = 0
    earned: Count = 0
    slashed: Count = 0

    @property
    def held(self) -> int:
        """The units that evidence would cost this account."""
        return self.stake + total_of(self.unbonding) + total_of(self.escrow)


class Accounts(Wire, frozen=True):
    """All accounts, sorted by identity, and the units that belong to none.

    Attributes:
        pool: What is left to pay rewards from.
        pool_deposited: The total that entered the pool from outside.
        burned: Slashed units that went to no reporter.
    """

    accounts: tuple[Account, ...] = ()
    pool: Count = 0
    pool_deposited: Count = 0
    burned: Count = 0

    @property
    def issued(self) -> int:
        """All units that have entered the run."""
        return self.pool_deposited + sum(account.deposited for account in self.accounts)

    @property
    def total(self) -> int:
        """All units, wherever they are now."""
        return self.pool + self.burned + sum(a.balance + a.held for a in self.accounts)

    def find(self, identity: bytes) -> Account | None:
        """Return the account of an identity key, if it has one."""
        return next((account for account in self.accounts if account.identity == identity), None)

    def get(self, identity: bytes) -> Account:
        """Return the account of an identity key, or an empty one."""
        return self.find(identity) or Account(identity)

    def put(self, *accounts: Account) -> Accounts:
        """Return a copy with these accounts added or replaced."""
        merged = {account.identity: account for account in (*self.accounts, *accounts)}
        return replace(self, accounts=tuple(merged[identity] for identity in sorted(merged)))


def total_of(lots: Iterable[Lot]) -> int:
    """Return the sum of these lots."""
    return sum(lot.amount for lot in lots)


def _with_lot(lots: tuple[Lot, ...], due: int, amount: int) -> tuple[Lot, ...]:
    if lots and lots[-1].due == due:
        return (*lots[:-1], Lot(due, lots[-1].amount + amount))
    return (*lots, Lot(due, amount)) if amount else lots


def deposit(funds: Accounts, identity: bytes, amount: int) -> Accounts:
    """Issue units into an account's balance."""
    old = funds.get(identity)
    return funds.put(replace(old, balance=old.balance + amount, deposited=old.deposited + amount))


def fund_pool(funds: Accounts, amount: int) -> Accounts:
    """Issue units into the reward pool."""
    return replace(funds, pool=funds.pool + amount, pool_deposited=funds.pool_deposited + amount)


def bond(funds: Accounts, payer: bytes, owner: bytes, amount: int) -> Accounts:
    """Turn up to ``amount`` of the payer's balance into stake of ``owner``."""
    source = funds.get(payer)
    amount = min(amount, source.balance)
    if not amount:
        return funds
    funds = funds.put(replace(source, balance=source.balance - amount))
    target = funds.get(owner)
    return funds.put(replace(target, stake=target.stake + amount))


def unbond(funds: Accounts, identity: bytes, amount: int, due: int) -> Accounts:
    """Start to unbond up to ``amount`` of an account's stake."""
    old = funds.get(identity)
    amount = min(amount, old.stake)
    if not amount:
        return funds
    unbonding = _with_lot(old.unbonding, due, amount)
    return funds.put(replace(old, stake=old.stake - amount, unbonding=unbonding))


def pay(
    funds: Accounts, weights: Mapping[bytes, int], total: int, reward: int, due: int
) -> Accounts:
    """Move ``weight / total`` of a reward from the pool into each account's escrow, rounding down.

    Args:
        funds: The accounts and the pool.
        weights: The weight of each identity.
        total: The weight that would earn the whole reward. Raised to the sum of the weights.
        reward: The reward. A smaller pool pays what it has.
        due: The round in which the escrow is released.

    Example:
        >>> alice, bob = bytes(32), bytes([1] * 32)
        >>> funds = pay(fund_pool(Accounts(), 500), {alice: 3, bob: 1}, 5, reward=100, due=8)
        >>> funds.get(alice).earned, funds.get(bob).earned, funds.pool
        (60, 20, 420)
    """
    reward, total = min(reward, funds.pool), max(total, sum(weights.values()), 1)
    paid, pool = [], funds.pool
    for identity, weight in weights.items():
        if share := reward * weight // total:
            old, pool = funds.get(identity), pool - share
            escrow = _with_lot(old.escrow, due, share)
            paid.append(replace(old, escrow=escrow, earned=old.earned + share))
    return replace(funds.put(*paid), pool=pool)


def release(funds: Accounts, now: int, frozen: Set[bytes]) -> Accounts:
    """Move the escrow and unbonding that are due in round ``now`` into the balances.

    Nothing of the ``frozen`` identities is released.
    """
    released = []
    for old in funds.accounts:
        amount = total_of(lot for lot in (*old.unbonding, *old.escrow) if lot.due <= now)
        if amount and old.identity not in frozen:
            unbonding = tuple(lot for lot in old.unbonding if lot.due > now)
            escrow = tuple(lot for lot in old.escrow if lot.due > now)
            balance = old.balance + amount
            released.append(replace(old, balance=balance, unbonding=unbonding, escrow=escrow))
    return funds.put(*released) if released else funds


def slash(funds: Accounts, identity: bytes, reporters: Sequence[bytes], percent: int) -> Accounts:
    """Take all that an account holds. The reporters share ``percent`` of it; the rest is burned."""
    old = funds.get(identity)
    if not (amount := old.held):
        return funds
    funds = funds.put(replace(old, stake=0, unbonding=(), escrow=(), slashed=old.slashed + amount))
    others = sorted(set(reporters) - {identity})
    share = amount * percent // 100 // max(len(others), 1)
    paid = (
        replace(a, balance=a.balance + share, earned=a.earned + share)
        for a in map(funds.get, others)
    )
    return replace(funds.put(*paid), burned=funds.burned + amount - share * len(others))


def return_escrow(funds: Accounts, identity: bytes) -> Accounts:
    """Return an account's escrow to the pool, as if it had never been earned."""
    old = funds.get(identity)
    if not (amount := total_of(old.escrow)):
        return funds
    funds = funds.put(replace(old, escrow=(), earned=old.earned - amount))
    return replace(funds, pool=funds.pool + amount)


def hand_over(funds: Accounts, identity: bytes, successor: bytes) -> Accounts:
    """Give an account to another identity key, which has none. Its chain address stays."""
    if (account := funds.find(identity)) is None:
        return funds
    others = tuple(other for other in funds.accounts if other is not account)
    return replace(funds, accounts=others).put(replace(account, identity=successor))
