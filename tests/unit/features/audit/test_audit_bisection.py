"""Disputes in the tolerance tier find the wrong step by bisection, whoever stalls or misleads."""

import pytest
from msgspec.structs import replace

from torchbft.attacks.protocol.byzantine_peer import peer_builder
from torchbft.features.audit import interface as io
from torchbft.features.audit.attacks import AuditAgent
from torchbft.features.audit.ledger import queries
from torchbft.features.audit.ledger.bisection import PROBE_ROUNDS, midpoint, narrow
from torchbft.features.audit.ledger.events import AuditUnanswered
from torchbft.features.audit.ledger.records import AuditSettings
from torchbft.features.audit.ledger.statements import (
    AuditOpening,
    AuditProbe,
    AuditVerdict,
)
from torchbft.features.audit.simulator.part import OPENING_BYTES, Audits, audited_run
from torchbft.primitives.runspec import Training
from torchbft.primitives.wire import encode
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger.state import decode_state
from torchbft.protocols.round.ledger.validation import tx_error
from torchbft.sim.round.harness import RoundHarness, key_of

Obedient = type("Obedient", (AuditAgent,), {"name": "obedient", "results": {}})


class Disputes(Audits):
    """d cheats at one step of round 0, or else accuses. ``holds`` keeps a task's result back."""

    def __init__(self, wrong):
        super().__init__(lambda x: bool(wrong) and (x.member, x.round) == ("d", 0))
        self.wrong, self.tasks, self.holds = wrong, [], lambda peer, task: False

    def wrong_step(self, claim):
        return self.wrong

    def finish(self, peer, task):
        if self.holds(peer, task):
            self.harness.cluster.call_later(peer, 0.2, lambda: self.finish(peer, task))
        else:
            self.tasks.append((peer, task))
            super().finish(peer, task)

    def of(self, duty):
        return [task for _, task in self.tasks if task.duty == duty]


def start(wrong, *tricks, steps=8, rounds=1, inner_state="keep", **audit):
    run = audited_run("abcd", rounds=rounds, **{"rate": 1e-6, "probation": 1} | audit)
    run = replace(run, training=Training(rounds=rounds, inner_steps=steps, inner_state=inner_state))
    part, build = Disputes(wrong), peer_builder(Obedient, seed=b"s", attackers="d")
    part.tricks["d"] = set(tricks)
    harness = RoundHarness(run, parts=[part], byzantine={"d": build})
    harness.start()
    return harness, part


def finish(harness):
    assert harness.cluster.run(900.0, lambda: set("abc") <= harness.finished), harness.halted
    assert harness.violations() == []
    return harness.state


def silent(harness):
    return {event.case.member for event in harness.events if isinstance(event, AuditUnanswered)}


def test_every_step_is_found_within_the_bound():
    for steps, wrong in ((h, wrong) for h in range(1, 34) for wrong in range(1, h + 1)):
        (low, high), probes = narrow(0, steps, steps, steps), 1
        while high - low > 1:
            probe, probes = midpoint(low, high), probes + 1
            low, high = narrow(low, high, probe, probe if wrong <= probe else high)
        assert (high, 2 ** (probes - 1) < 2 * steps) == (wrong, True)
    with pytest.raises(ValueError, match="got 3"):
        narrow(0, 8, 4, 3)


@pytest.mark.parametrize(
    ("steps", "wrong", "inner_state", "probes", "judged"),
    [
        (8, 1, "keep", [8, 4, 2, 1], [0, 1]),
        (8, 6, "keep", [8, 4, 6, 5], [0, 5, 6]),
        (5, 5, "reset", [5, 2, 3, 4], [4, 5]),
        (8, 9, "keep", [8], [0, 8]),
        (1, 1, "reset", [1], [1]),
    ],
)
def test_the_panel_gets_the_wrong_step_and_its_states(steps, wrong, inner_state, probes, judged):
    harness, part = start(wrong, steps=steps, inner_state=inner_state)
    state = finish(harness)
    assert [event.case.step for event in harness.closed("failed")] == [wrong]
    assert [task.step for task in part.of(io.Duty.OPEN_STATE)] == probes
    panels = {(x.step, *(one.step for one in x.opened)) for x in part.of(io.Duty.JUDGE)}
    assert panels == {(wrong, *judged)}
    assert queries.marks(state).bisections == ()


@pytest.mark.parametrize("settings", [{"version": 2}, {"exact": True}])
def test_other_disputes_open_everything_at_once(settings):
    harness, part = start(6, **settings)
    finish(harness)
    assert (len(part.of(io.Duty.OPEN_ALL)), part.probes) == (1, {})
    assert not any(task.high or task.opened for _, task in part.tasks)


def test_the_cost_is_what_the_judges_and_the_member_did():
    harness, _ = start(6)
    known, (failed,) = queries.audits(finish(harness)), harness.closed("failed")
    votes = failed.case.failed_by
    assert known.replayed_steps == 4 * 8 + (8 + 4 + 2 + 1) + (8 + 8 + 4 + 2) + len(votes)
    fetched = 4 + 4 + 3 * len(set(votes) - {failed.case.auditor})
    assert known.opened_bytes == fetched * OPENING_BYTES


def test_the_panel_of_an_invalid_opening_gets_all_that_the_auditor_had():
    harness, part = start(6, "garble")
    finish(harness)
    assert [event.case.step for event in harness.closed("failed")] == [0]
    had = part.of(io.Duty.LOCATE)[-1].opened
    assert [one.step for one in had] == [0, 4, 8]
    assert {task.opened for task in part.of(io.Duty.JUDGE)} == {had}


def test_only_the_asked_state_and_the_ends_of_its_parts_are_valid():
    harness, part = start(6)

    def error(kind, author, *fields):
        head = (1, harness.state.genesis.run_id, 0, harness.state.current.number, author)
        return tx_error(m.sign(kind(*head, *fields), key_of(author)), harness.state)

    def reach(step, duty):
        def found():
            cases = (x for x in queries.audits(harness.state).cases if x.step == step)
            return next((x for x in cases if bool(x.opening_root) == (duty == "locate")), None)

        part.holds = lambda peer, task: (task.step, task.duty) == (step, duty)
        assert harness.cluster.run(60.0, found)
        return found()

    def named(case):
        verdict = AuditVerdict, case.auditor, case.number, case.turn, "fail"
        return [step for step in range(11) if not error(*verdict, step, b"")]

    assert named(reach(8, "locate")) == [0, 8, 9, 10]
    case = reach(6, "open-state")
    digest, place = case.claim.digest(), (bytes(32), 1)
    assert [x for x in range(10) if not error(AuditProbe, "d", case.number, digest, x, *place)] == [
        6
    ]
    assert error(AuditProbe, "a", case.number, digest, 6, *place)
    assert error(AuditProbe, "d", case.number, bytes(32), 6, *place)
    assert error(AuditOpening, "d", case.number, digest, True, *place)
    assert named(case) == []
    assert named(reach(6, "locate")) == [0, 6, 8, 10]
    assert error(AuditProbe, "d", case.number, digest, 6, *place)
    assert decode_state(encode(harness.state)) == harness.state


@pytest.mark.parametrize("trick", ["stall", "hide"])
def test_a_member_that_withholds_a_later_state_is_suspended(trick):
    harness, part = start(6, trick, "postpone")
    assert queries.suspended(finish(harness)) == ("d",)
    assert list(part.probes.values()) == [[8, 4]]


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_member_must_keep_serving_its_earlier_states(is_lost):
    harness, part = start(6)
    assert harness.cluster.run(60.0, lambda: len(part.of(io.Duty.OPEN_STATE)) == 2)
    last = part.of(io.Duty.LOCATE)[0].opening_root
    for name in "abcd":
        harness.cluster.crash(name)
        harness.plane.drop(name, last if is_lost else b"")
    harness.start()
    finish(harness)
    assert (silent(harness), len(harness.closed("failed"))) == (
        ({"d"}, 0) if is_lost else (set(), 1)
    )


def test_a_replaced_auditor_continues_from_the_interval():
    harness, part = start(6)

    def holds(peer, task):
        earlier = {name for name, one in part.tasks if one.duty == "locate" and one.step == 8}
        return task.duty == "locate" and task.step == 6 and peer in earlier

    part.holds = holds
    finish(harness)
    (failed,) = harness.closed("failed")
    assert (len(failed.case.replaced), failed.case.step, silent(harness)) == (1, 6, set())
    assert [task.step for task in part.of(io.Duty.LOCATE)] == [8, 4, 6, 5]


@pytest.mark.parametrize("tricks", [(), ("mislead",), ("babble",)])
def test_a_false_accuser_gains_nothing_by_the_steps_it_names(tricks):
    harness, part = start(0, "accuse", *tricks)
    assert queries.suspended(finish(harness)) == ()
    assert part.probes
    assert len(harness.closed("passed", "cleared")) == 4


def slowly(harness, rounds_of):
    """Hold each task of a bisection back for a number of rounds."""
    began = {}

    def holds(peer, task):
        now = harness.state.current.number
        return task.high and now < began.setdefault((peer, task), now) + rounds_of(peer, task)

    return holds


def left_out(harness, last):
    assert harness.cluster.run(900.0, lambda: last in harness.sets.decided)
    assert harness.violations() == []
    return [number for number, names in harness.sets.decided.items() if len(names) < 4]


@pytest.mark.slow
def test_stalling_at_every_probe_uses_one_allowance():
    """Each answer alone would be in time."""
    harness, part = start(6, rounds=99, window=8)
    part.holds = slowly(harness, lambda peer, task: 10 * (peer == "d"))
    assert left_out(harness, 32)
    assert (silent(harness), harness.closed("failed")) == (set(), [])


@pytest.mark.parametrize(("answer_rounds", "is_late"), [(PROBE_ROUNDS - 1, False), (10, True)])
def test_only_the_members_own_delays_use_up_its_time(answer_rounds, is_late):
    harness, _ = start(6, rounds=99, window=8)
    assert harness.cluster.run(60.0, lambda: queries.marks(harness.state).bisections)
    state = harness.state
    (number,) = (case.number for case in queries.audits(state).cases if case.is_disputed)

    def after(rounds):
        return replace(state, current=replace(state.current, number=state.current.number + rounds))

    missed = []
    for _ in range(5):
        state = queries.with_deadline(state, number, is_owed=True)
        state = after(answer_rounds)
        missed.append(state.current.number >= dict(queries.marks(state).deadlines)[number])
        state = queries.with_deadline(state, number, is_owed=False)
        state = after(50)  # the accuser's turn
    assert any(missed) == is_late


@pytest.mark.slow
def test_one_failure_ends_the_other_disputes_and_the_rest_of_their_auditors():
    harness, part = start(6, rounds=20, rate=1.0)
    part.cheats = lambda claim: claim.member == "d"
    assert harness.cluster.run(60.0, lambda: harness.closed("failed"))
    assert any(event.case.is_disputed for event in harness.closed("dropped"))
    known = queries.marks(harness.state)
    assert (known.bisections, known.accusers) == ((), ())


def test_the_checker_reports_a_dispute_that_opens_too_many_states(monkeypatch):
    monkeypatch.setattr(f"{queries.__package__}.cases.midpoint", lambda low, high: low + 1)
    harness, _ = start(8)
    harness.cluster.run(60.0, lambda: harness.closed("failed"))
    assert any("too many states" in line for line in harness.violations())


def test_overlap_needs_a_carry():
    run = audited_run("abcd", rounds=1, rate=1.0)
    overlapped = replace(run, training=replace(run.training, overlap=True))
    assert [AuditSettings.from_run(one).carries for one in (run, overlapped)] == [False, True]


@pytest.mark.parametrize("inner_state", ["keep", "reset"])
def test_a_cheat_that_hides_from_the_search_fails_once_every_state_is_opened(inner_state):
    harness, part = start(3, "decoy", inner_state=inner_state)
    assert queries.suspended(finish(harness)) == ("d",)
    assert len(part.of(io.Duty.OPEN_ALL)) == 1


def test_an_accuser_alone_cannot_make_a_member_open_every_state():
    harness, part = start(0, "accuse", "insist")
    assert queries.suspended(finish(harness)) == ()
    assert any(task.step == task.claim.steps + 2 for task in part.of(io.Duty.REPLAY))
    assert not part.of(io.Duty.OPEN_ALL)
