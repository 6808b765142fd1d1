"""The PBFT fuzzer: safety and liveness across seeds, determinism, and mutants it must catch."""

import contextlib
import subprocess
import sys
from random import Random

import pytest

import pbft_fuzz as fuzz
from checks import raises
from pbft_fuzz import PbftFuzzParameters, run
from torchbft.primitives.effects import Persist
from torchbft.primitives.errors import HaltError, PreconditionError
from torchbft.primitives.faults import FaultModel
from torchbft.protocols.pbft import machine, recovery, safety
from torchbft.protocols.pbft.messages import PreparedRecord
from torchbft.protocols.pbft.outbox import Outbox
from torchbft.sim.pbft.adversaries import ADVERSARIES
from torchbft.sim.runtime.disk import Disk
from torchbft.sim.runtime.network import NetworkConditions


@pytest.mark.parametrize("seed", range(4))
def test_a_seed_is_safe_and_then_live(seed: int) -> None:
    result = run(seed)
    assert result.safety_violations == [], result.parameters
    assert result.liveness_failures == [], result.parameters
    assert max(result.heights.values()) > 0


@pytest.mark.parametrize(("peers", "byzantine"), [(1, 0), (2, 0), (4, 1), (10, 3)])
def test_clusters_of_other_sizes_are_safe_and_live(peers: int, byzantine: int) -> None:
    result = run(3, peers, byzantine)
    assert result.safety_violations == []
    assert result.liveness_failures == []


@pytest.mark.parametrize("seed", [0, 1, 4, 8])
def test_a_block_that_a_crash_erased_before_its_sync_is_not_a_fork(seed: int) -> None:
    assert run(seed, 1, 0).safety_violations == []


@pytest.mark.slow
def test_the_same_seed_gives_the_same_trace_in_any_process() -> None:
    """The subprocess uses another hash seed, so set order must not affect the trace."""
    code = "from pbft_fuzz import run; print(run(11).trace_hash)"
    environment = {"PYTHONHASHSEED": "1", "PYTHONPATH": ":".join(sys.path)}
    command = [sys.executable, "-c", code]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    assert done.stdout.strip() == run(11).trace_hash != run(12).trace_hash


def test_more_than_f_attackers_are_rejected() -> None:
    with raises(PreconditionError, "too-many-byzantine") as caught:
        run(0, 7, 3)
    assert "got 3" in caught.value.what


def test_seeds_draw_every_adversary_and_kind_of_network() -> None:
    drawn = [PbftFuzzParameters.draw(Random(f"swarm/{seed}"), 2) for seed in range(200)]
    assert {a for p in drawn for a in p.adversaries} == set(ADVERSARIES)
    assert {p.conditions.loss for p in drawn} == {0.0, 0.01, 0.1, 0.3}
    assert any(p.isolation for p in drawn)
    assert not all(p.isolation for p in drawn)


# -- mutants: a broken ledger must be reported


class TooSmall(FaultModel):
    __slots__ = ()

    @property
    def quorum(self) -> int:
        return self.f + 1


def violations(seeds, **options) -> str:
    found = []
    for seed in seeds:
        with contextlib.suppress(HaltError):  # a validator may detect the mutation itself
            found += run(seed, **options).safety_violations
    return " ".join(found)


def test_a_weakened_quorum_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fuzz._FuzzRun, "liveness_phase", lambda self: [])
    found = violations((17, 23), faults=TooSmall(7))  # about one seed in six forks
    assert "another block" in found
    assert "bad certificate" in found


def test_losing_a_synced_block_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def crash(disk: Disk, random: Random) -> list:
        disk.__init__()
        return []

    monkeypatch.setattr(Disk, "crash", crash)
    assert "another block" in violations([4], peers=1, byzantine=0)


def forgetting_votes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "restore", lambda state, recorded, me: None)


def forgetting_locks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(safety.VotingRecord, "learn", lambda self, certificate: None)


def voting_after_a_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        safety, "_is_open", lambda signed, kind, view: (kind, view) not in signed.votes
    )


def sending_before_persisting(monkeypatch: pytest.MonkeyPatch) -> None:
    drain = Outbox.drain

    def wrong(self):
        effects = drain(self)
        persists = [e for e in effects if isinstance(e, Persist)]
        return [e for e in effects if not isinstance(e, Persist)] + persists

    monkeypatch.setattr(Outbox, "drain", wrong)


def skipping_fsync(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Disk, "sync", lambda self: [])


def losing_certificates(monkeypatch: pytest.MonkeyPatch) -> None:
    restore = recovery.restore

    def wrong(state, recorded, me):
        for height, records in recorded.items():
            recorded[height] = [r for r in records if not isinstance(r[0], PreparedRecord)]
        restore(state, recorded, me)

    monkeypatch.setattr(machine, "restore", wrong)


@pytest.mark.parametrize(
    ("mutate", "symptom", "first"),
    [
        (forgetting_votes, "signed twice", 3),
        (sending_before_persisting, "signed twice", 3),
        (skipping_fsync, "signed twice", 5),
        (forgetting_locks, "hid its certificate", 0),
        (losing_certificates, "hid its certificate", 17),
        (voting_after_a_timeout, "hid its certificate", 0),
    ],
)
def test_a_mutant_is_reported_within_forty_seeds(
    monkeypatch: pytest.MonkeyPatch, mutate, symptom: str, first: int
) -> None:
    """``first`` is a seed known to expose the mutant, so that the search is usually short."""
    mutate(monkeypatch)
    harsh = PbftFuzzParameters(
        NetworkConditions(loss=0.2, jitter=0.05), ("silent", "lock-hider"), 16, 4, 40, 0.005, 0.5
    )
    monkeypatch.setattr(
        PbftFuzzParameters, "draw", classmethod(lambda cls, random, byzantine: harsh)
    )
    monkeypatch.setattr(fuzz._FuzzRun, "liveness_phase", lambda self: [])
    assert any(symptom in violations([(first + seed) % 40]) for seed in range(40))


@pytest.mark.parametrize("seed", range(8))
def test_a_sole_validator_counts_its_restored_votes(seed: int) -> None:
    assert run(seed, 1, 0).liveness_failures == []
