"""An attacker cannot make a slow member miss rounds by choosing who sees its commitment.

The slow member stops once it sees that the round can go on, and that takes the attacker's answer.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from torchbft.attacks.protocol.agent import Agent
from torchbft.primitives.effects import Send
from torchbft.protocols.round.roles import interface as io
from torchbft.sim.round.adversaries import from_agent
from torchbft.sim.round.harness import RoundHarness, SimulatedTrainer, simulated_run

NAMES = ("a", "b", "slow", "attacker")
ROUNDS = 5
STEPS = 100
SLOWNESS = 5.0


def counted_steps(receivers, *, short_rounds=True):
    """Return the slow member's steps in the rounds in which it counts."""

    class Hiding(Agent):
        name = "hiding"

        def should_submit(self, tx):
            own = self.own_tx(tx)
            return own is None or own.slot != "commit"

        def on_effect(self, effect, now):
            own = self.own_broadcast(effect)
            if own is None or own.slot != "commit":
                return [effect]
            return [Send(receiver, effect.message) for receiver in receivers]

    run = simulated_run(NAMES, rounds=ROUNDS)
    training = replace(run.training, inner_steps=STEPS, short_rounds=short_rounds)
    harness = RoundHarness(
        replace(run, training=training),
        trainer=SimulatedTrainer(seconds=30.0, spread=0.6),
        byzantine={"attacker": from_agent(Hiding)(bytes(32), ("attacker",))},
    )
    harness.slowness = {"slow": SLOWNESS}
    counted = {}

    def listen(peer, effect):
        if isinstance(effect, io.Advance) and any(x.author == "slow" for x in effect.accepted):
            counted[effect.round] = dict(effect.steps).get("slow", STEPS)

    harness.listeners.append(listen)
    harness.start()
    assert harness.cluster.run(36_000.0, lambda: len(harness.finished) >= 3)
    assert (harness.violations(), harness.sets.void) == ([], {})
    return counted


@pytest.mark.parametrize("receivers", [("a", "b"), ("slow",)])
def test_a_slow_member_counts_whoever_sees_the_attackers_commitment(receivers):
    counted = counted_steps(receivers)
    assert len(counted) == ROUNDS
    assert min(counted.values()) >= STEPS / SLOWNESS


def test_without_short_rounds_the_same_attacker_leaves_it_out():
    assert counted_steps(("a", "b"), short_rounds=False) == {}
