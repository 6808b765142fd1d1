"""No holder delays a decided payload for long. Time is virtual."""

import pytest

from torchbft.net.payloads.source_selection import DecidedSelector, SourceSelector
from torchbft.primitives.runspec import Timing

HONEST_RATE = 12e6


def decided():
    return DecidedSelector(SourceSelector())


def honest(remaining):
    return HONEST_RATE


def transfer(sources, size, holders, latency=0.0):
    """Return the seconds and the switches of a download that starts with the first holder."""
    sources.add(range(len(holders)))
    now = peer = switches = 0
    wait = latency
    while now < 1e5:
        seconds = sources.trial_seconds(peer)
        rate = holders[peer](size)
        received = rate * max(seconds - wait, 0)
        if received >= size:
            return now + wait + size / rate, switches
        now += seconds
        size -= received
        wait = max(wait - seconds, 0)
        if sources.should_switch(peer, received / seconds, size, now, HONEST_RATE):
            sources.record_attempt(peer, received / seconds, now)
            peer = sources.choose(now, ())
            switches += 1
            wait = latency
    raise AssertionError("the download does not end")


@pytest.mark.parametrize("size", [1e3, 1e5, 2e6, 3e7])
def test_no_sender_costs_a_commit_window(size):
    attackers = [lambda left, rate=33e3 * 1.2**power: rate for power in range(36)]
    attackers += [lambda left: 0, lambda left: left * 1.1, lambda left: max(left * 1.1, 33e3)]

    def worst_delay(selector):
        seconds = max(transfer(selector(), size, [x, honest, honest])[0] for x in attackers)
        return seconds - size / HONEST_RATE

    assert worst_delay(decided) < Timing().commit_floor < worst_delay(SourceSelector)


@pytest.mark.parametrize("f", [1, 2, 5])
@pytest.mark.parametrize("rate", [1.1e6, 0.6 * HONEST_RATE])
def test_a_large_payload_arrives_at_an_honest_rate(f, rate):
    holders = [lambda left: rate] * f + [honest] * (f + 1)
    assert transfer(decided(), 1000 * HONEST_RATE, holders)[0] < 1100
    assert transfer(SourceSelector(), 1000 * HONEST_RATE, holders)[0] > 1600


@pytest.mark.parametrize(("size", "most"), [(9e5, 0), (5e6, 1), (1e9, 2)])
def test_equally_slow_holders_are_rarely_replaced(size, most):
    assert transfer(decided(), size, [lambda left: 1e6] * 3)[1] <= most


def test_trials_grow_beyond_the_latency():
    assert transfer(decided(), 1e5, [honest] * 40, latency=0.6)[1] == 2


def test_only_exclusions_outlast_the_decision():
    earlier = SourceSelector()
    earlier.add("ab")
    earlier.exclude("a")
    earlier.record_attempt("b", 0.0, 0.0)
    assert earlier.choose(0.0, "a") is None
    sources = DecidedSelector(earlier)
    sources.add("ab")
    assert sources.choose(0.0, "a") == "b"
