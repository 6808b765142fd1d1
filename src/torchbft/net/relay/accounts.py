"""Divide a relay's connections, so that nobody can crowd out those it has not brought.

An *account* is a path: a founder, one of its runs, a member of that run, and then whoever that
member has vouched for. A full relay follows one such path, and closes its oldest connection. At
each step it takes the branch with the most connections. A founder can invent runs, so among those
it takes the oldest that has more than all newer ones together.
"""

from __future__ import annotations

from collections import Counter

Account = tuple[bytes, ...]
ANONYMOUS: Account = ()
"""The account of the connections that have not shown a right to be served."""
ANONYMOUS_SHARE, LEAST_ANONYMOUS = 1 / 8, 4
"""What they keep of a full relay. Every connection begins as one of them."""

_RUN_DEPTH = 1


class RelayAccounts[Connection]:
    """The accounts of at most ``limit`` connections."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._owners: dict[Connection, Account] = {}
        """Oldest first."""
        self._loads = Counter[Account]()
        """The connections under each path that has any."""

    def load(self, account: Account) -> list[int]:
        """Return the connections under each step of a path. The least loaded one is the safest."""
        return [self._loads[path] for path in _prefixes(account)]

    def charge(self, connection: Connection, account: Account) -> Connection | None:
        """Put a connection on an account. If the relay is now too full, return the one to close."""
        self.release(connection)
        self._owners[connection] = account
        self._loads.update(_prefixes(account))
        if len(self._owners) <= self._limit:
            return None
        loser = self._losing_account()
        oldest = next(held for held, owner in self._owners.items() if owner == loser)
        self.release(oldest)
        return oldest

    def release(self, connection: Connection) -> None:
        """Forget a connection, if it is known."""
        for path in _prefixes(self._owners.pop(connection, ANONYMOUS)):
            self._loads[path] -= 1
            if not self._loads[path]:
                del self._loads[path]

    def _losing_account(self) -> Account:
        accounts = [account for account in self._owners.values() if account != ANONYMOUS]
        anonymous = len(self._owners) - len(accounts)
        if not accounts or anonymous > max(ANONYMOUS_SHARE * self._limit, LEAST_ANONYMOUS):
            return ANONYMOUS
        depth = 0
        while len(set(accounts)) > 1:
            branches = Counter(account[: depth + 1] for account in accounts)
            branch = _losing_run(branches) if depth == _RUN_DEPTH else branches.most_common(1)[0][0]
            accounts = [account for account in accounts if account[: depth + 1] == branch]
            depth += 1
        return accounts[0]


def _losing_run(runs: Counter[Account]) -> Account:
    newer = runs.total()
    for run, count in runs.items():
        newer -= count
        if count > newer:
            return run
    raise AssertionError("the newest run has a connection")


def _prefixes(account: Account) -> list[Account]:
    return [account[: depth + 1] for depth in range(len(account))]
