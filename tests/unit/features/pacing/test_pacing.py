"""Unequal steps, assignments in advance, and members that catch up."""

from __future__ import annotations

import random
from collections import Counter
from functools import partial
from itertools import pairwise

import pytest
from msgspec.structs import replace

from round_world import World
from torchbft.features.pacing.ledger.records import Paces, PaceSettings
from torchbft.features.pacing.ledger.statements import Pace
from torchbft.features.pacing.ledger.transition import steps_of, upcoming_assignment
from torchbft.primitives.wire import encode
from torchbft.protocols.round.ledger.assignment import Slice, sample_count, sample_indices
from torchbft.protocols.round.ledger.changes import Remove
from torchbft.protocols.round.ledger.state import (
    decode_state,
    extension,
)
from torchbft.protocols.round.ledger.validation import tx_error
from torchbft.protocols.round.roles import interface as io
from torchbft.sim.round.harness import RoundHarness, SimulatedTrainer, simulated_run

NAMES = ("a", "b", "c", "d")


def paced(n: int = 4, *, adaptive: bool = True, overlap: bool = False, **genesis: object) -> World:
    """Return a started run with ten steps of four samples."""
    return World(n, features=(PaceSettings(4, adaptive, overlap),), **genesis).start()


def pace(world: World, author: str, steps: int) -> bytes:
    return world.sign(Pace(*world.head(author, world.state.current.number), steps))


def test_a_declaration_can_only_lower_the_steps_of_its_author_from_the_next_round() -> None:
    world = paced()
    assert [
        tx_error(pace(world, "peer-0", steps), world.state) is None for steps in (0, 1, 10, 11)
    ] == [False, True, True, False]
    world.block(pace(world, "peer-0", 3))
    assert set(steps_of(world.genesis, world.state.current).values()) == {10}
    world.play_round(0)
    assert list(steps_of(world.genesis, world.state.current).values()) == [3, 10, 10, 10]
    assert decode_state(encode(world.state)) == world.state


def test_a_declaration_is_invalid_in_other_runs() -> None:
    for world in (World().start(), paced(adaptive=False, overlap=True)):
        assert "does not enable" in tx_error(pace(world, "peer-0", 3), world.state)


@pytest.mark.parametrize("overlap", [False, True])
def test_every_sample_is_used_once_per_pass(overlap: bool) -> None:
    world, drawn = paced(7, overlap=overlap, rounds=99, samples=333), random.Random(0)
    used: list[Slice] = []
    for number in range(14):
        members = [member.name for member in world.state.current.members]
        world.block(*(pace(world, name, drawn.randint(1, 10)) for name in drawn.sample(members, 3)))
        if number == 5:
            world.pass_change(Remove(members[-1]))
        reserved = upcoming_assignment(world.state, "peer-0")
        absent = drawn.choice(members)
        world.play_round(number, tuple(name for name in members if name != absent))
        if number == 5:
            world.start_epoch()
        ended = world.state.previous
        used += [part for name, own in ended.assignments if name != absent for part in own]
        assert (dict(world.state.current.assignments)["peer-0"] == reserved) == overlap
    state = world.state
    waiting = (*state.current.assignments, *extension(state, Paces).upcoming)
    rest = [part for own in (*state.requeue, *(own for _, own in waiting)) for part in own]
    seen = Counter((x.pass_index, index) for x in used + rest for index in sample_indices(x))
    assert set(seen.values()) == {1}
    assert len(seen) == 333 * state.cursor.pass_index + state.cursor.start > 3 * 333


def test_with_private_data_a_member_continues_where_it_stopped() -> None:
    world = paced(assigned=False, samples=0)
    world.block(pace(world, "peer-0", 3))
    world.play_round(0)
    world.play_round(1, world.names[1:])
    (own,) = dict(world.state.current.assignments)["peer-0"]
    assert (own.start, own.count, world.state.requeue) == (52, 12, ())


def test_the_encodings_are_pinned() -> None:
    upcoming = (("a", (Slice(bytes(32), 1, 2, 3, 4),)),)
    assert encode(PaceSettings(32, True, False)).hex() == "94a47061636520c3c2"
    assert encode(Pace(1, b"", 2, 3, "a", 4)).hex() == "97a47061636501c4000203a16104"
    assert encode(Paces((("a", 5),), (("b", 6),), upcoming)).hex() == (
        "94a570616365739192a161059192a162069192a1619195c420" + "00" * 32 + "01020304"
    )


def simulate(rounds: int, slowness: dict[str, float], **training: bool) -> RoundHarness:
    run = simulated_run(NAMES, rounds=rounds)
    run = replace(run, training=replace(run.training, inner_steps=100, **training))
    harness = RoundHarness(run, trainer=SimulatedTrainer(seconds=30.0, spread=0.6))
    harness.slowness = slowness
    return harness


def finish(harness: RoundHarness, *names: str) -> dict[str, list[int]]:
    """Run to the end, and return each member's steps in every round."""
    steps: dict[str, list[int]] = {name: [] for name in NAMES}

    def listen(peer: str, effect: object) -> None:
        if isinstance(effect, io.StartTraining):
            steps[peer].append(sample_count(effect.assignment) // 32)

    harness.listeners.append(listen)
    harness.start(*names)
    assert harness.cluster.run(3600.0, lambda: len(harness.finished) == 4)
    assert harness.violations() == []
    return steps


def counted(harness: RoundHarness, name: str) -> int:
    return sum(name in authors for authors in harness.sets.decided.values())


@pytest.mark.slow
def test_a_ten_times_slower_member_counts_and_costs_the_others_little() -> None:
    equal, unequal = (simulate(12, slow, adaptive_steps=True) for slow in ({}, {"d": 10.0}))
    assert set(map(tuple, finish(equal).values())) == {(100,) * 12}
    steps = finish(unequal)
    assert counted(unequal, "d") == 11
    assert steps["a"] == [100] * 12
    assert set(steps["d"][1:]) <= {8, 9, 10}
    assert unequal.cluster.clock.now < 1.05 * equal.cluster.clock.now


def test_without_adaptive_steps_it_never_counts() -> None:
    harness = simulate(3, {"d": 10.0})
    finish(harness)
    assert counted(harness, "d") == 0


def test_more_than_f_slow_members_cost_one_void_round() -> None:
    harness = simulate(3, {"c": 10.0, "d": 5.0}, adaptive_steps=True)
    finish(harness)
    assert (list(harness.sets.void), counted(harness, "c"), counted(harness, "d")) == ([0], 3, 3)


def test_f_members_that_commit_at_once_lower_nobodys_steps() -> None:
    steps = finish(simulate(3, {"d": 0.001}, adaptive_steps=True))
    assert set(map(tuple, steps.values())) == {(100,) * 3}


def test_a_member_that_recovers_gets_all_its_steps_back() -> None:
    harness = simulate(6, {"d": 4.0}, adaptive_steps=True)
    harness.cluster.clock.at(50.0, harness.slowness.clear)
    steps = finish(harness)["d"]
    assert steps[1] < 25
    assert steps[-2:] == [100, 100]


@pytest.mark.parametrize("overlap", [False, True])
def test_a_member_that_is_late_once_recovers_although_most_time_is_not_steps(overlap: bool) -> None:
    """Encoding takes 20 s. Or, with overlap, the steps end long before the aggregation does."""
    harness = simulate(10, {}, adaptive_steps=True, overlap=overlap)

    def train(peer: str, effect: io.StartTraining) -> None:
        root = bytes([effect.round]) + peer.encode() * 31
        harness.plane.put(peer, root, 100)
        seconds = 0.05 * sample_count(effect.assignment) / 32
        delay = (1.0 if overlap else 20.0 + seconds) + 4.0 * ((peer, effect.round) == ("d", 3))
        harness.cluster.feed(peer, io.Trained(effect.round, 100, root, bytes(32), seconds), delay)

    harness._train = train
    for model in harness.models.values() if overlap else ():
        model.report = partial(harness.cluster.clock.after, 20.0, model.report)
    steps = finish(harness)["d"]
    assert (min(steps) == 100, steps[-3:]) == (overlap, [100] * 3)


def test_a_needed_member_that_begins_late_does_not_give_up() -> None:
    harness = simulate(4, {"a": 1e4}, adaptive_steps=True)
    harness.start()
    assert harness.cluster.run(600.0, lambda: 1 in harness.sets.decided)
    model = harness.models["d"]
    model.report = partial(harness.cluster.clock.after, 45.0, model.report)
    assert harness.cluster.run(600.0, lambda: 2 in {*harness.sets.decided, *harness.sets.void})
    assert harness.sets.decided[2] == ("b", "c", "d")


def test_with_overlap_a_member_that_is_ahead_does_not_shorten_the_timeout() -> None:
    """Three members are a whole round ahead, so their updates are ready when the round opens."""

    def accepted(reported_seconds: float) -> int:
        harness = simulate(8, {}, overlap=True)

        def train(peer: str, effect: io.StartTraining) -> None:
            root = bytes([effect.round]) + peer.encode() * 31
            harness.plane.put(peer, root, 100)
            is_ahead = effect.round > 0 and peer != "d"
            done = io.Trained(effect.round, 100, root, bytes(32), reported_seconds)
            harness.cluster.feed(peer, done, 0.0 if is_ahead else 30.0)

        harness._train = train
        finish(harness)
        return counted(harness, "d")

    assert accepted(28.0) == 8
    assert accepted(0.0) < 8


def test_a_member_whose_copy_takes_many_rounds_catches_up_without_delaying_any() -> None:
    harness = simulate(12, {})
    model, clock, copies, ends = harness.models["d"], harness.cluster.clock, [], []

    def copy_slowly(number: int, root: bytes, holders: object) -> None:
        if not copies:
            copies.append(number)
            clock.after(150.0, lambda: model._move_to(number, root))

    def listen(peer: str, effect: object) -> None:
        if peer == "a" and isinstance(effect, io.Advance):
            ends.append(clock.now)

    model.sync, model.incorrect_from = copy_slowly, 1
    harness.listeners.append(listen)
    finish(harness)
    missed = [number for number, authors in harness.sets.decided.items() if "d" not in authors]
    assert (copies, missed[:5], counted(harness, "d") >= 6) == ([1], [2, 3, 4, 5, 6], True)
    assert max(later - earlier for earlier, later in pairwise(ends)) < 33.0
    assert len({each.root for each in harness.models.values()}) == 1
