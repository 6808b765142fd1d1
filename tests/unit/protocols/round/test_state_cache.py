"""The cache of queries about a ledger's state, which all threads of a process share."""

import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from torchbft.protocols.round.ledger.state import CACHED_STATES, cache_by_identity


@pytest.fixture
def frequent_switches():
    usual = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    yield
    sys.setswitchinterval(usual)


def test_only_the_most_recent_objects_are_cached():
    computed = []
    query = cache_by_identity(computed.append)
    oldest, *recent = states = [[] for _ in range(CACHED_STATES + 1)]
    for state in (*states, *recent, oldest):
        query(state)
    assert [*map(id, computed)] == [*map(id, (*states, oldest))]


@pytest.mark.usefixtures("frequent_switches")
def test_threads_that_read_different_ledgers_get_their_own_answers():
    query = cache_by_identity(sum)

    def read(reader):
        return all(query([reader, number]) == reader + number for number in range(50_000))

    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(read, range(4)))
