"""Which setups differ, and when the odd member stops."""

import itertools
import math
import struct

import pytest

from torchbft.protocols.fingerprints import differs, judge_setup, mismatch_warnings

TOLERANCE = 1e-3


def step(*scales):
    return struct.pack("<48f", *(scale * (i + 1) for scale in scales for i in range(16)))


SAME = dict.fromkeys(("model", "data", "generator", "rates", "source"), bytes(32))
SAME["step"] = step(1, 1, 1)
OTHER = dict.fromkeys(SAME, b"x" * 32) | {"step": step(2, 2, 2)}


def but(*subjects):
    return SAME | {subject: OTHER[subject] for subject in subjects}


def judge(setups, members="abcd", f=1):
    return judge_setup("a", setups, members, f, TOLERANCE)


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        (step(1.0019, 1.0019, 1.0019), False),
        (step(1.0021, 1.0021, 1.0021), True),
        (step(5, 1, 5), False),
        (step(1, 1, math.nan), True),
        (step(1, math.inf, 1), True),
        (step(1e37, -1e37, 1e37), True),
        (step(1, 1, 1)[:-4], True),
    ],
)
def test_gradients_differ_if_every_trial_does_or_one_is_invalid(other, expected):
    pair = SAME["step"], other
    assert differs("step", *pair, TOLERANCE) == differs("step", *pair[::-1], TOLERANCE) == expected


def test_zero_gradients_agree():
    assert not differs("step", step(0, 0, 0), step(0, 0, 0), TOLERANCE)


@pytest.mark.parametrize("subject", SAME)
def test_the_odd_member_stops_unless_only_its_source_differs(subject):
    setups = {"a": but(subject), "b": SAME, "c": SAME}
    verdict = judge(setups)
    assert list(mismatch_warnings("b", setups, TOLERANCE)) == [subject]
    assert judge_setup("b", setups, "abcd", 1, TOLERANCE).error is None
    if subject == "source":
        assert verdict.error is None
    else:
        assert (verdict.error.code, verdict.subjects) == ("setup-differs", (subject,))
        assert (verdict.awaited, "b, c" in verdict.error.what) == ((), True)


def test_gradients_are_not_reported_if_something_else_explains_them():
    setups = {"a": SAME, "b": but("data", "step"), "c": but("step")}
    warnings = mismatch_warnings("a", setups, TOLERANCE)
    assert list(warnings) == ["data", "step"]
    assert "step of c computes" in warnings["step"]


def test_f_members_cannot_stop_an_honest_one_whoever_has_announced():
    for flags in itertools.product([False, True], repeat=4):
        honest = dict.fromkeys(itertools.compress("bcde", flags), SAME)
        setups = {"a": SAME, "f": OTHER, "g": OTHER, "stranger": OTHER} | honest
        assert judge(setups, "abcdefg", 2).error is None
    assert judge({"a": SAME, "e": OTHER, "f": OTHER, "g": OTHER}, "abcdefg", 2).error


def test_a_member_waits_for_a_quorum_or_an_agreeing_majority():
    assert judge({"a": SAME, "b": SAME}).awaited == ("c", "d")
    assert judge({"a": SAME, "b": SAME, "c": OTHER}).awaited == ()
    assert judge(dict.fromkeys("abc", SAME), "abcdefg", 2).awaited == tuple("defg")
    assert judge(dict.fromkeys("abcd", SAME), "abcdefg", 2).awaited == ()


def test_a_member_does_not_stop_while_the_others_may_still_side_with_it():
    setups = dict.fromkeys("ab", SAME) | dict.fromkeys("efg", OTHER)
    assert judge(setups, "abcdefg", 2).awaited == ("c", "d")
    assert judge(setups | {"c": SAME, "d": SAME}, "abcdefg", 2).error is None
    assert judge(setups | {"c": SAME, "d": OTHER}, "abcdefg", 2).error
