"""A run waits for a connected member without which no round can count, and for no other."""

import pytest
from msgspec.structs import replace

from thinning import further
from torchbft.attacks.protocol.agent import Agent
from torchbft.primitives.effects import Send
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.protocols.round.roles.contributor import SKIP_FACTOR
from torchbft.protocols.round.roles.interface import Abstained, StartTraining, StopTraining, Waiting
from torchbft.sim.round.adversaries import ATTACKERS, from_agent
from torchbft.sim.round.harness import RoundHarness, SimulatedTrainer, simulated_run

HOUR = 3600.0


def started(names, version=LATEST_VERSION):
    harness = RoundHarness(simulated_run(names, rounds=4, version=version))
    waits = []
    harness.listeners.append(lambda peer, x: isinstance(x, Waiting) and waits.append((peer, x)))
    harness.start()
    assert harness.cluster.run(60.0, lambda: 0 in harness.roots.roots)
    return harness, waits


def pause(harness, name, seconds):
    """Make one member's next round last this long."""
    harness.slowness[name] = seconds / harness.trainer.seconds
    harness.cluster.run(5.0)
    del harness.slowness[name]


def finish(harness, names):
    assert harness.cluster.run(
        3 * HOUR, lambda: {*names} <= harness.finished or bool(harness.halted)
    )
    assert (harness.halted, harness.violations()) == ({}, [])


@pytest.mark.covering
@pytest.mark.parametrize("version", [2, LATEST_VERSION])
@pytest.mark.parametrize("names", ["ab", "abc"])
def test_two_or_three_sites_wait_for_a_long_validation_and_say_so(names, version):
    harness, waits = started(names, version)
    pause(harness, "b", HOUR)
    finish(harness, names)
    assert not harness.sets.void
    needed = [wait for peer, wait in waits if peer == "a" and wait.are_needed]
    assert {(wait.for_whom, wait.until) for wait in needed} == {(("b",), None)}


def test_with_one_of_four_down_the_other_three_wait_for_each_other():
    harness, _ = started("abcd")
    harness.cluster.crash("d")
    pause(harness, "b", HOUR)
    finish(harness, "abc")
    assert not harness.sets.void


def test_the_wait_ends_when_another_member_returns():
    harness, _ = started("abcd")
    harness.cluster.crash("d")
    harness.slowness["b"] = 1e6
    harness.cluster.run(600.0)
    assert not harness.finished
    harness.start("d")
    finish(harness, "acd")


def test_a_silent_member_cannot_stall_a_round_in_which_another_abstains():
    harness, waits = started("abcd")
    harness.slowness["d"] = 1e6
    assert harness.cluster.run(60.0, lambda: harness.round_of("c") == 2)
    harness.cluster.feed("c", Abstained(2, "NaN"))
    finish(harness, "abc")
    assert list(harness.sets.void) == [2]
    assert harness.cluster.clock.now < 120.0
    assert not any(wait.are_needed for _, wait in waits)


def start_of_training_after_a_copy(seconds):
    """Let d copy the model in a round of 30 s, during which c crashes."""
    run = simulated_run("abcd", rounds=4)
    harness = RoundHarness(run, trainer=SimulatedTrainer(30.0))
    model, clock = harness.models["d"], harness.cluster.clock
    starts = {}

    def copy(number, root, holders):
        clock.after(seconds, lambda: model._move_to(number, root))
        clock.after(15.0, lambda: harness.cluster.crash("c"))

    def listen(peer, effect):
        if isinstance(effect, StartTraining) and effect.round == 2:
            starts[peer] = clock.now

    model.sync, model.incorrect_from = copy, 1
    harness.listeners.append(listen)
    harness.start()
    finish(harness, "abd")
    assert harness.sets.decided[2] == ("a", "b", "d")
    return starts["d"] - starts["a"]


def test_a_member_that_left_a_round_to_the_others_trains_if_one_of_them_fails():
    assert start_of_training_after_a_copy(10.0) == pytest.approx(SKIP_FACTOR * 30.0, abs=1.0)


def test_a_member_trains_at_once_if_the_round_has_waited_for_its_copy():
    assert start_of_training_after_a_copy(600.0) == pytest.approx(600.0, abs=1.0)


def adaptive_run(names, steps):
    run = simulated_run(names, rounds=3)
    return replace(run, training=replace(run.training, inner_steps=steps, adaptive_steps=True))


@pytest.mark.covering
@pytest.mark.parametrize("attack", ["bad_opener", "withholder"])
@pytest.mark.parametrize("slowness", [5.0, 8.0])
def test_a_member_with_one_slow_step_does_not_give_way_to_useless_commitments(attack, slowness):
    run = adaptive_run("abcd", steps=3)
    harness = RoundHarness(run, byzantine={"d": ATTACKERS[attack](bytes(32), ["d"])})
    harness.slowness["c"] = slowness
    harness.start()
    finish(harness, "abc")
    assert len(harness.roots.roots) == 3
    assert list(harness.sets.void) == [0]


def test_a_member_with_one_slow_step_contributes():
    harness = RoundHarness(adaptive_run("abcd", steps=3), trainer=SimulatedTrainer(10.0))
    harness.slowness["c"] = 5.0
    harness.start()
    finish(harness, "abcd")
    assert ["c" in authors for authors in harness.sets.decided.values()] == [False, True, True]


class TargetSkewer(Agent):
    """Shows its commitment to b and c in turn, soon after the fastest member's. Never reveals."""

    name = "target_skewer"
    withheld = ("commit", "open", "abstain", "pace")

    def should_submit(self, tx):
        own = self.own_tx(tx)
        return own is None or own.slot not in self.withheld

    def on_effect(self, effect, now):
        own = self.own_broadcast(effect)
        if own is None:
            return [] if isinstance(effect, StopTraining) else [effect]
        if own.slot == "commit":
            self.delay(now + 12.0, Send("bc"[own.statement.round % 2], effect.message))
        return [] if own.slot in self.withheld else [effect]


@pytest.mark.parametrize(("honest", "attackers"), [("abc", "d"), further("abcde", "fg")])
def test_skewed_targets_do_not_make_two_rounds_in_a_row_void(honest, attackers):
    byzantine = {name: from_agent(TargetSkewer)(bytes(32), [*attackers]) for name in attackers}
    run = adaptive_run(honest + attackers, steps=20)
    harness = RoundHarness(run, byzantine=byzantine, trainer=SimulatedTrainer(10.0))
    harness.slowness |= dict.fromkeys(honest[1:], 2.8) | dict.fromkeys(attackers, 0.01)
    harness.start()
    finish(harness, honest)
    void = harness.sets.void
    assert void
    assert not any(number + 1 in void for number in void)
