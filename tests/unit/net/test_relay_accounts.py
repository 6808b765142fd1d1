"""Whoever floods a relay loses its own connections."""

import pytest

from torchbft.net.relay.accounts import ANONYMOUS, RelayAccounts

HONEST = [("a", "run", member) for member in "abc" for _ in range(8)]
FLOODS = {
    "anonymous": lambda number: ANONYMOUS,
    "a member's guests": lambda number: ("a", "run", "d", "guests", number),
    "another founder's runs": lambda number: ("d", number, number),
    "the founder's runs": lambda number: ("a", number, number),
    "the founder's large run": lambda number: ("a", "invented", number),
}


@pytest.mark.parametrize("flood", FLOODS)
def test_members_keep_their_connections_and_get_new_ones(flood):
    accounts = RelayAccounts(64)
    owners = [*HONEST[::2], *map(FLOODS[flood], range(300)), *HONEST[1::2]]
    evicted = {accounts.charge(*entry) for entry in enumerate(owners)} - {None}
    assert len(evicted) == len(owners) - 64
    assert not any(owners[number] in HONEST for number in evicted)
    for number in range(len(owners)):
        accounts.release(number)
    assert not accounts._loads
