"""Honest members end with one initial model, which is one of theirs, or all of them stop."""

import random

import pytest

from torchbft.primitives.faults import FaultModel
from torchbft.protocols.initial_model import StartAnnouncements, judge_start

PLANTED = b"planted"


def settle(starts, byzantine, draws, f=None):
    """Deliver announcements in a random order. Return the honest members' roots and last actions.

    The Byzantine members sort first, and send each member roots of their choice.
    """
    attackers = [f"a{index}" for index in range(byzantine)]
    roots = {f"h{index}": root for index, root in enumerate(starts)}
    names = sorted([*attackers, *roots])
    faults = FaultModel(len(names))
    views = {name: {name: root} for name, root in roots.items()}
    links = {(x, y): [roots[x]] for x in roots for y in roots if x != y}
    for attacker in attackers:
        for name in roots:
            links[attacker, name] = draws.choices([PLANTED, *starts], k=draws.randint(0, 3))
    kept = {x: {y: draws.choice([PLANTED, *starts]) for y in attackers} for x in roots}
    actions = dict.fromkeys(roots, "wait")
    while busy := [link for link, queue in links.items() if queue]:
        sender, name = draws.choice(busy)
        views[name][sender] = links[sender, name].pop(0)
        while actions[name] not in ("keep", "stop"):
            verdict = judge_start(
                roots[name],
                StartAnnouncements(views[name], kept[name], has_waited=bool(byzantine)),
                names,
                faults.f if f is None else f,
                lambda holders: len(holders) >= faults.quorum,
            )
            actions[name] = verdict.action
            if verdict.action != "adopt":
                break
            roots[name] = views[name][name] = verdict.root
            for other in roots.keys() - {name}:
                links[name, other].append(verdict.root)
    return {*roots.values()}, {*actions.values()}


def outcomes(starts, byzantine=0, **options):
    starts = [letter.encode() for letter in starts]
    return [settle(starts, byzantine, random.Random(seed), **options) for seed in range(200)]


@pytest.mark.parametrize("starts", ["xy", "xyz", "xyy", "xxxy", "xyzz", "xxyy", "xxxyzuv"])
def test_members_adopt_a_model_that_more_than_f_have(starts):
    for roots, actions in outcomes(starts):
        assert (len(roots), actions) == (1, {"keep"})


@pytest.mark.parametrize("starts", ["wxyz", "xxyyzzw"])
def test_all_stop_if_there_is_none(starts):
    assert all(actions == {"stop"} for _, actions in outcomes(starts))


@pytest.mark.parametrize(("starts", "byzantine"), [("xxx", 1), ("xxxxx", 2)])
def test_attackers_neither_stop_nor_move_members_that_agree(starts, byzantine):
    assert all(found == ({b"x"}, {"keep"}) for found in outcomes(starts, byzantine))


@pytest.mark.parametrize(("starts", "byzantine"), [("xyz", 1), ("xxy", 1), ("vwxyz", 2)])
def test_attackers_plant_no_model(starts, byzantine):
    assert all(PLANTED not in roots for roots, _ in outcomes(starts, byzantine))


@pytest.mark.parametrize(("has_waited", "action"), [(False, "wait"), (True, "adopt")])
def test_a_member_that_could_change_the_choice_is_awaited_only_for_a_while(has_waited, action):
    roots = {"a": b"x", "b": b"y", "c": b"y"}
    heard = StartAnnouncements(roots, has_waited=has_waited)
    assert judge_start(b"x", heard, "abcd", 1, lambda _: False).action == action


@pytest.mark.parametrize(("kept", "action"), [({}, "wait"), ({"b": b"x"}, "adopt")])
def test_a_member_that_restarts_with_another_model_adopts_the_one_that_was_kept(kept, action):
    heard = StartAnnouncements({"a": b"z", "b": b"x"}, kept)
    assert judge_start(b"z", heard, "ab", 0, lambda names: len(names) == 2).action == action


@pytest.mark.parametrize(
    ("roots", "action"), [("xyxy", "wait"), ("xyxx", "keep"), ("xxyy", "wait")]
)
def test_a_validator_that_does_not_train_counts_for_its_own_model(roots, action):
    heard = StartAnnouncements(dict(zip("abcd", map(str.encode, roots), strict=True)))
    assert judge_start(b"x", heard, "ab", 0, lambda names: len(names) >= 3).action == action


def test_attackers_would_plant_one_if_fewer_holders_were_enough():
    assert any(PLANTED in roots for roots, _ in outcomes("xyz", 1, f=0))
