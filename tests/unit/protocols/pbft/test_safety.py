"""Each voting rule of ``safety.py``, and an exhaustive check that together they never conflict."""

from itertools import permutations

import pytest

from torchbft.primitives.ids import Height, View
from torchbft.protocols.pbft.messages import (
    NO_DIGEST,
    Certificate,
    TimeoutCertificate,
    Vote,
    VoteKind,
)
from torchbft.protocols.pbft.safety import (
    VotingRecord,
    are_conflicting,
    justification_error,
    may_finalize,
    may_prepare,
    may_propose,
    may_time_out,
    required_digest,
)

A, B = b"A" * 32, b"B" * 32


def vote(
    kind: VoteKind, view: int, digest: bytes = A, high: int = 0, author: str = "p0", height: int = 1
) -> Vote:
    return Vote(kind, Height(height), View(view), View(high), digest, author, bytes(64))


def certificate(view: int, digest: bytes = A, kind: VoteKind = VoteKind.PREPARE) -> Certificate:
    return Certificate(kind, Height(1), View(view), digest, (), ())


def timeouts(view: int, prepared: Certificate | None = None) -> TimeoutCertificate:
    return TimeoutCertificate(Height(1), View(view), (), (), (), prepared)


def signed(*votes: Vote, high: Certificate | None = None) -> VotingRecord:
    state = VotingRecord(high=high)
    for each in votes:
        state.record(each)
    return state


def test_rule_1_each_kind_is_signed_once_per_view() -> None:
    state = signed(
        vote(VoteKind.PROPOSE, 0),
        vote(VoteKind.PREPARE, 0),
        vote(VoteKind.FINALIZE, 0),
        high=certificate(0),
    )
    assert not may_propose(state, View(0))
    assert not may_prepare(state, View(0), A, None)
    assert not may_finalize(state, certificate(0))
    assert may_time_out(state, View(0))
    assert may_propose(state, View(1))
    assert may_prepare(state, View(1), A, timeouts(0))


def test_nothing_is_signed_in_or_before_a_view_after_timing_out() -> None:
    state = signed(vote(VoteKind.TIME_OUT, 3, NO_DIGEST))
    for view in range(4):
        assert not may_propose(state, View(view))
        assert not may_prepare(state, View(view), A, timeouts(view - 1) if view else None)
        assert not may_finalize(state, certificate(view))
        assert not may_time_out(state, View(view))
    assert may_propose(state, View(4))
    assert may_time_out(state, View(4))


@pytest.mark.parametrize(
    ("view", "digest", "justification", "reason"),
    [
        (0, A, None, None),
        (0, A, timeouts(0), "must not carry"),
        (1, A, None, "missing"),
        (1, A, timeouts(0), None),
        (2, A, timeouts(0), "missing"),
        (2, A, timeouts(2), "missing"),
        (2, A, timeouts(1, certificate(0, A)), None),
        (2, B, timeouts(1, certificate(0, A)), "differs"),
    ],
)
def test_rule_2_a_proposal_needs_a_matching_justification(
    view, digest, justification, reason
) -> None:
    found = justification_error(View(view), digest, justification)
    assert found is None if reason is None else reason in found
    assert may_prepare(VotingRecord(), View(view), digest, justification) == (reason is None)


def test_only_a_locked_block_must_be_proposed_again() -> None:
    assert required_digest(None) is None
    assert required_digest(timeouts(3)) is None
    assert required_digest(timeouts(3, certificate(1, B))) == B


def test_rule_3_a_finalize_vote_needs_a_prepare_certificate() -> None:
    assert may_finalize(VotingRecord(), certificate(0))
    assert not may_finalize(VotingRecord(), certificate(0, kind=VoteKind.FINALIZE))


def test_rule_4_a_timeout_carries_the_highest_certificate() -> None:
    state = VotingRecord()
    assert state.high_mark == 0
    for view in (1, 4, 2):
        state.learn(certificate(view))
    assert state.high.view == 4
    assert state.high_mark == 5
    assert not may_time_out(state, View(3)), "no timeout in a view below the lock"
    assert may_time_out(state, View(4))


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        (vote(VoteKind.PREPARE, 0, A), vote(VoteKind.PREPARE, 0, B), True),
        (vote(VoteKind.PREPARE, 0, A), vote(VoteKind.PREPARE, 0, A), False),
        (vote(VoteKind.PREPARE, 0, A), vote(VoteKind.PREPARE, 1, B), False),
        (vote(VoteKind.PREPARE, 0, A), vote(VoteKind.FINALIZE, 0, B), False),
        (vote(VoteKind.PREPARE, 0, A), vote(VoteKind.PREPARE, 0, B, author="p1"), False),
        (vote(VoteKind.PREPARE, 0, A), vote(VoteKind.PREPARE, 0, B, height=2), False),
        (vote(VoteKind.PROPOSE, 2, A), vote(VoteKind.PROPOSE, 2, B), True),
        (vote(VoteKind.TIME_OUT, 2, NO_DIGEST, 1), vote(VoteKind.TIME_OUT, 2, NO_DIGEST, 2), True),
        (vote(VoteKind.TIME_OUT, 2, NO_DIGEST, 1), vote(VoteKind.TIME_OUT, 3, NO_DIGEST, 2), False),
        (vote(VoteKind.FINALIZE, 1, A), vote(VoteKind.TIME_OUT, 1, NO_DIGEST, 2), False),
        (vote(VoteKind.FINALIZE, 1, A), vote(VoteKind.TIME_OUT, 1, NO_DIGEST, 1), True),
        (vote(VoteKind.FINALIZE, 1, A), vote(VoteKind.TIME_OUT, 7, NO_DIGEST, 1), True),
        (vote(VoteKind.FINALIZE, 1, A), vote(VoteKind.TIME_OUT, 7, NO_DIGEST, 5), False),
        (vote(VoteKind.FINALIZE, 1, A), vote(VoteKind.TIME_OUT, 0, NO_DIGEST, 0), False),
    ],
)
def test_which_pairs_of_votes_conflict(first: Vote, second: Vote, expected: bool) -> None:
    assert are_conflicting(first, second) is expected
    assert are_conflicting(second, first) is expected


def test_no_order_of_events_makes_an_honest_validator_sign_conflicting_votes() -> None:
    """Try every order of two views' proposals, certificates and timeouts."""
    events = [
        ("proposal", 0, A),
        ("proposal", 0, B),
        ("certificate", 0, A),
        ("timeout", 0, NO_DIGEST),
        ("proposal", 1, A),
        ("certificate", 1, A),
        ("timeout", 1, NO_DIGEST),
    ]
    for order in permutations(events):
        state, votes = VotingRecord(), []
        for what, view, digest in order:
            made = react(state, what, View(view), digest)
            if made is not None:
                state.record(made)
                votes.append(made)
        assert not any(are_conflicting(a, b) for a in votes for b in votes)


def react(state: VotingRecord, what: str, view: View, digest: bytes) -> Vote | None:
    if what == "proposal":
        justification = timeouts(0, state.high) if view else None
        allowed = may_prepare(state, view, digest, justification)
        return vote(VoteKind.PREPARE, view, digest) if allowed else None
    if what == "certificate":
        state.learn(certificate(view, digest))
        allowed = may_finalize(state, certificate(view, digest))
        return vote(VoteKind.FINALIZE, view, digest) if allowed else None
    allowed = may_time_out(state, view)
    return vote(VoteKind.TIME_OUT, view, NO_DIGEST, state.high_mark) if allowed else None
