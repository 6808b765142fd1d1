"""Votes among workers that lie: what 2f+1 promise, 2f cannot, and small committees risk."""

import math
from itertools import combinations
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from checks import raises
from torchbft.primitives.effects import Tick
from torchbft.primitives.errors import MisuseError, PreconditionError
from torchbft.primitives.ids import PeerId
from torchbft.protocols.redundancy.committee import Committee
from torchbft.protocols.redundancy.interface import (
    AskWorkers,
    BeginVote,
    VoteResult,
    WorkerAnswered,
    WorkerFailed,
)
from torchbft.protocols.redundancy.machine import TIMED_OUT, VotingMachine
from vote_driver import SILENT, TIMEOUT, decide, names, number_apart, vote

RIGHT, WRONG = "right", "wrong"


@settings(max_examples=400, deadline=None)
@given(st.data())
def test_2f_plus_1_workers_are_always_right(data: st.DataObject) -> None:
    """The proposition: k = 2f+1, at most f Byzantine, deterministic execution."""
    f = data.draw(st.integers(0, 5))
    spare = data.draw(st.integers(0, 4))
    lies = data.draw(st.lists(st.sampled_from([WRONG, "other", RIGHT, SILENT]), max_size=f))
    answers = [*lies, *[RIGHT] * (2 * f + 1 + spare - len(lies))]
    order = data.draw(st.permutations(range(len(answers))))
    shuffled = [answers[i] for i in order]
    decided = vote(shuffled, data.draw(st.integers(0, 2**32)), f=f)
    assert decided.answer == RIGHT
    assert decided.risk == 0.0
    honest = {
        name for name, answer in zip(names(len(answers)), shuffled, strict=True) if answer is RIGHT
    }
    assert not honest & {*decided.outliers, *decided.failed}


@pytest.mark.parametrize("f", [1, 2, 3])
def test_2f_workers_can_be_wrong(f: int) -> None:
    """The negative control. f liars who agree look like the f honest ones, so whoever is content
    with f equal answers is sometimes wrong, and whoever wants f+1 gets none."""
    answers = [RIGHT] * f + [WRONG] * f
    content = [vote(answers, seed, f=f - 1).answer for seed in range(40)]
    assert {RIGHT, WRONG} == {*content}
    with raises(PreconditionError, "too-few-workers"):
        vote(answers, f=f)
    silent = [*answers, SILENT]
    assert all(vote(silent, seed, f=f).failure for seed in range(40))


@pytest.mark.parametrize("n", [1, 3, 5, 7, 13])
def test_honest_workers_cost_f_plus_1_of_2f_plus_1(n: int) -> None:
    f = (n - 1) // 2
    for seed in range(20):
        decided = vote([RIGHT] * n, seed)
        assert len(decided.asked) == f + 1
        assert decided.outliers == ()


def test_a_lie_makes_others_answer_and_is_flagged() -> None:
    asked = set()
    for seed in range(30):
        decided = vote([WRONG, *[RIGHT] * 4], seed)
        assert decided.answer == RIGHT
        met = names(5)[0] in decided.asked
        assert decided.outliers == ((names(5)[0],) if met else ())
        asked.add((met, len(decided.asked)))
    assert asked == {(False, 3), (True, 5)}


@pytest.mark.parametrize("error", [RuntimeError, MemoryError, TypeError, IndexError])
def test_an_answer_that_cannot_be_compared_is_an_outlier(error: type[Exception]) -> None:
    def compared(one: object, other: object) -> float:
        if WRONG in (one, other):
            raise error
        return float(one != other)

    answers = dict(zip(names(5), [WRONG, *[RIGHT] * 4], strict=True))
    met = 0
    for seed in range(30):
        decided = decide(VotingMachine(Committee(names(5)), compared), answers, seed)
        assert decided.answer == RIGHT
        assert decided.outliers == (names(5)[:1] if names(5)[0] in decided.asked else ())
        met += len(decided.outliers)
    assert met


def test_a_small_committee_is_wrong_as_often_as_it_says() -> None:
    """7 workers, 2 liars, k = 3, two asked first: 1 in 21."""
    answers = [WRONG, WRONG, *[RIGHT] * 5]
    found = [vote(answers, seed, f=2, k=3) for seed in range(4000)]
    wrong = sum(decided.answer == WRONG for decided in found) / len(found)
    risks = [decided.risk for decided in found if len(decided.asked) == 2]
    assert risks == pytest.approx([1 / 21] * len(risks))
    assert {decided.risk for decided in found if len(decided.asked) > 2} == {0.0}
    deviation = math.sqrt(1 / 21 * 20 / 21 / len(found))
    assert abs(wrong - 1 / 21) < 4 * deviation


@pytest.mark.parametrize(
    ("n", "f", "agreeing", "asked"), [(7, 2, 2, 2), (7, 2, 2, 3), (9, 4, 3, 4), (5, 2, 1, 1)]
)
def test_risk_is_counted_over_all_draws(n: int, f: int, agreeing: int, asked: int) -> None:
    draws = [*combinations(range(n), asked)]
    bad = sum(sum(worker < f for worker in drawn) >= agreeing for drawn in draws)
    committee = Committee(names(n), f)
    assert committee.risk(agreeing, asked) == pytest.approx(bad / len(draws))
    assert committee.risk(f + 1, asked) == 0.0


def test_the_draw_follows_the_beacon_and_nothing_else() -> None:
    committee = Committee(names(7))
    random = Random(0)
    firsts = [committee.draw(random.randbytes(32))[0] for _ in range(2100)]
    assert committee.draw(bytes(32)) == committee.draw(bytes(32))
    assert all(abs(firsts.count(name) - 300) < 80 for name in names(7))
    assert {*committee.draw(bytes(32), last=names(3))[4:]} == {*names(3)}


def test_who_is_silent_is_replaced_after_the_time_out() -> None:
    machine = VotingMachine(Committee(names(5)), number_apart, timeout=TIMEOUT)
    (first,) = machine.handle(BeginVote(bytes(32)), 0.0)
    assert isinstance(first, AskWorkers)
    assert machine.deadline() == TIMEOUT
    machine.handle(WorkerAnswered(first.workers[0], 1), 1.0)
    (more,) = machine.handle(WorkerFailed(first.workers[1], "broke down"), 2.0)
    assert isinstance(more, AskWorkers)
    assert len(more.workers) == 1
    machine.handle(WorkerAnswered(more.workers[0], 1), 3.0)
    (last,) = machine.handle(Tick(), TIMEOUT)
    assert isinstance(last, AskWorkers)
    (decided,) = machine.handle(WorkerAnswered(last.workers[0], 1), 11.0)
    assert isinstance(decided, VoteResult)
    assert decided.failed == {first.workers[1]: "broke down", first.workers[2]: TIMED_OUT}
    assert machine.handle(Tick(), 99.0) == []
    assert machine.deadline() is None


def test_answers_that_nobody_asked_for_and_second_ones_do_not_count() -> None:
    machine = VotingMachine(Committee(names(5)), number_apart)
    (ask,) = machine.handle(BeginVote(bytes(32)), 0.0)
    assert isinstance(ask, AskWorkers)
    stranger = next(name for name in names(5) if name not in ask.workers)
    liar = ask.workers[0]
    for worker in (stranger, PeerId("nobody"), liar, liar, liar):
        assert machine.handle(WorkerAnswered(worker, 9), 0.0) == []
    machine.handle(WorkerAnswered(liar, 1), 0.0)  # it thinks again
    said = [machine.handle(WorkerAnswered(worker, 1), 0.0) for worker in ask.workers[1:]]
    assert all(isinstance(effect, AskWorkers) for effects in said for effect in effects)
    with pytest.raises(MisuseError):
        machine.handle(BeginVote(bytes(32)), 0.0)


@settings(max_examples=200, deadline=None)
@given(st.data())
def test_in_between_answers_end_near_an_honest_one(data: st.DataObject) -> None:
    """Honest answers within ε of each other, liars anywhere: also at the edge of the ball."""
    f, epsilon = data.draw(st.integers(1, 4)), 1.0
    honest = data.draw(st.lists(st.floats(0, epsilon), min_size=f + 1, max_size=f + 4))
    lies = data.draw(st.lists(st.floats(-3, 4), max_size=f))
    spare = [0.5] * max(0, 2 * f + 1 - len(honest) - len(lies))
    answers = dict(zip(names(len(honest + lies + spare)), honest + spare + lies, strict=True))
    machine = VotingMachine(Committee(tuple(answers), f), number_apart, epsilon)
    decided = decide(machine, answers, data.draw(st.integers(0, 99)))
    assert min(abs(decided.answer - it) for it in honest + spare) <= epsilon
    truthful = [*answers][: len(honest + spare)]
    assert not {*truthful} & {*decided.outliers}


def test_without_a_ball_a_median_is_between_the_honest_ones() -> None:
    answers = dict(zip(names(5), [1.0, 2.0, 3.0, 1e9, -1e9], strict=True))

    def median(values: list[float]) -> float:
        return sorted(values)[len(values) // 2]

    machine = VotingMachine(Committee(names(5)), number_apart, 0.1, combine=median)  # type: ignore[arg-type]
    decided = decide(machine, answers)
    assert 1.0 <= decided.answer <= 3.0
    assert decide(VotingMachine(Committee(names(5)), number_apart, 0.1), answers).failure


@pytest.mark.parametrize(
    ("n", "f", "k", "code"),
    [
        (0, -1, -1, "invalid-workers"),
        (65, -1, -1, "invalid-workers"),
        (4, 2, -1, "too-few-workers"),
        (5, 1, 4, "invalid-committee-size"),
        (5, 1, 0, "invalid-committee-size"),
        (5, -2, -1, "too-few-workers"),
    ],
)
def test_committees_that_promise_nothing_are_refused(n: int, f: int, k: int, code: str) -> None:
    with raises(PreconditionError, code):
        Committee(names(n), f, k)
