"""Membership changes during simulated training, and mutants that the checkers must catch."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace

import pytest

from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import Timing
from torchbft.protocols.pbft.certificates import ValidatorSet
from torchbft.protocols.pbft.chain import FinalizedChain
from torchbft.protocols.round.ledger import events
from torchbft.protocols.round.ledger.changes import Change, Move, Remove
from torchbft.protocols.round.ledger.membership.votes import is_in_force
from torchbft.protocols.round.ledger.state import RoundState
from torchbft.protocols.round.roles import interface
from torchbft.sim.round.adversaries import ATTACKERS
from torchbft.sim.round.harness import RoundHarness, admission_of, simulated_run

QUICK = Timing(commit_floor=0.5, open_floor=0.3, attest_floor=0.3, root_floor=2.0, first_round=5.0)
A, B, C, D, E = (PeerId(f"peer-{letter}") for letter in "abcde")


def harness_of(*names: PeerId, rounds: int = 12, **options: object) -> RoundHarness:
    return RoundHarness(simulated_run(names, rounds=rounds, timing=QUICK), **options)


def run_until(peers: RoundHarness, done: Callable[[], bool], seconds: float = 120.0) -> None:
    assert peers.cluster.run(seconds, done), [describe(peers, name) for name in peers.names]
    assert peers.violations() == []


def describe(peers: RoundHarness, name: PeerId) -> str:
    if not peers.cluster.is_up(name):
        return f"{name} is down"
    state = peers.application(name).state
    return f"{name}: round {state.current.number}, {state.phase}, epoch {state.epoch}"


def are_in_force(
    peers: RoundHarness, *changes: Change, by: tuple[PeerId, ...] = (A, B, C, D)
) -> bool:
    return all(is_in_force(peers.application(name).state, c) for name in by for c in changes)


def members(peers: RoundHarness, name: PeerId = A) -> list[str]:
    return [member.name for member in peers.application(name).state.current.members]


def finished(peers: RoundHarness, *names: PeerId) -> Callable[[], bool]:
    return lambda: set(names) <= peers.finished


def test_a_key_rotation_and_an_admission_leave_other_keys_unchanged() -> None:
    """Adding a site must not require new keys or certificates for the existing ones."""
    peers = harness_of(A, B, C, D, joiners=[E])
    peers.start()
    run_until(peers, lambda: 0 in peers.roots.roots)
    before = {name: peers._rings[name].publics for name in (A, C, D)}
    rotate, admit = peers.new_key(B, "2"), admission_of(peers.run, E)
    peers.propose(rotate, admit)
    run_until(peers, lambda: are_in_force(peers, rotate, admit))
    start = peers.application(A).state.current.number
    run_until(peers, finished(peers, A, B, C, D, E))
    assert {name: peers._rings[name].publics for name in (A, C, D)} == before
    assert members(peers) == [A, B, C, D, E]
    seen = [number for number, who in peers.sets.decided.items() if who == (A, B, C, D, E)]
    assert min(seen) <= start + 1, "all five count, the newcomer from its first round on"
    assert peers.application(A).state.epoch >= 1
    assert peers.sets.void == {}
    assert not peers.accusations.named


@pytest.mark.slow
def test_a_rotation_and_an_admission_survive_a_restart_of_all_peers() -> None:
    peers = harness_of(A, B, C, D, joiners=[E])
    peers.start()
    rotate, admit = peers.new_key(B, "2"), admission_of(peers.run, E)
    peers.propose(rotate, admit)
    run_until(peers, lambda: are_in_force(peers, rotate, admit))
    for name in peers.names:
        peers.cluster.crash(name)
    peers.start()
    run_until(peers, finished(peers, A, B, C, D, E))
    assert peers._rings[B].publics == (rotate.voting,), "the old key is erased"


@pytest.mark.slow
@pytest.mark.parametrize("after", [0.0, 0.2, 1.0])
def test_a_peer_that_crashes_after_erasing_its_old_key_uses_the_new_one(
    after: float,
) -> None:
    """Its log has votes of both keys, and it only replays the heights of the old one."""
    peers = harness_of(A, B, C, D, rounds=16)
    peers.start()
    run_until(peers, lambda: 0 in peers.roots.roots)
    rotate = peers.new_key(B, "2")
    peers.propose(rotate)
    run_until(peers, lambda: peers._rings[B].publics == (rotate.voting,))
    assert are_in_force(peers, rotate, by=(B,))
    peers.cluster.run(after, lambda: False)
    peers.cluster.crash(B)
    peers.start(B)
    run_until(peers, finished(peers, A, B, C, D))
    assert B in peers.sets.decided[max(peers.sets.decided)]
    assert not peers.halted


@pytest.mark.slow
def test_a_joiner_that_comes_late_catches_up_from_the_genesis_block() -> None:
    peers = harness_of(A, B, C, D, joiners=[E])
    peers.start(A, B, C, D)
    admit = admission_of(peers.run, E)
    peers.propose(admit)
    run_until(peers, lambda: are_in_force(peers, admit))
    number = peers.application(A).state.current.number
    run_until(peers, lambda: peers.application(A).state.current.number >= number + 3)
    peers.start(E)
    run_until(peers, finished(peers, A, B, C, D, E))
    assert peers.models[E].root == peers.models[A].root


def test_a_removed_member_is_not_waited_for() -> None:
    peers = harness_of(A, B, C, D, E)
    peers.start()
    peers.propose(Remove(E))
    run_until(peers, lambda: are_in_force(peers, Remove(E)))
    peers.cluster.crash(E)
    void, since = dict(peers.sets.void), peers.cluster.clock.now
    run_until(peers, finished(peers, A, B, C, D))
    assert peers.sets.void == void
    assert members(peers) == [A, B, C, D]
    assert peers.cluster.clock.now - since < 30.0, "no timeout is spent on it"


@pytest.mark.slow
def test_a_peer_that_lost_its_log_rejoins_with_a_new_key() -> None:
    """A peer that lost its signing state must not reuse its key, so the members rotate it."""
    peers = harness_of(A, B, C, D, rounds=16)
    peers.start()
    run_until(peers, lambda: 1 in peers.roots.roots)
    peers.cluster.crash(D)
    peers.cluster.nodes[D].disk = type(peers.cluster.nodes[D].disk)()
    rotate = peers.new_key(D, "2")
    peers._rings[D] = type(peers._rings[D])(peers._rings[D].get(rotate.voting))
    peers.propose(rotate)
    run_until(peers, lambda: are_in_force(peers, rotate, by=(A, B, C)))
    peers.start(D)
    run_until(peers, finished(peers, A, B, C, D))
    last = max(peers.sets.decided)
    assert D in peers.sets.decided[last]
    assert not peers.halted


@pytest.mark.slow
def test_one_validator_becomes_four_and_one_again() -> None:
    """f is 0 with up to three validators and 1 with four. The last one cannot be removed."""
    peers = harness_of(A, joiners=[B, C, D], rounds=24)
    peers.start()
    grown = [admission_of(peers.run, name) for name in (B, C, D)]
    peers.propose(*grown)
    run_until(peers, lambda: are_in_force(peers, *grown, by=(A,)))
    run_until(peers, lambda: members(peers) == [A, B, C, D])
    assert peers.application(A).state.current.f == 1
    gone = [Remove(name) for name in (B, C, D)]
    peers.propose(*gone)
    run_until(peers, lambda: members(peers) == [A])
    seen: list[object] = []
    peers.listeners.append(lambda peer, effect: seen.append(effect))
    peers.propose(Remove(A))
    run_until(peers, finished(peers, A))
    reasons = [e.reason for e in seen if isinstance(e, interface.ProposalStatus)]
    assert set(reasons) == {"no validator would be left"}
    assert members(peers) == [A]


def test_a_convicted_validator_loses_its_power_and_the_run_continues() -> None:
    seed = b"\7" * 32
    byzantine = {D: ATTACKERS["double_voter"](seed, (D,))}
    peers = harness_of(A, B, C, D, byzantine=byzantine)
    seen: list[events.MembershipChanged] = []

    def listen(peer: PeerId, effect: object) -> None:
        seen.extend(
            event
            for event in getattr(effect, "events", ())
            if isinstance(event, events.MembershipChanged)
        )

    peers.listeners.append(listen)
    peers.start()
    run_until(peers, finished(peers, A, B, C))
    assert members(peers) == [A, B, C]
    assert {event.epoch for event in seen} == {1}
    assert peers.application(A).state.current.f == 0
    tip = peers.application(A).info().last_height
    assert [member.name for member in peers.history.validators(tip)] == [A, B, C]


# Mutants, which the checkers must report


def activate_early(monkeypatch: pytest.MonkeyPatch) -> None:
    """Activate the validator updates of height h at h + 1 instead of h + 2."""
    execute = FinalizedChain.execute

    def early(self: FinalizedChain, finalized: object) -> object:
        result = execute(self, finalized)
        self.validators = self.next_validators
        return result

    monkeypatch.setattr(FinalizedChain, "execute", early)


def ignore_updates(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep using the initial validator set."""
    monkeypatch.setattr(ValidatorSet, "updated", lambda self, updates, names: self)


def keep_old_quorum(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the initial quorum of 3 after a fifth validator has joined."""
    monkeypatch.setattr(RoundState, "voting", SimpleNamespace(n=4, f=1, quorum=3))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mutate", "symptom"),
    [
        (activate_early, "holds a bad certificate"),
        (ignore_updates, "holds a bad certificate"),
        (keep_old_quorum, "counts a root"),
    ],
)
def test_a_mutant_of_validator_changes_is_reported(
    monkeypatch: pytest.MonkeyPatch, mutate: Callable, symptom: str
) -> None:
    mutate(monkeypatch)
    peers = harness_of(A, B, C, D, joiners=[E])
    peers.start()
    peers.propose(admission_of(peers.run, E))
    if mutate is keep_old_quorum:  # three of five roots are equal
        assert peers.cluster.run(60.0, lambda: are_in_force(peers, admission_of(peers.run, E)))
        number = peers.application(A).state.current.number
        peers.models[D].incorrect_from = peers.models[E].incorrect_from = number
    peers.cluster.run(60.0, lambda: False)
    assert any(symptom in violation for violation in peers.violations())


@pytest.mark.slow
def test_a_joiner_verifies_old_blocks_with_their_own_validator_sets() -> None:
    peers = harness_of(A, B, C, D, joiners=[E])
    peers.start(A, B, C, D)
    peers.propose(admission_of(peers.run, E), Remove(D))
    run_until(
        peers, lambda: are_in_force(peers, admission_of(peers.run, E), Remove(D), by=(A, B, C))
    )
    peers.start(E)
    run_until(peers, lambda: E in peers.finished or peers.round_of(E) > 3)
    sets = {tuple(s.name for s in peers.history.validators(h)) for h in range(1, 30)}
    assert (A, B, C, D) in sets
    assert (A, B, C, E) in sets


def test_three_of_four_move_one_member_and_replace_the_lost_one() -> None:
    peers = RoundHarness(simulated_run((A, B, C, D), rounds=10, timing=QUICK))
    peers.start()
    run_until(peers, lambda: 0 in peers.roots.roots)
    changes = Move(A, "a.example.org", 7800, 0), peers.lose(D)
    peers.propose(*changes)
    run_until(peers, lambda: are_in_force(peers, *changes, by=(A, B, C)))
    peers.start(D)
    first = peers.round_of(A)
    run_until(peers, lambda: any(n >= first and D in x for n, x in peers.sets.decided.items()))
    peers.cluster.crash(C)  # from here on, no quorum lacks the successor
    run_until(peers, finished(peers, A, B, D))
    assert all(len(peers.history.members(number)) == 4 for number in range(10))
    assert (peers.sets.void, peers.accusations.named) == ({}, {})
