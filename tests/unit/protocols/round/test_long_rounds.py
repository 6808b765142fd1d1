"""Rounds that take far longer than the ones before them, in virtual time."""

import pytest

from round_scenario import HONEST, NEVER, TIMING, Scenario, Script, byzantine, omits
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.roles import interface as io
from torchbft.protocols.round.roles.stall_detector import MAX_NOTICE_GAP, SILENCE_LIMIT

LONG = 1e6
HOURS = 4 * 3600.0


def pausing(seconds: float, number: int = 2) -> Script:
    """Return a peer that needs ``seconds`` for one round, as when it runs an evaluation."""
    return Script(slow_rounds={number: seconds})


@pytest.mark.covering
@pytest.mark.parametrize("version", [1, LATEST_VERSION])
@pytest.mark.parametrize("number", [0, 2])
@pytest.mark.parametrize("seconds", [12.0, 120.0, pytest.param(HOURS, marks=pytest.mark.slow)])
def test_a_pause_at_all_members_loses_no_update(seconds: float, number: int, version: int) -> None:
    scripts = [pausing(seconds * jitter, number) for jitter in (1.0, 1.1, 1.4, 1.9)]
    run = Scenario(*scripts, version=version).begin().finish(LONG).check_no_honest_update_lost()
    assert not run.accusations.suspected


@pytest.mark.parametrize("n", [1, 2, 3, 7])
def test_a_pause_loses_no_update_at_any_number_of_members(n: int) -> None:
    run = Scenario(*(pausing(120.0 + 5 * i) for i in range(n))).begin().finish(LONG)
    assert len(run.check_no_honest_update_lost().decided) == 4


@pytest.mark.parametrize("m_min", [1, 3])
def test_an_attacker_that_commits_at_once_cannot_cut_a_pause_short(m_min: int) -> None:
    attacker = byzantine(tamper=omits(m.Reveal))
    run = Scenario(pausing(120), pausing(130), pausing(170), attacker, m_min=m_min).begin()
    assert len(run.finish(LONG).check_no_honest_update_lost().decided) == 4


def test_an_attacker_that_never_commits_extends_a_pause_by_a_bounded_factor() -> None:
    attacker = byzantine(slow_rounds={2: NEVER})
    run = Scenario(pausing(100), pausing(110), pausing(120), attacker).begin()
    run.finish(LONG).check_no_honest_update_lost()
    longest = TIMING.factor * 120 + TIMING.first_round  # its share, and the savings of short rounds
    assert run.signed_at[2] - run.signed_at[1] == pytest.approx(longest, abs=1.0)


def test_a_dead_member_does_not_void_the_round_of_a_pause() -> None:
    run = Scenario(pausing(120), pausing(150), pausing(300), byzantine(up_for=0.0)).begin()
    assert len(run.finish(LONG).check_no_honest_update_lost().decided) == 4


def test_a_pause_does_not_become_the_timeout_of_later_rounds() -> None:
    run = Scenario(*[pausing(3600.0)] * 4).begin()
    run.until(lambda: 2 in run.signed_at, LONG).cluster.crash("peer-3")
    assert run.until(lambda: 3 in run.decided, 10 * TIMING.first_round).decided[3] == run.names[:3]


def test_a_long_wait_keeps_naming_the_members_it_waits_for() -> None:
    run = Scenario(HONEST, *[pausing(HOURS)] * 3).begin().finish(LONG)
    waits = [effect for effect in run.of("peer-0", io.Waiting) if effect.round == 2]
    assert len(waits) >= HOURS / MAX_NOTICE_GAP
    assert {(wait.phase, wait.for_whom) for wait in waits} == {("commit", run.names[1:])}


def test_a_peer_that_restarts_during_the_wait_counts_the_commitments_on_the_ledger() -> None:
    run = Scenario(HONEST, HONEST, pausing(NEVER), pausing(NEVER), m_min=2).begin()
    run.until(lambda: 1 in run.decided and len(run.state.current.of_kind("commit")) == 2)
    run.restart(*run.names)
    assert run.until(lambda: 2 in run.decided, 10 * TIMING.first_round).decided[2] == run.names[:2]


@pytest.mark.parametrize(
    ("version", "void"), [(1, {2: "2 commitments where 3 are needed"}), (LATEST_VERSION, {})]
)
def test_a_pause_at_half_of_the_members_voids_the_round_only_in_version_1(
    version: int, void: dict[int, str]
) -> None:
    run = Scenario(HONEST, HONEST, pausing(120), pausing(120), version=version).begin()
    assert run.finish(LONG).void == void


def test_the_run_halts_and_names_needed_members_that_never_commit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("torchbft.protocols.round.roles.stall_detector.SILENCE_LIMIT", 600.0)
    run = Scenario(HONEST, HONEST, pausing(NEVER), pausing(NEVER)).begin()
    assert "peer-2, peer-3 in round 2" in run.until_halted(1200.0)
    assert run.now > 600.0
    assert run.void == {}


@pytest.mark.parametrize("limit", [600.0, pytest.param(SILENCE_LIMIT, marks=pytest.mark.slow)])
def test_the_run_halts_and_names_a_majority_that_never_commits(
    limit: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("torchbft.protocols.round.roles.stall_detector.SILENCE_LIMIT", limit)
    run = Scenario(HONEST, *[pausing(NEVER)] * 3).begin()
    assert "peer-1, peer-2, peer-3 in round 2" in run.until_halted(2 * limit)
    assert run.now > limit
