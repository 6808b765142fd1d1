"""Stopping, abstaining, void rounds and warnings, with four members in threads or one alone."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import small_runs
from checks import raises
from plain_member import Member
from torchbft.primitives.errors import ConfigError, MisuseError
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.links.base import NodeLink, RoundOutcome, RunOver
from torchbft.pytorch.solo import LocalSwarm, SoloNode
from torchbft.pytorch.tasks import get_task
from torchbft.pytorch.train import train_with

STEPS = 3


run_of = partial(small_runs.run_of, rounds=4, inner_steps=STEPS, batch_size=8)


def join(run: RunSpec, link: NodeLink, name: str = "peer-00") -> Member:
    return Member(run, nn.Linear(6, 3), link, momentum=0.9, name=name)


def together(hub: LocalSwarm, script: Callable[[Member], object]) -> list[Member]:
    def member(name: str) -> Member:
        made = join(hub.run, hub.link(name), name)
        with made.swarm:
            script(made)
        return made

    with ThreadPoolExecutor(len(hub.peers)) as pool:
        return list(pool.map(member, hub.peers))


def test_break_restores_the_agreed_model(points: TensorDataset) -> None:
    member = join(run := run_of(), SoloNode(run))
    member.run_batches(points, until=lambda: member.swarm.round == 1)
    assert member.swarm.state.inner_step == STEPS
    assert member.holds_agreed_model()


def test_an_exception_restores_the_agreed_model(points: TensorDataset) -> None:
    member = join(run := run_of(), SoloNode(run))
    with pytest.raises(ZeroDivisionError):
        member.run_batches(points, until=lambda: 1 / (member.swarm.round - 1) > 0)
    assert member.holds_agreed_model()


@pytest.mark.parametrize("in_callback", [False, True])
def test_calling_leave_ends_the_loop(points: TensorDataset, in_callback: bool) -> None:
    member = join(run := run_of(), SoloNode(run))
    if in_callback:
        member.swarm.on_round(lambda round: member.swarm.leave())
    for x, y in member.swarm.batches(points):
        if member.swarm.round == 1:
            member.swarm.leave()
        member.train(x, y)
    assert member.swarm.over is not None
    assert (member.swarm.over.status, member.swarm.state.inner_step) == ("stopped", STEPS)
    assert member.holds_agreed_model()


def test_changes_after_a_finished_run_survive_leaving(points: TensorDataset) -> None:
    member = join(run := run_of(), SoloNode(run))
    with member.swarm:
        member.run_batches(points)
        member.train(*points[:8])
    assert not member.holds_agreed_model()


@pytest.mark.parametrize("style", ["continue", "break", "step"])
def test_three_votes_end_the_run_for_all_four(points: TensorDataset, style: str) -> None:
    def script(member: Member) -> None:
        swarm = member.swarm

        def vote() -> bool:
            votes = swarm.round == 1 and member.name != "peer-03"
            if votes:
                swarm.stop()
            return votes and style == "break"

        if style != "step":
            member.run_batches(points, until=vote)
            return
        loader = DataLoader(points, batch_sampler=swarm.batch_sampler(points))
        while not swarm.over:
            for x, y in loader:
                member.train(x, y)
                vote()
                swarm.step()

    members = together(LocalSwarm(run_of(4, rounds=50)), script)
    assert [m.swarm.over and m.swarm.over.status for m in members] == ["finished"] * 4
    assert {member.swarm.state.inner_step for member in members} == {STEPS}
    assert all(member.holds_agreed_model() for member in members)


def test_a_stopped_run_ends_the_loop_within_the_round(points: TensorDataset) -> None:
    member, batches = join(run := run_of(), SoloNode(run)), 0
    for x, y in member.swarm.batches(points):
        member.train(x, y)
        batches += 1
        if member.swarm.round == 1:
            member.swarm.stop()
    assert batches == STEPS + 1


def test_a_lone_stop_vote_does_not_end_the_run(
    points: TensorDataset, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("torchbft.pytorch.round.stop_vote.STOP_SECONDS", 0.05)

    def script(member: Member) -> None:
        if member.name == "peer-03":
            member.swarm.stop()
        member.run_batches(points, until=lambda: member.name == "peer-03")

    *others, voter = together(LocalSwarm(run_of(4)), script)
    assert {member.swarm.state.inner_step for member in others} == {4 * STEPS}
    assert voter.swarm.over is None
    assert voter.holds_agreed_model()
    assert "too few members voted" in caplog.text


def test_a_version_1_run_cannot_be_stopped_by_vote() -> None:
    member = join(run := run_of(version=1), SoloNode(run))
    with raises(MisuseError, "stop-unsupported") as caught:
        member.swarm.stop()
    assert caught.value.hint


def test_a_member_with_nan_abstains_and_counts_again(
    points: TensorDataset, caplog: pytest.LogCaptureFixture
) -> None:
    def script(member: Member) -> None:
        for x, y in member.swarm.batches(points):
            bad = member.name == "peer-02" and member.swarm.round == 1
            member.train(x * torch.inf if bad else x, y)

    hub = LocalSwarm(run_of(4))
    members = together(hub, script)
    assert list(hub.abstentions) == [(1, "peer-02")]
    assert [round for round, name in hub.payloads if name == "peer-02"] == [0, 2, 3]
    assert all(member.holds_agreed_model() for member in members)
    assert ["peer-02 abstains" in message for message in caplog.messages] == [True]


@pytest.mark.parametrize(
    ("odd", "accepted", "stopped"),
    [("", "", ""), ("1", "", "1"), ("12", "", "0123"), ("1", "dataset", "")],
)
@pytest.mark.parametrize("loop", ["batches", "epoch"])
def test_a_member_stops_if_most_have_other_data(points, monkeypatch, odd, accepted, stopped, loop):
    monkeypatch.setenv("TORCHBFT_ACCEPT_DIFFERENCES", accepted)
    x, y = points.tensors
    other = TensorDataset(x, (y + 1) % 3)

    def script(member: Member) -> None:
        number = member.name[-1]
        with raises(ConfigError, "dataset-differs") if number in stopped else nullcontext():
            data = other if number in odd else points
            if loop == "batches":
                member.run_batches(data)
            while not member.swarm.over:
                for batch in member.swarm.epoch(DataLoader(data, 8)):
                    member.train(*batch)

    together(LocalSwarm(run_of(4, rounds=1)), script)


@pytest.mark.parametrize(
    ("reason", "expected"),
    [("", "too late"), ("payload-not-held", "bandwidth"), ("something-new", "something-new")],
)
def test_an_update_that_does_not_count_is_explained_without_spam(
    points: TensorDataset, caplog: pytest.LogCaptureFixture, reason: str, expected: str
) -> None:
    class Rejecting(SoloNode):
        def outcome(self, round: int) -> RoundOutcome | RunOver:
            outcome = super().outcome(round)
            assert isinstance(outcome, RoundOutcome)
            return dataclasses.replace(outcome, accepted=False, reason=reason)

    join(run := run_of(rounds=20), Rejecting(run)).run_batches(points)
    assert [expected in message for message in caplog.messages] == [True] * 3


@pytest.mark.parametrize(
    ("version", "numbers", "reported"),
    [(2, [0, 1, 1, 2], [0, 2, 3]), (1, [0, 1, 2], [0, 2])],
)
def test_a_void_round_is_repeated_under_its_number_from_version_2(
    points: TensorDataset, caplog: pytest.LogCaptureFixture, version: int, numbers: list[int],
    reported: list[int],
) -> None:  # fmt: skip
    node = SoloNode(run := run_of(rounds=3, version=version), void={1})
    member, seen, called = join(run, node), [], []
    member.swarm.on_round(lambda round: called.append(round) or 1.0)
    member.run_batches(points, until=lambda: seen.append(member.swarm.round))
    assert seen[::STEPS] == numbers
    assert called == ([0, 1, 2] if version == 2 else [0, 2])
    assert [report[0] for report in node.swarm.reports] == reported
    assert ["void" in message for message in caplog.messages] == [True]


def test_a_member_that_is_behind_evaluates_the_final_model(points: TensorDataset) -> None:
    node = SoloNode(run := run_of())
    member, called = join(run, node), []
    member.swarm.on_round(lambda round: called.append((round, member.holds_agreed_model())))

    def finish_elsewhere() -> None:
        node.swarm._rounds.state = dataclasses.replace(
            member.swarm.state, round=4, inner_step=4 * STEPS
        )

    member.run_batches(points, until=finish_elsewhere)
    assert called == [(3, True)]


@pytest.mark.parametrize(("stop_in", "evaluated"), [(None, [4]), (3, [2])])
def test_a_task_evaluates_its_last_round_despite_void_rounds_or_a_stop(
    stop_in: int | None, evaluated: list[int]
) -> None:
    class Stopping(SoloNode):
        def poll(self, timeout: float = 0.0) -> RunOver | None:
            if self.swarm._rounds.round == stop_in:
                self.vote_stop()
            return super().poll(timeout)

    task = get_task("digits")
    node = Stopping(run := run_of(samples=len(task.train_set)), void={1})
    train_with(task, node, run, peer=node.peer, evaluate_every=100)
    assert [report[0] for report in node.swarm.reports] == evaluated
