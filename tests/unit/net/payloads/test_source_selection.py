"""Source selection: a Byzantine holder costs one trial, and no honest holder is given up."""

from __future__ import annotations

import pytest

from torchbft.net.payloads.source_selection import (
    FAIR_RATE,
    FLOOR_RATE,
    MAX_BACKOFF,
    MAX_TRIAL_FACTOR,
    TRIAL_SECONDS,
    SourceSelector,
)
from torchbft.primitives.ids import PeerId

A, B, C = (PeerId(name) for name in "abc")
LARGE = 10**9


def selector(*peers: PeerId) -> SourceSelector:
    sources = SourceSelector()
    sources.add(peers)
    return sources


def choices(
    sources: SourceSelector, now: float, connected: tuple[PeerId, ...] = ()
) -> set[PeerId | None]:
    """Return every holder that may be chosen. Ties are broken at random."""
    return {sources.choose(now, connected) for _ in range(40)}


def test_untried_then_connected_then_fastest_holders_are_preferred() -> None:
    sources = selector(A, B, C)
    assert choices(sources, 0.0) == {A, B, C}
    assert choices(sources, 0.0, (B,)) == {B}
    sources.record_attempt(B, 900e3, 1.0)
    assert choices(sources, 1.0, (B,)) == {A, C}
    sources.record_attempt(A, 100e3, 1.0)
    sources.record_attempt(C, 0.0, 1.0)
    assert choices(sources, 100.0, (C,)) == {B}


def test_a_failing_holder_backs_off_exponentially_and_is_retried() -> None:
    sources, now = selector(A), 0.0
    pauses = []
    for _ in range(12):
        assert sources.choose(now, ()) == A
        sources.record_attempt(A, 0.0, now)
        assert sources.choose(now, ()) is None
        pauses.append(sources.retry_delay(now))
        now += pauses[-1]
    assert pauses[0] < 0.2 < pauses[-1] <= MAX_BACKOFF * 1.25
    assert sources.trial_seconds(A) == TRIAL_SECONDS * 13
    for _ in range(12):
        sources.record_attempt(A, 0.0, now)
    assert sources.trial_seconds(A) == TRIAL_SECONDS * MAX_TRIAL_FACTOR
    sources.record_attempt(A, FLOOR_RATE, now)
    assert (sources.trial_seconds(A), sources.choose(now, ())) == (TRIAL_SECONDS, A)


def test_an_excluded_holder_is_never_chosen_again() -> None:
    sources = selector(A, B)
    sources.exclude(A)
    sources.add([A])
    assert choices(sources, 0.0) == {B}
    sources.exclude(B)
    assert sources.choose(0.0, ()) is None
    assert sources.retry_delay(0.0) == MAX_BACKOFF


@pytest.mark.parametrize(
    ("rate", "remaining", "best", "switches"),
    [
        (1.0, LARGE, 0.0, True),  # a trickle
        (FAIR_RATE - 1, LARGE, 0.0, True),
        (FAIR_RATE, LARGE, 0.0, False),
        (FAIR_RATE, LARGE, 100 * FAIR_RATE, True),  # slow for this network
        (FAIR_RATE / 2, int(FAIR_RATE), 0.0, False),  # nearly done
        (1.0, 2, 0.0, True),  # almost done, but below the floor
    ],
)
def test_a_slow_holder_is_replaced_by_an_untried_one(
    rate: float, remaining: int, best: float, switches: bool
) -> None:
    assert selector(A, B).should_switch(A, rate, remaining, 0.0, best) is switches
    assert not selector(A).should_switch(A, rate, remaining, 0.0, best), "there is no other holder"


def test_a_pusher_that_is_not_a_holder_is_replaced() -> None:
    assert selector(B).should_switch(A, 1.0, LARGE, 0.0, 0.0)
    assert selector(B).trial_seconds(A) == TRIAL_SECONDS


def test_a_measured_holder_must_be_twice_as_fast_to_take_over() -> None:
    sources = selector(A, B)
    sources.record_attempt(B, 400e3, 0.0)
    assert not sources.should_switch(A, 200e3, LARGE, 0.0, 0.0)
    assert sources.should_switch(A, 199e3, LARGE, 0.0, 0.0)
    sources.record_attempt(B, 0.0, 0.0)
    assert not sources.should_switch(A, FLOOR_RATE, LARGE, 100.0, 0.0)
    assert not sources.should_switch(A, FLOOR_RATE - 1, LARGE, 0.0, 0.0), "B is backing off"
    assert sources.should_switch(A, FLOOR_RATE - 1, LARGE, 100.0, 0.0)


@pytest.mark.parametrize("attackers", [1, 21])
def test_byzantine_holders_cost_a_few_trials_each(attackers: int) -> None:
    """Attackers trickle, or are fast only in their first trial. The honest rate is 0.5 MB/s."""
    honest = PeerId("honest")
    names = [PeerId(f"byzantine-{i}") for i in range(attackers)]
    sources, now, remaining, seen = selector(honest, *names), 0.0, 20_000_000, set[PeerId]()
    while remaining > 0:
        peer = sources.choose(now, names)
        if peer is None:
            now += sources.retry_delay(now)
            continue
        while True:
            first, seconds = peer not in seen, sources.trial_seconds(peer)
            seen.add(peer)
            fast = first and peer.endswith(("0", "2", "4", "6", "8"))
            rate = 5e5 if peer == honest else 9e5 if fast else 10.0
            now, remaining = now + seconds, remaining - int(rate * seconds)
            if remaining <= 0 or sources.should_switch(peer, rate, remaining, now, 0.0):
                sources.record_attempt(peer, rate, now)
                break
    alone = 20_000_000 / 5e5
    assert now <= alone + (2 * attackers + 2) * TRIAL_SECONDS
