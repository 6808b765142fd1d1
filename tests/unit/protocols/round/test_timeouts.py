"""Adaptive timeouts: measurements, floors, payload sizes and void rounds."""

import pytest

from torchbft.primitives.runspec import Timing
from torchbft.protocols.round.roles.timeouts import (
    MAX_DOUBLINGS,
    MAX_SECONDS,
    RECENT_ROUNDS,
    SLOWEST_LINK,
    TRANSFER_GRACE,
    UNMEASURED,
    AdaptiveTimeouts,
)

TIMING = Timing(
    commit_floor=2.0, open_floor=1.0, attest_floor=1.0, root_floor=5.0, first_round=60.0, factor=3.0
)


def test_the_timeout_is_a_multiple_of_the_n_minus_f_th_arrival() -> None:
    timeouts = AdaptiveTimeouts(TIMING)
    timeouts.observe("commit", [9.0, 1.0, 2.0, 500.0], 3, 500.0)
    assert timeouts.timeout("commit") == 3 * 9.0


def test_a_byzantine_straggler_does_not_stretch_the_timeout() -> None:
    slow, fast = AdaptiveTimeouts(TIMING), AdaptiveTimeouts(TIMING)
    slow.observe("commit", [4.0, 5.0, 6.0, 1e6], 3, 10.0)
    fast.observe("commit", [4.0, 5.0, 6.0], 3, 10.0)
    assert slow.timeout("commit") == fast.timeout("commit") == 18.0


def test_floors_grow_with_bytes() -> None:
    timeouts = AdaptiveTimeouts(TIMING)
    timeouts.observe("attest", [0.0] * 4, 3, 0.0)
    assert timeouts.timeout("attest") == 1.0
    size = 758_000_000
    assert timeouts.timeout("attest", size=size) == 1.0 + size / SLOWEST_LINK


def test_a_large_update_gets_enough_time_on_a_slow_link() -> None:
    """758 MB at 10 Mbit/s take 606 s."""
    timeouts = AdaptiveTimeouts(TIMING)
    assert timeouts.timeout("attest", size=758_000_000) > 606


def test_payloads_of_a_7b_model_get_their_time_on_the_slowest_link() -> None:
    size = 64 * 28 * 10**9
    assert AdaptiveTimeouts(TIMING).timeout("attest", size=size) > size / SLOWEST_LINK


def test_a_withheld_large_payload_is_awaited_in_proportion_to_the_others() -> None:
    timeouts, size = AdaptiveTimeouts(TIMING), 4 * 28 * 10**9
    timeouts.observe("attest", [0.0] * 4, 3, 0.0)

    def timeout(*arrivals: float) -> float:
        return timeouts.timeout("attest", size=size, arrivals=arrivals, quorum=3) - 1.0

    assert timeout(0.0, 60.0) == size / SLOWEST_LINK
    assert timeout(0.0, 1.0, 2.0) == TRANSFER_GRACE
    assert timeout(0.0, 60.0, 90.0) == 3 * 90.0
    assert timeout(0.0, 60.0, 9000.0) == 3 * 9000.0


def test_timeouts_double_after_each_void_round_until_one_is_decided() -> None:
    timeouts = AdaptiveTimeouts(TIMING)
    timeouts.observe("commit", [4.0] * 4, 3, 4.0)
    for k in range(1, MAX_DOUBLINGS + 3):
        timeouts.round_ended(void=True)
        assert timeouts.timeout("commit") == 12.0 * 2 ** min(k, MAX_DOUBLINGS)
    timeouts.round_ended(void=False)
    assert timeouts.timeout("commit") == 12.0


def test_a_window_with_too_few_arrivals_is_twice_as_long_next_time() -> None:
    timeouts = AdaptiveTimeouts(TIMING)
    timeouts.observe("open", [0.1, 0.1], 3, 4.0)
    assert timeouts.timeout("open") == 8.0


def test_a_slow_period_is_forgotten() -> None:
    timeouts = AdaptiveTimeouts(TIMING)
    timeouts.observe("commit", [400.0] * 4, 3, 400.0)
    for _ in range(RECENT_ROUNDS):
        timeouts.observe("commit", [1.0] * 4, 3, 1.0)
    assert timeouts.timeout("commit") == 3.0


def test_the_first_n_minus_f_arrivals_set_an_unmeasured_timeout() -> None:
    timeouts = AdaptiveTimeouts(TIMING)
    assert timeouts.timeout("commit") == 60.0
    assert timeouts.timeout("commit", arrivals=[5.0, 6.0], quorum=3) == 60.0
    assert timeouts.timeout("commit", arrivals=[5.0, 6.0, 7.0], quorum=3) == 21.0
    assert timeouts.timeout("open") == UNMEASURED * TIMING.open_floor


@pytest.mark.parametrize("size", [0, 2**62])
def test_no_timeout_exceeds_the_maximum(size: int) -> None:
    timeouts = AdaptiveTimeouts(TIMING)
    for _ in range(24):
        timeouts.observe("root", [1e9], 1, 1e9)
    assert timeouts.timeout("root", size=size) == MAX_SECONDS


def test_a_timeout_grown_by_void_rounds_is_measured_in_the_next_decided_round() -> None:
    timeouts = AdaptiveTimeouts(TIMING)
    for _ in range(3):
        timeouts.round_ended(void=True)
        timeouts.timeout("attest")
    timeouts.round_ended(void=False)
    timeouts.observe("attest", [20.0] * 4, 3, 20.0)
    assert timeouts.timeout("attest") == 60.0


def test_an_outage_at_most_doubles_the_timeout() -> None:
    """A window stays open while more than f members are away. That must not become the norm."""
    timeouts = AdaptiveTimeouts(TIMING)
    timeouts.observe("commit", [4.0] * 4, 3, 4.0)
    timeouts.observe("commit", [4.0, 4.0, 3000.0], 3, 3000.0)
    assert timeouts.timeout("commit") == 24.0
