"""Rounds that take far longer than the ones before them, in virtual time."""

import pytest

from round_adversaries import Absent, Liar, Withholder
from round_swarm import TIMING, Peer, Swarm
from torchbft.protocols.round import interface as io
from torchbft.protocols.round.machine import MAX_NOTICE_GAP, SILENCE_LIMIT
from torchbft.protocols.round.window_voter import STRAGGLER_FACTOR

LONG = 1e6


def pausing(seconds: float, number: int = 2, base: type[Peer] = Peer) -> type[Peer]:
    """A peer that needs ``seconds`` for one round, as after an evaluation."""

    class Pausing(base):
        def train(self, effect: io.StartTraining) -> None:
            self.train_seconds = seconds if effect.round == number else 0.1
            super().train(effect)

    return Pausing


def swarm_of(*kinds: type[Peer], **options: object) -> Swarm:
    return Swarm(len(kinds), rounds=4, liars=dict(enumerate(kinds)), **options).start()


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("number", [0, 2])
@pytest.mark.parametrize("seconds", [12.0, 120.0, 4 * 3600.0])
def test_a_pause_at_all_members_loses_no_update(seconds: float, number: int, version: int) -> None:
    kinds = [pausing(seconds * jitter, number) for jitter in (1.0, 1.1, 1.4, 1.9)]
    swarm = swarm_of(*kinds, version=version).play(LONG).check().honest_never_lost()
    assert not swarm.void
    assert not swarm.accused(named=False)


@pytest.mark.parametrize("n", [1, 2, 3, 7])
def test_a_pause_loses_no_update_at_any_number_of_members(n: int) -> None:
    swarm = swarm_of(*(pausing(120.0 + 5 * i) for i in range(n))).play(LONG)
    assert not swarm.check().honest_never_lost().void


@pytest.mark.parametrize("m_min", [1, 3])
def test_an_attacker_that_commits_at_once_cannot_cut_a_pause_short(m_min: int) -> None:
    swarm = swarm_of(pausing(120), pausing(130), pausing(170), Withholder, m_min=m_min)
    assert not swarm.play(LONG).check().honest_never_lost().void


def test_an_attacker_that_never_commits_extends_a_pause_by_a_bounded_factor() -> None:
    swarm = swarm_of(pausing(100), pausing(110), pausing(120), pausing(LONG, base=Liar))
    swarm.play(LONG).check().honest_never_lost()
    signed_at = swarm.peers[0].agreed_at
    assert signed_at[2] - signed_at[1] == pytest.approx(STRAGGLER_FACTOR * 120, abs=1.0)


def test_a_pause_does_not_become_the_timeout_of_later_rounds() -> None:
    swarm = swarm_of(*[pausing(3600.0)] * 4)
    swarm.run(lambda: 2 in swarm.peers[0].agreed_at, LONG).peers[3].crash()
    swarm.run(lambda: 3 in swarm.fixed, swarm.now + 10 * TIMING.first_round)


def test_a_long_wait_keeps_naming_the_members_it_waits_for() -> None:
    swarm = swarm_of(Peer, *[pausing(4 * 3600.0)] * 3).play(LONG)
    waits = [e for e in swarm.peers[0].effects if isinstance(e, io.Waiting) and e.round == 2]
    assert len(waits) >= 4 * 3600.0 / MAX_NOTICE_GAP
    assert {(e.phase, e.for_whom) for e in waits} == {("commit", ("peer-1", "peer-2", "peer-3"))}


def test_a_peer_that_restarts_during_the_wait_counts_the_commitments_on_the_ledger() -> None:
    swarm = swarm_of(Peer, Peer, pausing(LONG), pausing(LONG))
    swarm.run(
        lambda: len(swarm.reference.state.current.of_kind("commit")) == 2 and 1 in swarm.fixed
    )
    for peer in swarm.peers:
        peer.crash()
        peer.start()
    swarm.run(lambda: 2 in swarm.void, swarm.now + 10 * TIMING.first_round)


def test_more_than_f_members_that_keep_pace_void_the_round_of_the_others() -> None:
    swarm = swarm_of(Peer, Peer, pausing(120), pausing(120)).play(LONG)
    assert swarm.void == {2: "2 commitments where 3 are needed"}


def test_the_run_halts_and_names_a_majority_that_never_commits() -> None:
    swarm = swarm_of(Peer, *[pausing(LONG)] * 3)
    swarm.run(lambda: all(peer.halted for peer in swarm.peers), 2 * SILENCE_LIMIT)
    assert swarm.now > SILENCE_LIMIT
    assert "peer-1, peer-2, peer-3 in round 2" in swarm.peers[0].halted


def test_a_dead_member_does_not_lose_the_round_of_a_pause() -> None:
    swarm = swarm_of(pausing(120), pausing(150), pausing(300), Absent).play(LONG)
    assert not swarm.check().honest_never_lost().void
