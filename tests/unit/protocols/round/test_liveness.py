"""Which contributors a round waits for."""

import pytest
from msgspec.structs import replace

from round_world import World
from torchbft.protocols.round.ledger.liveness import (
    MAX_RECOVERY_ROUNDS,
    credit_round,
    expected_members,
    update_inactive,
)
from torchbft.protocols.round.ledger.state import LedgerMember
from torchbft.protocols.round.roles.interface import StartTraining
from torchbft.sim.round.harness import RoundHarness, SimulatedTrainer, simulated_run


def members(**absent: int) -> tuple[LedgerMember, ...]:
    return tuple(
        LedgerMember(name, b"i" * 32, b"v" * 32, 1, True, True, absent=count)
        for name, count in sorted(absent.items())
    )


def test_the_longest_absent_become_inactive_first_with_ties_broken_by_name() -> None:
    found = update_inactive(members(a=2, b=5, c=2, d=1, e=0), None, 2)
    assert [member.name for member in found if member.inactive] == ["a", "b"]
    assert expected_members(found) == ("c", "d", "e")
    assert [
        member.name for member in update_inactive(members(a=2, b=2), None, 0) if member.inactive
    ] == []


def test_no_more_than_f_members_are_inactive_at_a_time() -> None:
    first = update_inactive(members(a=2, b=2, c=2), None, 1)
    again = update_inactive(first, None, 1)
    assert [member.name for member in again if member.inactive] == ["a"]
    assert again[0].inactive_count == 1


def test_the_recovery_period_is_capped() -> None:
    flaky = replace(
        members(a=9)[0], inactive=True, inactive_count=30, recovery_rounds=MAX_RECOVERY_ROUNDS - 1
    )
    world = World(4, rounds=3).start()
    world.play_round(0)
    ended = world.state.previous
    member = replace(flaky, name="peer-0")
    assert not update_inactive((member,), ended, 1)[0].inactive


def test_a_decided_round_updates_credit_and_absence() -> None:
    found = credit_round(members(a=1, b=1), {"a"}, set())
    assert [(member.absent, member.credit) for member in found] == [(0, 1), (2, 0)]


def test_after_a_void_round_inactive_members_are_expected_but_convicted_ones_are_not() -> None:
    a, b, c = members(a=0, b=0, c=0)
    found = (a, replace(b, inactive=True), replace(c, convicted=True))
    assert expected_members(found) == ("a",)
    assert expected_members(found, after_void=True) == ("a", "b")


def lost_rounds(version, offset, overlap):
    """Restart a member three times. Return how many rounds it trains in vain after each."""
    run = simulated_run("abcd", rounds=200, version=version)
    run = replace(run, training=replace(run.training, overlap=overlap))
    harness = RoundHarness(run, trainer=SimulatedTrainer(4.0))
    harness.slowness["d"] = 1.1  # so it counts only if the others wait for it
    cluster, decided, trained = harness.cluster, harness.sets.decided, []
    harness.listeners.append(
        lambda peer, x: peer == "d" and isinstance(x, StartTraining) and trained.append(x.round)
    )
    harness.start()
    for _ in range(3):
        cluster.run(20.0)
        cluster.crash("d")
        assert cluster.run(600.0, lambda: "d" not in harness.state.current.expected)
        cluster.run(offset)
        trained.clear()
        harness.start("d")
        assert cluster.run(600.0, lambda: trained and "d" in decided[max(decided)])
        yield max(decided) - trained[0]
    assert harness.violations() == []


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("offset", [0.2, 3.5])
def test_a_restarted_member_counts_again_within_two_rounds(offset, overlap):
    assert max(lost_rounds(7, offset, overlap)) <= 2


def test_before_version_7_each_restart_costs_more_rounds():
    first, second, third = lost_rounds(6, 0.2, overlap=False)
    assert first < second < third
