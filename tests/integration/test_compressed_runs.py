"""Runs with lossy codecs in real processes: agreement, offline replay, and crashes."""

import os
import signal

import pytest
from msgspec.structs import replace

from thinning import further
from torchbft.local import swarm as local_runs
from torchbft.local.demo import run_demo
from torchbft.local.swarm import SwarmPlan, create_local_run, run_swarm
from torchbft.primitives.machine import SAVE_EVERY
from torchbft.primitives.runspec import Timing
from torchbft.pytorch.links.ipc import ProcessLink
from torchbft.pytorch.round.encoding.residual_store import ResidualStore
from torchbft.storage.checkpoints import stored_rounds
from torchbft.tensors.compression import get_codec
from torchbft.verify.run import verify

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("swarms")]

ROUNDS = 6
CRASHES = [(1, "before submitting"), (2, "before settling"), (4, "before training")]


@pytest.fixture(autouse=True)
def patient_members(monkeypatch):
    """No round may time out while a member restarts, or the machine is busy."""
    plain, timing = local_runs._run_spec, Timing(commit_floor=120.0, root_floor=120.0)
    monkeypatch.setattr(local_runs, "_run_spec", lambda *args: replace(plain(*args), timing=timing))
    handler = signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGTERM, handler)


@pytest.mark.parametrize(("codec", "rounds"), [("mask", 13), further("sparseloco", 4)])
def test_members_agree_under_attack_and_every_round_replays(tmp_path, codec, rounds):
    plan = SwarmPlan(tmp_path / "run", peers=4, rounds=rounds, inner_steps=2, codec=codec)
    result = run_demo(plan, "sign_flip", 1, references=False, quiet=True)
    assert result["honest_roots_equal"]
    assert result["ledger_verified"]
    assert result["rounds_counted"] == rounds
    assert result["codec"] == get_codec(result["codec"]).name
    assert result["codec"].startswith(f"{codec}:")
    assert result["bounded_influence"] == (codec == "sparseloco")
    stored = [path.stat().st_size for path in plan.out.glob("peers/peer-1/payloads/*/*")]
    assert min(stored) <= result["dense_bytes"] / result["compression_ratio"] <= max(stored) + 1
    assert result["compression_ratio"] > 30


def payloads(directory, codec, monkeypatch, crashes=()):
    """Run one member, which is killed once at each of ``crashes``, and return what it sent."""
    submit, outcome, next_round = ProcessLink.submit, ProcessLink.outcome, ProcessLink.next_round

    def crash_at(round, point):
        if (round, point) in crashes and not (marker := directory / f"crash-{round}").exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)  # the supervisor then kills the node too

    def recorded_submit(link, round, payload, *more):
        crash_at(round, "before submitting")
        (directory / f"sent-{round}").write_bytes(payload)
        submit(link, round, payload, *more)

    def unsettled_outcome(link, round):
        result = outcome(link, round)
        crash_at(round, "before settling")
        return result

    def untrained_round(link):
        start = next_round(link)
        crash_at(getattr(start, "round", -1), "before training")
        return start

    plan = SwarmPlan(directory, peers=1, rounds=ROUNDS, inner_steps=2, codec=codec, alpha=100.0)
    local = create_local_run(plan)
    with monkeypatch.context() as patch:
        patch.setattr(ProcessLink, "submit", recorded_submit)
        patch.setattr(ProcessLink, "outcome", unsettled_outcome)
        patch.setattr(ProcessLink, "next_round", untrained_round)
        assert run_swarm(local, local.names, seconds=240, quiet=True)[0] == "finished"
    assert len([*directory.glob("crash-*")]) == len(crashes)
    assert not [*directory.glob("peers/*/residual*")]
    return [(directory / f"sent-{round}").read_bytes() for round in range(ROUNDS)]


@pytest.mark.parametrize(
    "codec", ["mask", "sparseloco", "compact", *map(further, ["int8", "bfloat16", "topk:256:8"])]
)
def test_a_killed_member_sends_the_same_bytes_as_an_uninterrupted_one(tmp_path, monkeypatch, codec):
    expected = payloads(tmp_path / "steady", codec, monkeypatch)
    assert payloads(tmp_path / "killed", codec, monkeypatch, CRASHES) == expected
    if codec == "mask":
        monkeypatch.setattr(ResidualStore, "read", lambda *_: None)
        forgetful = payloads(tmp_path / "forgetful", codec, monkeypatch, CRASHES[:1])
        assert forgetful[0] == expected[0]
        assert forgetful[1] != expected[1]


def test_members_that_save_rarely_replay_after_a_kill_and_keep_screening(tmp_path, monkeypatch):
    """All are killed between two checkpoints, so none could fetch the state from another."""
    monkeypatch.setenv(SAVE_EVERY, "4")
    next_round = ProcessLink.next_round

    def crashing_round(link):
        start = next_round(link)
        marker = tmp_path / f"crash-{os.getpid()}"
        if getattr(start, "round", -1) == 6 and len([*tmp_path.glob("crash-*")]) < 4:
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return start

    monkeypatch.setattr(ProcessLink, "next_round", crashing_round)
    options = {"codec": "mask", "credit": True}
    local = create_local_run(
        SwarmPlan(tmp_path / "run", peers=4, rounds=7, inner_steps=2, **options)
    )
    assert run_swarm(local, local.names, seconds=240, quiet=True)[0] == "finished"
    for folder in map(local.peer_directory, local.names):
        log = (folder / "trace.jsonl").read_text()
        assert "replaying round 5" in log
        assert "fetching the agreed state" not in log
        assert stored_rounds(folder / "checkpoints") == [4, 6, 7]
    verdict = verify(tmp_path / "run")
    assert verdict.ok, verdict.problems
    assert verdict.summaries["screening"].screened >= 6
