"""Crashes between any two effects: nothing is signed twice, and the run continues."""

from functools import partial

import pytest

from round_scenario import HONEST, Scenario
from torchbft.protocols.round.ledger import messages as m

A = "peer-0"


def run_with_crash(after_effects: int) -> Scenario:
    """Run two rounds. The simulated trainer produces a different payload after a restart."""
    run = Scenario(*[HONEST] * 4, rounds=2, seed=1).begin()
    run.cluster.on_crash = lambda name: run.cluster.clock.after(0.2, partial(run.start, name))
    run.cluster.crash_in(A, after_effects)
    return run.finish()


@pytest.mark.slow
@pytest.mark.parametrize("offset", range(5))
def test_a_crash_between_any_two_effects_is_survived(offset: int) -> None:
    step = offset
    while (run := run_with_crash(step)).cluster.nodes[A].life == 2:
        assert run.models[A].root == run.roots.roots[1], step
        assert not run.void, step
        step += 5
    assert step > 50, "the crash points cover both rounds"


def test_all_peers_crash_together_and_continue() -> None:
    run = Scenario(*[HONEST] * 4, rounds=3, seed=2).begin()
    run.until(lambda: 1 in run.decided)
    for name in run.names:
        run.cluster.crash(name)
        run.cluster.clock.after(1.0 + 0.1 * run.random.random(), partial(run.start, name))
    assert sorted(run.finish().decided) == [0, 1, 2]


def test_members_that_return_one_after_the_other_wait_for_each_other() -> None:
    run = Scenario(*[HONEST] * 4, rounds=3, seed=2).begin()
    run.until(lambda: run.state.unsigned_round)
    for index, name in enumerate(run.names):
        run.cluster.crash(name)
        run.cluster.clock.after(1.0 + 1000.0 * index, partial(run.start, name))
    assert run.finish(5000.0).now > 3000.0


def test_a_restart_with_another_root_does_not_replace_the_root_vote() -> None:
    run = Scenario(*[HONEST] * 4, rounds=2, seed=3).begin()

    def votes() -> list[m.RootVote]:
        return [s for s in run.signed_by(A) if isinstance(s, m.RootVote) and s.round == 0]

    run.until(votes).models[A].root = b"another root, from another build"
    run.restart(A)
    assert [vote.root for vote in votes()] == [run.finish().roots.roots[0]]
    assert len(votes()) == 1
