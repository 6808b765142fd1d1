"""Tickets, staleness, verdicts and suspension, in the simulator."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from torchbft.features.credit.ledger import rating
from torchbft.features.credit.ledger.queries import standings
from torchbft.features.credit.ledger.scores import FOUNDER_REPUTATION
from torchbft.features.rollouts.ledger import queries
from torchbft.features.rollouts.ledger.events import TicketClosed, TicketOutcome
from torchbft.features.rollouts.ledger.records import Order, Policy, RolloutState, Ticket
from torchbft.features.rollouts.ledger.statements import RolloutsMade, RolloutVerdict
from torchbft.features.rollouts.simulator import SimulatedRollouts, rollout_run
from torchbft.features.scoring.ledger import UNIT
from torchbft.primitives.incentives import Credit
from torchbft.primitives.wire import WIRE_VERSION
from torchbft.protocols.peer import create_application
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger.state import extension
from torchbft.protocols.round.ledger.validation import tx_error
from torchbft.sim.round.harness import RoundHarness, admission_of, key_of, simulated_run


def rollout_harness(run, findings=None, **options):
    return RoundHarness(run, parts=[SimulatedRollouts(findings)], **options)


def finish(harness, *down):
    """Run until everyone but ``down`` has finished, and return the last ledger state."""
    names = [name for name in harness.names if name not in down]
    harness.start(*names)
    assert harness.cluster.run(900.0, lambda: len(harness.finished) == len(names))
    assert harness.violations() == []
    return harness.application("l0").state


def staleness(harness):
    return {
        now - order.policy.version
        for _, now, orders in harness.part(SimulatedRollouts).trained
        for order in orders
    }


def signed(state, kind, author, *fields):
    head = (WIRE_VERSION, state.genesis.run_id, state.epoch, state.current.number, author)
    return m.sign(kind(*head, *fields), key_of(author))


@pytest.mark.parametrize("bound", [0, 1])
def test_learners_train_on_distinct_batches_within_the_staleness_bound(bound):
    harness = rollout_harness(rollout_run(4, 3, rounds=3, max_staleness=bound, batches_per_round=2))
    state = finish(harness)
    assert staleness(harness) == set(range(bound + 1))
    seeds = [
        order.ticket.seed
        for _, _, orders in harness.part(SimulatedRollouts).trained
        for order in orders
    ]
    assert len(set(seeds)) == len(seeds) == len(harness.closed(TicketOutcome.PASSED)) == 24
    assert queries.suspended(state) == ()
    stale = Order(Ticket(0, "w0", bytes(32), 0), Policy(1, bytes(32)))
    harness.part(SimulatedRollouts).check_training("l0", [stale])
    assert len(harness.violations()) == 1


def test_the_ledger_rejects_a_stale_or_unknown_policy_and_another_workers_ticket():
    harness = rollout_harness(rollout_run(1, 2, rounds=5, max_staleness=1))
    harness.start("l0", "w0")
    seen = set()

    def has_reached_policy_2():
        seen.update(queries.policies(state := harness.application("l0").state))
        return queries.version(state) == 2

    assert harness.cluster.run(60.0, has_reached_policy_2)
    state, roots = harness.application("l0").state, {one.version: one.root for one in seen}
    (ticket,) = (one.number for one in extension(state, RolloutState).tickets if one.worker == "w1")

    def is_valid(author, version, root):
        tx = signed(state, RolloutsMade, author, ticket, version, root, bytes(32), 1)
        return tx_error(tx, state) is None

    assert is_valid("w1", 1, roots[1])
    assert is_valid("w1", 2, roots[2])
    assert not is_valid("w1", 0, roots[0])
    assert not is_valid("w1", 2, roots[0])
    assert not is_valid("w0", 2, roots[2])


def test_rollout_statements_are_invalid_in_other_runs():
    state = create_application(simulated_run(["a"], rounds=1)).state
    assert "does not enable rl" in tx_error(signed(state, RolloutVerdict, "a", 0, "pass"), state)


def test_fast_cheating_workers_are_suspended_by_two_learners_and_void_no_round():
    harness = rollout_harness(
        rollout_run(4, 3, rounds=3),
        lambda learner, order: "pass" if order.ticket.worker == "w0" else "wrong-tokens",
    )
    harness.part(SimulatedRollouts).slowdowns = {"w1": 0.01, "w2": 0.01}
    state = finish(harness)
    assert queries.suspended(state) == ("w1", "w2")
    assert all(len(e.batch.rejected_by) >= 2 for e in harness.closed(TicketOutcome.FAILED))
    assert queries.standing(state, "w1").reason == "wrong-tokens"
    assert sorted(harness.sets.decided) == [0, 1, 2]


def test_a_byzantine_learner_cannot_frame_a_worker_and_is_then_ignored():
    harness = rollout_harness(
        rollout_run(4, 2, rounds=3), lambda learner, order: "copied" if learner == "l3" else "pass"
    )
    state = finish(harness)
    assert queries.suspended(state) == ()
    assert queries.standing(state, "l3").contradicted > 0
    assert "l3" not in {
        e.batch.learner for e in harness.closed(TicketOutcome.PASSED) if e.round > 1
    }


def test_a_suspension_ends_and_the_next_one_is_twice_as_long():
    harness = rollout_harness(
        rollout_run(1, 2, rounds=9, suspension_rounds=2, max_staleness=0),
        lambda learner, order: "wrong-reward" if order.ticket.worker == "w1" else "pass",
    )
    harness.part(SimulatedRollouts).slowdowns = {"w1": 0.1}
    finish(harness)
    assert [event.round for event in harness.closed(TicketOutcome.FAILED)] == [0, 2, 6]


@pytest.mark.parametrize(
    ("length", "reason"), [(0, "empty"), (2**40, "oversized"), (9, "unavailable")]
)
def test_a_batch_that_cannot_be_fetched_suspends_its_worker_with_the_reason(length, reason):
    harness = rollout_harness(rollout_run(4, 3, rounds=3))
    harness.part(SimulatedRollouts).lengths = {"w2": length}
    state = finish(harness)
    assert queries.suspended(state) == ("w2",)
    assert queries.standing(state, "w2").reason == reason


def test_a_silent_worker_is_recorded_but_neither_awaited_nor_suspended():
    harness = rollout_harness(rollout_run(1, 2, rounds=4, max_staleness=1))
    state = finish(harness, "w1")
    assert [event.ticket.worker for event in harness.closed(TicketOutcome.WITHHELD)] == ["w1"]
    assert (queries.standing(state, "w1").withheld, queries.suspended(state)) == (1, ())


def test_a_learner_that_cannot_check_any_batch_abstains_instead_of_blocking_the_run():
    harness = rollout_harness(
        rollout_run(1, 1, rounds=1), lambda learner, order: "pass" if order.ticket.number else None
    )
    finish(harness)
    assert sorted(harness.sets.decided) == [1]


def test_the_run_continues_after_every_member_restarts():
    harness = rollout_harness(rollout_run(4, 2, rounds=3))
    harness.start()
    assert harness.cluster.run(60.0, lambda: len(harness.part(SimulatedRollouts).trained) == 5)
    for name in harness.names:
        harness.cluster.crash(name)
    assert queries.suspended(finish(harness)) == ()


def test_a_worker_can_be_admitted_by_vote():
    run = rollout_run(1, 1, rounds=4)
    harness = rollout_harness(run, joiners=["w9"])
    harness.proposals = (replace(admission_of(run, "w9"), contributor=False, validator=False),)
    assert queries.standing(finish(harness), "w9").passed > 0


@pytest.mark.parametrize(
    ("outcome", "credit", "change"),
    [("passed", UNIT // 2, 1), ("failed", 0, -1), ("withheld", 0, -1), ("unused", 0, 0)],
)
def test_tickets_feed_credit_and_reputation(outcome, credit, change):
    run = replace(rollout_run(1, 1, rounds=1, batches_per_round=2), credit=Credit())
    closed = TicketClosed(0, Ticket(0, "w0", bytes(32), 0), TicketOutcome(outcome))
    after = standings(rating.on_events(create_application(run).state, [closed])[0])["w0"]
    assert after.credit == credit
    assert (after.reputation > FOUNDER_REPUTATION) - (
        after.reputation < FOUNDER_REPUTATION
    ) == change
