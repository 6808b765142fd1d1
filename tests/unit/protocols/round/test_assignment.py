"""Sample assignment: every sample once per pass, from the ledger's randomness."""

import itertools
from collections import Counter

import pytest

from torchbft.primitives.digests import sha256
from torchbft.protocols.round.ledger.assignment import (
    Cursor,
    Slice,
    assign_samples,
    genesis_beacon,
    mix_beacon,
    pass_key,
    sample_indices,
)

RUN = b"r" * 32
BEACON = genesis_beacon(b"s" * 32, RUN)
NAMES = ("a", "b", "c", "d")


def start() -> Cursor:
    return Cursor(pass_key(BEACON, RUN, 0), 0, 0)


@pytest.mark.parametrize("samples", [*range(1, 40), 1000, 1347, 1797, 4096, 4097])
def test_a_pass_is_a_permutation(samples: int) -> None:
    whole = sample_indices(Slice(pass_key(BEACON, RUN, 0), 0, samples, 0, samples))
    assert sorted(whole) == list(range(samples))
    assert samples < 15 or whole != sorted(whole)


def test_passes_and_runs_are_permuted_differently() -> None:
    keys = {pass_key(BEACON, RUN, 0), pass_key(BEACON, RUN, 1), pass_key(BEACON, b"q" * 32, 0)}
    orders = {tuple(sample_indices(Slice(key, 0, 100, 0, 100))) for key in keys}
    assert len(orders) == 3


def test_a_permutation_leaves_no_visible_structure() -> None:
    """Fixed points and ascents of a random permutation: about 1, and about half."""
    samples = 4000
    order = sample_indices(Slice(pass_key(BEACON, RUN, 0), 0, samples, 0, samples))
    assert sum(i == p for i, p in enumerate(order)) <= 8
    ascents = sum(a < b for a, b in itertools.pairwise(order))
    assert abs(ascents - samples / 2) < 5 * (samples / 12) ** 0.5


def test_neighbouring_positions_are_sent_apart_on_both_sides_of_the_pair() -> None:
    """Chi-square of the quotient and the remainder by a side: 63 degrees of freedom each."""
    samples, side = 4096, 64
    order = sample_indices(Slice(pass_key(BEACON, RUN, 0), 0, samples, 0, samples))
    for part in ([p // side for p in order], [p % side for p in order]):
        steps = Counter((b - a) % side for a, b in itertools.pairwise(part))
        expected = (samples - 1) / side
        assert sum((steps[s] - expected) ** 2 / expected for s in range(side)) < 63 + 5 * 126**0.5


def test_a_slice_of_a_huge_dataset_is_computed_without_the_rest() -> None:
    part = Slice(pass_key(BEACON, RUN, 0), 0, 2**40 + 7, 2**39, 64)
    found = sample_indices(part)
    assert len(set(found)) == 64
    assert all(0 <= p < 2**40 + 7 for p in found)


def assigned(rounds: int, *, samples: int, size: int, lost: frozenset[str] = frozenset()):
    """Assign samples for some rounds in which the updates of ``lost`` are never accepted."""
    cursor, requeue, counted = start(), (), []
    for number in range(rounds):
        beacon = sha256("test/beacon", bytes([number]))
        given, cursor, requeue = assign_samples(
            NAMES,
            cursor,
            requeue,
            size=size,
            samples=samples,
            beacon=beacon,
            run_id=RUN,
        )
        requeue += tuple(s for n, s in given if n in lost)
        counted += [s for n, s in given if n not in lost]
    return counted, requeue


def consumed(assignments: list) -> list[tuple[int, int]]:
    return [
        (part.pass_index, p)
        for assignment in assignments
        for part in assignment
        for p in sample_indices(part)
    ]


def test_no_sample_is_counted_twice_and_none_is_left_out() -> None:
    counted, requeue = assigned(5, samples=200, size=10)
    assert not requeue
    assert sorted(consumed(counted)) == [(0, p) for p in range(200)]


def test_assignments_that_were_not_accepted_are_handed_out_again() -> None:
    counted, requeue = assigned(9, samples=200, size=10, lost=frozenset({"b"}))
    found = consumed(counted) + consumed(list(requeue))
    assert len(found) == len(set(found))
    assert len(requeue) == 1
    assert {p for index, p in found if index == 0} == set(range(200))


def test_an_assignment_can_span_two_passes() -> None:
    counted, _ = assigned(3, samples=25, size=10)
    assert sorted(consumed(counted)) == sorted(
        [(i, p) for i in range(4) for p in range(25)]
        + [part for part in consumed(counted) if part[0] == 4]
    )
    assert sum(part.count for assignment in counted for part in assignment) == 120


def test_the_beacon_decides_who_gets_which_assignment() -> None:
    def first(beacon: bytes) -> str:
        given, _, _ = assign_samples(
            NAMES, start(), (), size=10, samples=500, beacon=beacon, run_id=RUN
        )
        return next(name for name, assignment in given if assignment[0].start == 0)

    assert {first(bytes([i]) * 32) for i in range(40)} == set(NAMES)


def test_the_beacon_mixes_secrets_in_author_order_or_falls_back() -> None:
    secrets = [("b", b"2" * 32), ("a", b"1" * 32)]
    mixed = mix_beacon(BEACON, secrets, 2)
    assert mixed == mix_beacon(BEACON, secrets[::-1], 2)
    assert mixed != mix_beacon(BEACON, [("a", b"2" * 32), ("b", b"1" * 32)], 2)
    few = mix_beacon(BEACON, secrets, 3)
    assert few == mix_beacon(BEACON, [], 1) != mixed
