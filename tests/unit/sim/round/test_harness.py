"""Scenarios on the round harness: state transfer, rollback, halts, and one final state."""

from collections.abc import Callable

import pytest

from checks import raises
from torchbft.primitives.effects import Effect
from torchbft.primitives.errors import HaltError, MisuseError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import Timing
from torchbft.protocols.peer import BlockCommitted
from torchbft.protocols.round.ledger.events import RoundDecided
from torchbft.protocols.round.ledger.messages import Reveal, parse
from torchbft.protocols.round.roles.interface import (
    CatchUp,
    Diverged,
    DropRound,
    Halt,
    StartTraining,
    VoidRequested,
)
from torchbft.sim.round.adversaries import ATTACKERS, MALFORMED
from torchbft.sim.round.harness import RoundHarness, SimulatedTrainer, simulated_run
from torchbft.sim.round.model import START_ROOT, SimulatedModel
from torchbft.sim.runtime.network import NetworkConditions

NAMES = tuple(PeerId(name) for name in "abcd")
A, B, C, D = NAMES
TIMING = Timing(commit_floor=0.5, open_floor=0.3, attest_floor=0.3, root_floor=2.0, first_round=5.0)


def start_harness(rounds: int = 3, **options) -> RoundHarness:
    harness = RoundHarness(
        simulated_run(NAMES, rounds=rounds, timing=TIMING),
        conditions=NetworkConditions(latency=0.005, jitter=0.002),
        trainer=SimulatedTrainer(seconds=0.1, payload_bytes=20_000),
        **options,
    )
    harness.start()
    return harness


def play(harness: RoundHarness, *without: PeerId, seconds: float = 300.0) -> RoundHarness:
    """Run until all honest peers except ``without`` finish, and assert that no invariant broke."""
    waited = set(harness.honest) - set(without)
    assert harness.cluster.run(seconds, lambda: waited <= harness.finished), harness.halted
    assert harness.violations() == []
    return harness


def effects_of(harness: RoundHarness, *kinds: type) -> list[tuple[PeerId, Effect]]:
    """Return a list that collects (peer, effect) for effects of these kinds during the run."""
    found: list[tuple[PeerId, Effect]] = []
    harness.listeners.append(
        lambda peer, effect: found.append((peer, effect)) if isinstance(effect, kinds) else None
    )
    return found


def vote_to_void(harness: RoundHarness, number: int) -> None:
    """Make every honest operator vote to void a round as soon as it is decided."""

    def vote(peer: PeerId, effect: Effect) -> None:
        for event in effect.events if isinstance(effect, BlockCommitted) else ():
            if isinstance(event, RoundDecided) and event.round == number:
                harness.cluster.feed(peer, VoidRequested(event.round, "requested by the test"))

    harness.listeners.append(vote)


def run_until(harness: RoundHarness, condition: Callable[[], bool]) -> None:
    assert harness.cluster.run(300.0, condition)


def test_without_faults_all_end_with_one_state() -> None:
    harness = play(start_harness())
    assert {model.number for model in harness.models.values()} == {2}
    assert len({model.root for model in harness.models.values()}) == 1
    assert harness.sets.decided == {0: NAMES, 1: NAMES, 2: NAMES}
    assert harness.models[A].root == harness.roots.roots[2] != START_ROOT
    assert (harness.accusations.named, harness.accusations.suspected) == ({}, {})


def test_a_peer_that_was_down_syncs_the_state_and_continues() -> None:
    harness = start_harness(rounds=6)
    copies = effects_of(harness, CatchUp)
    run_until(harness, lambda: 0 in harness.roots.roots)
    harness.cluster.crash(D)
    run_until(harness, lambda: 3 in harness.roots.roots)
    harness.start(D)
    play(harness)
    assert {peer for peer, _ in copies} == {D}
    assert harness.models[D].root == harness.models[A].root


def test_a_diverged_peer_syncs_the_signed_state() -> None:
    harness = start_harness(rounds=4)
    harness.models[B].incorrect_from = 1
    diverged = effects_of(harness, Diverged)
    play(harness)
    assert [(peer, effect.round) for peer, effect in diverged] == [(B, 1)]
    assert len({model.root for model in harness.models.values()}) == 1
    assert harness.models[B].incorrect_from is None


def test_a_peer_that_crashed_after_it_committed_does_not_train_that_round_again() -> None:
    harness = start_harness()
    run_until(harness, lambda: bool(harness.cluster.nodes[A].disk.read().get("statements", [])[2:]))
    harness.cluster.crash(A)
    harness.start(A)
    trained = effects_of(harness, StartTraining)
    play(harness)
    statements = [parse(r).statement for r in harness.cluster.nodes[A].disk.read()["statements"]]
    openings = [one for one in statements if isinstance(one, Reveal) and one.author == A]
    assert [one.round for one in openings] == [0, 1, 2]
    assert (A, 0) not in {(peer, effect.round) for peer, effect in trained}


def test_a_round_that_is_voted_void_is_rolled_back() -> None:
    harness = start_harness(rounds=4)
    dropped = effects_of(harness, DropRound)
    vote_to_void(harness, 1)
    play(harness)
    assert set(harness.sets.void) == {1, 2}, "the following round is void too"
    assert {(peer, effect.round) for peer, effect in dropped} >= {(name, 1) for name in NAMES}
    assert set(harness.sets.decided) == {0, 1, 3, 4, 5}, "two more rounds make up for them"
    assert len({model.root for model in harness.models.values()}) == 1


def test_a_void_round_is_rolled_back_after_a_crash(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two of four peers crash after the voiding block is final and before they roll back."""
    harness = start_harness(rounds=6)
    rollback, down = SimulatedModel.rollback, set()

    def crash(model: SimulatedModel, number: int) -> None:
        peer = model._peer
        if peer in (A, B) and peer not in down:
            down.add(peer)
            harness.cluster.crash(peer)
            harness.cluster.clock.after(1.0, lambda: harness.start(peer))
        else:
            rollback(model, number)

    monkeypatch.setattr(SimulatedModel, "rollback", crash)
    vote_to_void(harness, 1)
    play(harness)
    assert down == {A, B}
    assert set(harness.sets.void) == {1, 2}, "the rounds after them count again"


def test_an_unreadable_payload_names_its_author() -> None:
    byzantine = {D: ATTACKERS[MALFORMED](b"seed", (D,))}
    harness = play(start_harness(byzantine=byzantine, malformed=[D]))
    assert harness.accusations.named == {D: {"malformed-payload"}}
    assert all(authors == (A, B, C) for authors in harness.sets.decided.values())
    assert harness.application(D).state.current.number == 2


def test_a_peer_that_halts_stays_down() -> None:
    harness = start_harness()
    run_until(harness, lambda: 0 in harness.sets.decided)
    harness.on_halt(D, HaltError("its log is lost"))
    assert not harness.cluster.is_up(D)
    harness.start(D)
    assert not harness.cluster.is_up(D)
    assert "its log is lost" in harness.halted[D]
    assert any("d halted" in violation for violation in harness.violations())
    with raises(MisuseError, "peer-not-running"):
        harness.application(D)
    assert harness.cluster.run(300.0, lambda: {A, B, C} <= harness.finished)


def test_a_halt_effect_stops_the_peer() -> None:
    harness = start_harness()
    harness._on_effect(C, Halt("because"), 0.0)
    assert not harness.cluster.is_up(C)
    assert harness.halted == {C: "because"}


def test_an_advance_from_the_wrong_state_raises() -> None:
    harness = start_harness()

    def tamper(peer: PeerId, effect: Effect) -> None:
        events = effect.events if isinstance(effect, BlockCommitted) and peer == A else ()
        if any(isinstance(event, RoundDecided) for event in events):
            harness.models[A].root = b"another"

    harness.listeners.append(tamper)
    with pytest.raises(MisuseError, match=r"^a .* round 0"):
        harness.cluster.run(60.0)


def test_an_effect_without_a_handler_raises() -> None:
    with raises(MisuseError, "unhandled-effect") as caught:
        start_harness()._on_effect(A, "a new kind of effect", 0.0)
    assert "a new kind of effect" in str(caught.value)


def test_clock_skew_does_not_change_the_outcome() -> None:
    harness = RoundHarness(
        simulated_run(NAMES, rounds=3, timing=TIMING), trainer=SimulatedTrainer(seconds=0.1)
    )
    for index, node in enumerate(harness.cluster.nodes.values()):
        node.skew, node.rate = 3600.0 * index, 1.0 + 0.01 * index
    harness.start()
    play(harness)
    assert harness.sets.decided == {0: NAMES, 1: NAMES, 2: NAMES}
