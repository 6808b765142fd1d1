"""The round fuzzer: safety, liveness and determinism over seeds, and mutants it must catch."""

import subprocess
import sys
from collections.abc import Iterable
from dataclasses import replace
from random import Random

import pytest

from checks import raises
from torchbft.primitives.errors import PreconditionError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols import peer
from torchbft.protocols.pbft.certificates import Validator, ValidatorSet
from torchbft.protocols.round.ledger import transition
from torchbft.protocols.round.ledger.outcomes import attestations_with_status
from torchbft.protocols.round.roles.roots import RootVotes
from torchbft.protocols.round.roles.signed_log import SignedLog
from torchbft.protocols.round.roles.window_voter import WindowVoter
from torchbft.sim.round import fuzz
from torchbft.sim.round.adversaries import ATTACKERS
from torchbft.sim.round.fuzz import RoundScenario, run
from torchbft.sim.runtime.network import NetworkConditions


@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_a_seed_is_safe_and_then_live(seed: int) -> None:
    result = run(seed)
    assert result.safety_violations == [], result.parameters.describe()
    assert result.liveness_failures == [], result.parameters.describe()
    assert result.signed >= fuzz.MORE_ROUNDS
    assert not result.halted


@pytest.mark.parametrize(("peers", "byzantine"), [(1, 0), (2, 0), (4, 0), (4, 1)])
def test_other_cluster_sizes_are_safe_and_live(peers: int, byzantine: int) -> None:
    result = run(3, peers, byzantine)
    assert result.safety_violations == [], result.parameters.describe()
    assert result.liveness_failures == [], result.parameters.describe()


@pytest.mark.slow
def test_membership_changes_under_faults_are_safe_and_live(monkeypatch: pytest.MonkeyPatch) -> None:
    """A rotation, an admission and a removal, with two attackers of which one is convicted."""
    monkeypatch.setattr(fuzz, "MEMBERSHIP_CHANGES", [("rotate", "join", "leave")])
    attackers = {"double_voter", "equivocator", "twins", "deaf"}
    drawn = (RoundScenario.draw(Random(f"swarm/{seed}"), 2) for seed in range(100))
    seed = next(n for n, p in enumerate(drawn) if attackers & set(p.attackers) and p.rounds == 64)
    result = run(seed)
    assert result.safety_violations == [], result.parameters.describe()
    assert result.liveness_failures == [], result.parameters.describe()
    assert result.epoch >= 3


def test_a_run_with_abstentions_and_a_pause_stops_by_vote(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    drawn = replace(
        RoundScenario.draw(Random(0), 1),
        attackers=("quitter",),
        rounds=64,
        version=LATEST_VERSION,
        abstention_rate=0.1,
        pause=15.0,
        stop_share=1.0,
    )
    monkeypatch.setattr(RoundScenario, "draw", classmethod(lambda cls, *_: drawn))
    result = run(0, 4, 1)
    assert (result.safety_violations, result.liveness_failures) == ([], [])
    assert result.stopped


@pytest.mark.slow
def test_the_same_seed_gives_the_same_trace_in_any_process() -> None:
    """The subprocess has another hash seed, so set order must not affect the trace."""
    code = "from torchbft.sim.round.fuzz import run; print(run(11, 4, 1).trace_hash)"
    environment = {"PYTHONHASHSEED": "1", "PYTHONPATH": ":".join(sys.path)}
    command = [sys.executable, "-c", code]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    assert done.stdout.strip() == run(11, 4, 1).trace_hash != run(12, 4, 1).trace_hash


def test_more_than_f_attackers_are_rejected() -> None:
    with raises(PreconditionError, "too-many-byzantine") as caught:
        run(0, 7, 3)
    assert "3" in str(caught.value)


def test_seeds_cover_every_attacker_and_kind_of_network() -> None:
    drawn = [RoundScenario.draw(Random(f"swarm/{seed}"), 2) for seed in range(200)]
    assert {attacker for p in drawn for attacker in p.attackers} == set(ATTACKERS)
    assert {p.conditions.loss for p in drawn} == {0.0, 0.01, 0.1, 0.2}
    assert {p.rounds for p in drawn} == {4, 6, 64}
    assert {p.changes for p in drawn} == set(fuzz.MEMBERSHIP_CHANGES)
    assert {p.version for p in drawn} == set(range(1, LATEST_VERSION + 1))
    assert sum(p.version == LATEST_VERSION for p in drawn) > 120
    assert len({p.describe() for p in drawn}) == 200


# Mutants, which the checkers must report


class TooSmall(FaultModel):
    __slots__ = ()

    @property
    def quorum(self) -> int:
        return self.f + 1


def weakening_the_ledgers_quorum(monkeypatch: pytest.MonkeyPatch) -> None:
    def validators(run: RunSpec) -> ValidatorSet:
        members = [Validator(m.name, bytes.fromhex(m.voting)) for m in run.validators]
        return ValidatorSet(members, TooSmall(len(members)))

    monkeypatch.setattr(peer, "genesis_validators", validators)


def weakening_the_quorum_of_roots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RootVotes, "agreed", lambda self: next(iter(self.by_root()), None))


def accepting_what_one_validator_attests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        transition, "is_attested", lambda *slot: bool(attestations_with_status(*slot))
    )


def voting_without_a_list(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(WindowVoter, "_held_tx", lambda self, current, slot, author: None)


def forgetting_statements(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SignedLog, "_remember", lambda self, parsed, tx: None)
    monkeypatch.setattr(SignedLog, "unlogged_statement", lambda self: None)


def revealing_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SignedLog, "_may_send", lambda self, place, state: place[1] != "root")


def violations(seeds: Iterable[int]) -> str:
    return " ".join(violation for seed in seeds for violation in run(seed).safety_violations)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mutate", "symptom", "attackers"),
    [
        (weakening_the_ledgers_quorum, "bad certificate", ("twins", "deaf")),
        (weakening_the_quorum_of_roots, "counts a root", ("root_liar", "root_liar")),
        (accepting_what_one_validator_attests, "no honest peer holds", ("perjurer", "perjurer")),
        (voting_without_a_list, "was timely but lost", ("censoring_leader", "censoring_leader")),
        (forgetting_statements, "signed twice", ("malformed", "deaf")),
        (revealing_at_once, "too early", ("malformed", "malformed")),
    ],
)
def test_a_mutant_is_reported(
    monkeypatch: pytest.MonkeyPatch, mutate, symptom: str, attackers: tuple[str, str]
) -> None:
    mutate(monkeypatch)
    # Some symptoms need a timeout, and the members' first savings would outlast the faults.
    monkeypatch.setattr("torchbft.protocols.round.roles.waits.RESERVE", 0.0)
    harsh = RoundScenario(
        conditions=NetworkConditions(jitter=0.05, loss=0.1),
        attackers=attackers,
        crashes=12,
        partitions=2,
        outages=0,
        void_votes=0,
        slips=0,
        sync_seconds=0.005,
        isolation=0.1,
        rounds=64,
        timing="quick",
        train_seconds=0.1,
        train_spread=0.5,
    )
    monkeypatch.setattr(RoundScenario, "draw", classmethod(lambda cls, *drawn: harsh))
    monkeypatch.setattr(fuzz.RoundFuzzer, "liveness_phase", lambda self: [])
    assert any(symptom in violations([seed]) for seed in range(8))
