"""``torchbft demo``: choosing and installing attackers, and assessing the outcome."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from msgspec import structs

from checks import raises
from pbft_scripted import ScriptedValidators
from torchbft import attacks
from torchbft.attacks.adversary import Adversary, HonestWitness
from torchbft.attacks.declaration import Knowledge
from torchbft.attacks.gradient.view import VectorAttack
from torchbft.attacks.protocol.agent import Agent
from torchbft.cli.output import outcome_exit_code
from torchbft.local import demo as module
from torchbft.local.attackers import choose_attackers, install_attack, train_undefended
from torchbft.local.demo import format_summary, run_demo
from torchbft.local.outcome import (
    DIVERGED_LOSS,
    References,
    assess_run,
    final_accuracy,
    flagged_peers,
    halt_reason,
    has_safety_violation,
)
from torchbft.local.swarm import LocalRun, SwarmPlan, create_local_run
from torchbft.primitives import telemetry
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import Aggregation, Data, RunSpec, dump_run, new_member
from torchbft.primitives.screening import Screening
from torchbft.primitives.wire import encode
from torchbft.report.peer_view import PeerView
from torchbft.report.run_view import RunView
from torchbft.tensors import aggregation
from torchbft.verify.chain import PbftChain
from torchbft.verify.findings import Findings, LedgerFault, Problem, Verdict, VerifiedRound
from torchbft.verify.logs import LogRecord

NAMES = tuple(PeerId(f"peer-{number}") for number in range(1, 8))
ATTACKERS = (NAMES[1], NAMES[4])
HONEST = tuple(name for name in NAMES if name not in ATTACKERS)
ROOT, OTHER_ROOT = "aa" * 32, "bb" * 32
GRADIENT_ATTACKS = [
    name for name, kind in attacks.known().items() if issubclass(kind, VectorAttack)
]
PROTOCOL_ATTACKS = [name for name, kind in attacks.known().items() if issubclass(kind, Agent)]


def key_of(name: str) -> SigningKey:
    return SigningKey.derive(bytes(32), name)


RUN = RunSpec(
    name="demo",
    seed="07" * 32,
    members=tuple(
        new_member(name, SigningKey.derive(b"\1" * 32, name), key_of(name)) for name in NAMES
    ),
    data=Data(samples=1000),
    aggregation=Aggregation(rule="nnm+trimmed_mean"),
)


@pytest.fixture
def swarm(tmp_path: Path) -> LocalRun:
    """A local run of seven peers, without a task."""
    return LocalRun(SwarmPlan(out=tmp_path / "run", peers=7, seed=3), RUN, None, {})  # type: ignore[arg-type]


# Choosing the attackers


@pytest.mark.parametrize("byzantine", [0, 1, 2, 7])
def test_the_seed_determines_the_attackers(byzantine: int) -> None:
    chosen = choose_attackers(NAMES, byzantine, 5)
    assert chosen == choose_attackers(NAMES, byzantine, 5)
    assert list(chosen) == sorted(set(chosen))
    assert len(chosen) == byzantine
    assert set(chosen) <= set(NAMES)


def test_any_peer_can_be_chosen_as_an_attacker() -> None:
    chosen = [choose_attackers(NAMES, 2, seed) for seed in range(60)]
    assert len(set(chosen)) > 10
    assert {name for pair in chosen for name in pair} == set(NAMES)


def test_more_attackers_than_peers_are_rejected() -> None:
    with raises(ConfigError, "too-many-byzantine") as caught:
        choose_attackers(NAMES, 8, 0)
    assert caught.value.where == "--byzantine"
    assert "8" in caught.value.what


# Installing the attack


@pytest.fixture
def install(swarm: LocalRun) -> Iterator[Callable[..., tuple[LocalRun, Any]]]:
    """``install("sign_flip")`` installs an attack, and returns the run and its oracle, if any."""
    oracles: list[Any] = []

    def make(attack: str, strength: float | None = None) -> tuple[LocalRun, Any]:
        oracles.append(install_attack(swarm, attack, ATTACKERS, strength))
        return swarm, oracles[-1]

    yield make
    for oracle in oracles:
        if oracle is not None:
            oracle.close()


Install = Callable[..., tuple[LocalRun, Any]]


@pytest.mark.parametrize("attack", GRADIENT_ATTACKS)
def test_a_gradient_attack_is_installed_in_the_trainers(install: Install, attack: str) -> None:
    swarm, oracle = install(attack)
    assert swarm.builds == {}
    attackers = {name: hook for name, hook in swarm.hooks.items() if isinstance(hook, Adversary)}
    assert tuple(sorted(attackers)) == ATTACKERS
    kind = attacks.get(attack)
    assert all(type(hook.attack) is kind for hook in attackers.values())
    omniscient = any(hook.attack.knowledge is Knowledge.OMNISCIENT for hook in attackers.values())
    witnesses = {name for name, hook in swarm.hooks.items() if isinstance(hook, HonestWitness)}
    assert witnesses == (set(HONEST) if omniscient else set())
    assert (oracle is not None) == omniscient


def test_some_attacks_are_omniscient_and_some_are_not(install: Install) -> None:
    """Ensures that the test above exercises both branches."""
    is_omniscient = {install(attack)[1] is not None for attack in GRADIENT_ATTACKS}
    assert is_omniscient == {True, False}


def test_attacker_seeds_differ_by_peer_and_by_run(install: Install) -> None:
    def seeds(swarm: LocalRun) -> set[bytes]:
        return {swarm.hooks[name]._seed for name in ATTACKERS}  # type: ignore[attr-defined]

    swarm, _ = install("gaussian")
    first = seeds(swarm)
    swarm.plan = replace(swarm.plan, seed=4)
    install("gaussian")
    assert len(first | seeds(swarm)) == 4


@pytest.mark.parametrize(("attack", "scorers"), [("turned", ATTACKERS), ("gaussian", ())])
def test_with_screening_attackers_of_the_loss_also_send_false_scores(
    swarm: LocalRun, attack: str, scorers: tuple[PeerId, ...]
) -> None:
    swarm.run = structs.replace(RUN, screening=Screening())
    install_attack(swarm, attack, ATTACKERS, None)
    assert (tuple(swarm.hooks), tuple(swarm.builds)) == (ATTACKERS, scorers)


def test_the_rule_alone_has_the_runs_rule_and_f(swarm: LocalRun) -> None:
    options: Any = train_undefended(swarm, "turned", ATTACKERS, None, dict, with_rule=True)
    assert (options["rule"], options["f"]) == ("nnm+trimmed_mean", 2)
    assert "checks" not in options
    assert train_undefended(swarm, "withholder", ATTACKERS, None, dict, with_rule=True) is None


def test_the_strength_is_passed_to_the_attack(install: Install) -> None:
    swarm, _ = install("sign_flip", 2.5)
    assert {swarm.hooks[name].attack.strength for name in ATTACKERS} == {2.5}  # type: ignore[attr-defined]


def test_an_omniscient_attack_gets_an_oracle_and_prints_a_note(
    install: Install, capsys: pytest.CaptureFixture[str]
) -> None:
    _, oracle = install("alie")
    assert "outside the protocol" in capsys.readouterr().err.replace("\n", " ")
    assert oracle.folder.is_dir()
    assert oracle.honest == HONEST
    oracle.publish(0, HONEST[0], torch.ones(3))
    assert oracle._read(0, HONEST[0], 3) is not None


@pytest.mark.parametrize("attack", PROTOCOL_ATTACKS)
def test_a_protocol_attack_is_installed_in_the_nodes(install: Install, attack: str) -> None:
    swarm, oracle = install(attack)
    assert oracle is None
    assert swarm.hooks == {}
    assert tuple(sorted(swarm.builds)) == ATTACKERS
    secret = sha256("secret", b"x")
    made: Any = swarm.builds[ATTACKERS[0]](RUN, ATTACKERS[0], key_of(ATTACKERS[0]), secret, {})
    assert (made.me, made.victims) == (ATTACKERS[0], HONEST)
    assert type(made) is attacks.get(attack)


def test_an_unknown_attack_is_rejected_and_installs_nothing(
    install: Install, swarm: LocalRun
) -> None:
    with raises(ConfigError, "unknown-attack") as caught:
        install("telepathy")
    assert "'telepathy'" in caught.value.what
    assert "sign_flip" in caught.value.hint
    assert not swarm.hooks
    assert not swarm.builds


def test_an_unsupported_kind_of_attack_is_rejected(
    swarm: LocalRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(attacks, "get", lambda name: attacks.Attack)
    with raises(ConfigError, "unsupported-attack"):
        install_attack(swarm, "sign_flip", ATTACKERS, None)


def test_an_attacker_knows_the_rule_and_its_f(install: Install) -> None:
    updates_ND = torch.randn(7, 5, generator=torch.Generator().manual_seed(1))
    rule = aggregation.get("nnm+trimmed_mean")
    swarm, _ = install("sign_flip")
    guessed_D = swarm.hooks[ATTACKERS[0]]._rule(updates_ND)  # type: ignore[attr-defined]
    torch.testing.assert_close(guessed_D, rule(updates_ND, 2))
    assert not torch.allclose(guessed_D, rule(updates_ND, 0)), "the result must depend on f"


# Synthetic trace records


Records = dict[PeerId, list[telemetry.TraceRecord]]


def peer(name: PeerId, *records: telemetry.TraceRecord) -> PeerView:
    made = PeerView(name)
    for record in records:
        made.add(record)
    return made


def started(f: int = 2) -> telemetry.RunStarted:
    return telemetry.RunStarted(
        at=0.0, peer="", run_id="", name="demo", members=NAMES, validators=7, contributors=7, f=f,
        quorum=5, rule="", codec="", engine="", inner_steps=1, batch_size=1, encrypted=True,
        parameters=1, machine="", versions={},
    )  # fmt: skip


def accusation(accused: PeerId, *, named: bool = False, fault: str = "late") -> telemetry.Accused:
    return telemetry.Accused(at=0.0, peer=accused, fault=fault, round=0, named=named, reason="x")


def round_ended(number: int, root: str, **fields: Any) -> telemetry.RoundEnded:
    return telemetry.RoundEnded(at=0.0, round=number, void=not root, root=root, **fields)


def evaluated(number: int, accuracy: float | None) -> telemetry.Evaluated:
    return telemetry.Evaluated(at=0.0, round=number, loss=1.0, accuracy=accuracy)


def view_of(records: Records) -> RunView:
    peers = {str(name): peer(name, started(), *records.get(name, [])) for name in NAMES}
    return RunView(Path("nowhere"), peers, spec=RUN)


def verdict(*problems: str, convicted: tuple[str, ...] = (), blocks: int = 9) -> Verdict:
    result = tuple(Problem("blocks.log", what) for what in problems)
    return Verdict({"blocks": blocks}, result, convicted=convicted)


# Flagged peers


def test_no_peer_is_flagged_without_accusations() -> None:
    assert flagged_peers(view_of({}), verdict(), HONEST) == {
        "named": [],
        "suspected": [],
        "down_weighted": [],
    }


@pytest.mark.parametrize(("accusers", "listed"), [(1, False), (2, False), (3, True), (5, True)])
@pytest.mark.parametrize("named", [True, False])
def test_it_takes_f_plus_1_honest_accusers(accusers: int, listed: bool, named: bool) -> None:
    records: Records = {name: [accusation(ATTACKERS[0], named=named)] for name in HONEST[:accusers]}
    result = flagged_peers(view_of(records), verdict(), HONEST)
    assert result["named"] == [], "traces prove nothing"
    assert result["suspected"] == ([ATTACKERS[0]] if listed else [])


def test_attackers_cannot_get_an_honest_peer_flagged() -> None:
    """f attackers and f mistaken honest peers are still fewer than f+1 honest accusers."""
    victim = HONEST[0]
    accusers = (*ATTACKERS, *HONEST[1:3])
    records: Records = {name: [accusation(victim, named=True)] for name in accusers}
    result = flagged_peers(view_of(records), verdict(), HONEST)
    assert result["named"] == result["suspected"] == []


def test_self_accusations_and_repetitions_do_not_count() -> None:
    victim = HONEST[0]
    records: Records = {name: [accusation(victim)] * 3 for name in HONEST[:3]}
    assert flagged_peers(view_of(records), verdict(), HONEST)["suspected"] == []


def test_different_faults_do_not_add_up() -> None:
    faults = zip(HONEST[:4], ("late", "late", "absent", "absent"), strict=True)
    records: Records = {name: [accusation(ATTACKERS[0], fault=fault)] for name, fault in faults}
    assert flagged_peers(view_of(records), verdict(), HONEST)["suspected"] == []


def test_a_proven_faulty_peer_is_not_also_suspected() -> None:
    records: Records = {
        name: [accusation(ATTACKERS[0]), accusation(ATTACKERS[0], named=True, fault="equivocation")]
        for name in HONEST
    }
    fault = LedgerFault(ATTACKERS[0], "bad-opening", 0, True, "bad-opening")
    result = flagged_peers(view_of(records), Verdict({"blocks": 9}, faults=(fault,)), HONEST)
    assert (result["named"], result["suspected"]) == ([ATTACKERS[0]], [])


def test_a_conviction_on_the_ledger_needs_no_accusations() -> None:
    result = flagged_peers(view_of({}), verdict(convicted=(ATTACKERS[1],)), HONEST)
    assert result["named"] == [ATTACKERS[1]]


def test_with_fewer_than_f_plus_1_honest_peers_all_of_them_suffice() -> None:
    records: Records = {name: [accusation(ATTACKERS[0])] for name in HONEST[:2]}
    assert flagged_peers(view_of(records), verdict(), HONEST[:2])["suspected"] == [ATTACKERS[0]]


def test_down_weighted_means_less_than_half_an_equal_weight_on_average() -> None:
    weights = {name: 1 / 7 for name in NAMES} | {ATTACKERS[0]: 0.05, ATTACKERS[1]: 0.06}
    heavier = {**weights, ATTACKERS[1]: 0.14}
    rounds: list[telemetry.TraceRecord] = [
        round_ended(number, ROOT, accepted=NAMES, weights=shares)
        for number, shares in enumerate((weights, heavier))
    ]
    result = flagged_peers(view_of(dict.fromkeys(NAMES, rounds)), verdict(blocks=0), HONEST)
    assert result["down_weighted"] == [ATTACKERS[0]]
    assert result["named"] == result["suspected"] == []


# Safety violations and accuracy


def test_equal_roots_in_every_round_are_not_a_violation() -> None:
    same: list[telemetry.TraceRecord] = [
        round_ended(0, ROOT),
        round_ended(1, ""),
        round_ended(2, OTHER_ROOT),
    ]
    view = view_of(dict.fromkeys(HONEST, same))
    assert not has_safety_violation(verdict(), view, HONEST)


def test_a_forked_pair_of_roots_is_reported() -> None:
    records: Records = {name: [round_ended(0, ROOT), round_ended(1, ROOT)] for name in HONEST}
    records[HONEST[3]] = [round_ended(0, ROOT), round_ended(1, OTHER_ROOT)]
    assert has_safety_violation(verdict(), view_of(records), HONEST)


def test_an_attackers_root_or_a_void_round_is_not_a_fork() -> None:
    records: Records = {name: [round_ended(0, ROOT)] for name in HONEST}
    records[HONEST[0]] = [round_ended(0, "")]
    records[ATTACKERS[0]] = [round_ended(0, OTHER_ROOT)]
    assert not has_safety_violation(verdict(), view_of(records), HONEST)
    assert has_safety_violation(verdict(), view_of(records), (*HONEST, ATTACKERS[0]))


def test_a_missing_trace_is_not_a_fork() -> None:
    view = RunView(Path("nowhere"), {}, spec=RUN)
    assert not has_safety_violation(verdict(), view, HONEST)


@pytest.mark.parametrize("forked", [True, False])
def test_two_certified_blocks_that_the_verifier_finds_are_reported(forked: bool) -> None:
    validators, findings = ScriptedValidators(4), Findings()
    sets = SimpleNamespace(at=lambda height: validators.validators, follow=lambda block: None)
    chain = PbftChain(validators.run_id, sets, findings)
    blocks = [validators.block(b"a"), validators.block(b"b" if forked else b"a")]
    for number, block in enumerate(blocks):
        chain.add([LogRecord(f"peer-{number}", encode(validators.finalized(block)))])
    chain.convict([])
    result = Verdict({"blocks": 1}, tuple(findings.problems))
    assert result.ok == (not forked)
    assert has_safety_violation(result, view_of({}), HONEST) == forked


def test_other_verifier_problems_are_not_a_fork() -> None:
    assert not has_safety_violation(verdict("a torn record", "both certified"), view_of({}), HONEST)


def test_accuracy_is_taken_from_the_last_round() -> None:
    records: Records = {name: [evaluated(3, 0.9), evaluated(2, 0.5)] for name in HONEST}
    assert final_accuracy(view_of(records), HONEST) == pytest.approx(90.0)


def test_accuracy_is_the_median_over_finished_peers() -> None:
    values = (0.1, 0.9, 0.8, None, 0.7)
    pairs = zip(HONEST, values, strict=True)
    view = view_of({name: [evaluated(0, value)] for name, value in pairs})
    assert final_accuracy(view, HONEST[1:]) == pytest.approx(80.0)
    assert final_accuracy(view, HONEST[3:4]) is None
    assert final_accuracy(view, ()) is None
    assert final_accuracy(view_of({}), HONEST) is None


def test_the_halt_reason_comes_from_an_honest_peer() -> None:
    def end(status: str, reason: str) -> list[telemetry.TraceRecord]:
        return [telemetry.RunEnded(at=1.0, status=status, reason=reason)]

    records = {ATTACKERS[0]: end("halted", "a false reason"), HONEST[1]: end("finished", "")}
    assert halt_reason(view_of(records), HONEST) == ""
    records[HONEST[3]] = end("halted", "no quorum")
    assert halt_reason(view_of(records), HONEST) == "no quorum"
    assert halt_reason(RunView(Path("nowhere"), {}), HONEST) == ""


# The assessment


@pytest.fixture
def assess(swarm: LocalRun) -> Callable[..., dict[str, Any]]:
    """``assess({peer: root})`` assesses a run in which these peers ended with these roots."""
    swarm.plan.out.mkdir()
    (swarm.plan.out / "run.toml").write_text(dump_run(RUN))
    for name in NAMES:
        swarm.peer_directory(name).mkdir(parents=True)
    verification = Verdict({"blocks": 4}, rounds=(_counted(0, True), _counted(1, False)))

    def make(
        roots: dict[PeerId, str | None], references: References | None = None
    ) -> dict[str, Any]:
        for name, root in roots.items():
            writer = telemetry.TraceWriter(swarm.peer_directory(name) / "trace.jsonl")
            writer.write(started())
            writer.write(evaluated(1, 0.5))
            if root is not None:
                writer.write(telemetry.RunEnded(at=2.0, status="finished", rounds=2, root=root))
            writer.close()
            (swarm.peer_directory(name) / "status.json").write_text('{"phase": "finished"}')
        return assess_run(
            swarm, {"attack": "alie"}, ATTACKERS, "finished", references, verification
        )

    return make


def _counted(number: int, counts: bool) -> VerifiedRound:
    return VerifiedRound(number, not counts, "", (), ())


Assess = Callable[..., dict[str, Any]]


def test_honest_peers_with_the_same_final_root_pass(assess: Assess) -> None:
    result = assess(dict.fromkeys(HONEST, ROOT))
    assert result["attack"] == "alie"
    assert (result["honest_finished"], result["honest_roots_equal"]) == (5, True)
    assert (result["root"], result["ledger_verified"]) == (ROOT, True)
    assert (result["rounds_counted"], result["rounds_void"]) == (1, 1)
    assert (result["accuracy"], result["loss"], result["gap"]) == (50.0, 1.0, None)
    assert not result["finalized_wrong"]


@pytest.mark.parametrize(
    "changed",
    [{HONEST[0]: OTHER_ROOT}, {HONEST[0]: ""}, {HONEST[0]: None}, dict.fromkeys(HONEST, "")],
    ids=["another root", "no root", "no end", "no roots at all"],
)
def test_different_or_missing_final_roots_fail(
    assess: Assess, changed: dict[PeerId, str | None]
) -> None:
    result = assess({**dict.fromkeys(HONEST, ROOT), **changed})
    assert result["honest_finished"] == 5
    assert not result["honest_roots_equal"]


def test_an_unfinished_honest_peer_fails_the_root_check(assess: Assess) -> None:
    result = assess(dict.fromkeys(HONEST[1:], ROOT))
    assert (result["honest_finished"], result["honest_roots_equal"]) == (4, False)


def test_the_attackers_final_roots_are_ignored(assess: Assess) -> None:
    roots = {**dict.fromkeys(HONEST, ROOT), **dict.fromkeys(ATTACKERS, OTHER_ROOT)}
    assert assess(roots)["honest_roots_equal"]


def test_the_gap_is_measured_against_the_baseline_without_attack(assess: Assess) -> None:
    result = assess(dict.fromkeys(HONEST, ROOT), References(58.0, 57.0, None))
    assert result["gap"] == pytest.approx(8.0)
    assert (result["honest_only_accuracy"], result["undefended_accuracy"]) == (57.0, None)


RESULT = {
    "peers": 7,
    "liars": list(ATTACKERS),
    "attack": "alie",
    "status": "finished",
    "halted_because": "",
    "honest_roots_equal": True,
    "root": ROOT,
    "ledger_verified": True,
    "finalized_wrong": False,
    "accuracy": 95.25,
    "reference_accuracy": 96.0,
    "honest_only_accuracy": 95.5,
    "undefended_accuracy": None,
    "alone_accuracy": 94.0,
    "named": [],
    "suspected": [ATTACKERS[0]],
    "down_weighted": [],
    "rounds_counted": 40,
    "rounds_void": 0,
    "swarm_seconds": 12.5,
    "seconds": 20.0,
    "report": "run/report.html",
}


@pytest.mark.parametrize(
    ("changed", "code"),
    [
        ({}, 0),
        ({"status": "halted"}, 3),
        ({"status": "timed out"}, 3),
        ({"status": "stopped"}, 3),
        ({"rounds_counted": 0}, 3),
        ({"honest_roots_equal": False}, 1),
        ({"ledger_verified": False}, 1),
        ({"status": "halted", "ledger_verified": False}, 3),
        ({"finalized_wrong": True}, 1),
        ({"finalized_wrong": True, "status": "halted"}, 1),
        ({"rounds_void": 3, "suspected": list(HONEST)}, 0),
    ],
)
def test_the_exit_code_follows_the_outcome(changed: dict[str, Any], code: int) -> None:
    assert outcome_exit_code({**RESULT, **changed}) == code


def summary_rows(result: dict[str, Any]) -> dict[str, list[str]]:
    """Return the lines of the summary by label, with runs of spaces collapsed."""
    rows: dict[str, list[str]] = {}
    for line in format_summary(result).splitlines():
        if label := line[:17].strip(": "):
            values = rows[label] = []
        values.append(" ".join(line[17:].split()))
    return rows


def test_the_summary_shows_the_outcome() -> None:
    assert summary_rows(RESULT) == {
        "status": ["finished"],
        "rounds": ["40 counted, 0 void"],
        "members": ["7; Byzantine: peer-2, peer-5 (alie)"],
        "accuracy": [
            "95.2 % torchbft",
            "96.0 % plain mean, no attack",
            "95.5 % plain mean, honest members only",
            "94.0 % one member alone",
        ],
        "same model": [f"yes, on all honest members (root {ROOT[:16]}…)"],
        "ledger verified": ["yes"],
        "proven faulty": ["none"],
        "suspected": ["peer-2"],
        "down-weighted": ["none"],
        "time": ["12.5 s for the run, 20.0 s in total"],
        "report": ["run/report.html"],
    }


def test_the_summary_of_a_fine_tuning_run_compares_losses() -> None:
    losses = {"loss": 3.25, "loss_before": 4.5, "undefended_loss": DIVERGED_LOSS}
    sizes = {"payload_bytes": 1000, "trainable_bytes": 4000, "folder": "run"}
    rows = summary_rows(RESULT | losses | sizes)
    assert [line.split()[0] for line in rows["held-out loss"]] == ["3.250", "diverged", "4.500"]
    assert rows["get the adapter"] == ["torchbft export run"]


@pytest.mark.parametrize("changed", [{"task": "kjv"}, {"accuracy": None}])
def test_the_summary_compares_losses_where_they_are_the_headline(changed: dict[str, Any]) -> None:
    result = RESULT | {"loss": 1.5, "alone_loss": 1.75}
    assert "held-out loss" not in summary_rows(result)
    rows = summary_rows(result | changed)
    assert rows["held-out loss"] == ["1.500 torchbft", "1.750 one member alone"]


def test_the_summary_shows_what_screening_dropped_and_gained() -> None:
    counts = {"rounds": 40, "byzantine_updates": 80, "byzantine_dropped": 70}
    counts |= {"honest_updates": 200, "honest_dropped": 1}
    rows = summary_rows(RESULT | {"screening": counts, "unscreened_accuracy": 80.0})
    assert rows["screening"] == ["dropped 70 of 80 Byzantine and 1 of 200 honest updates"]
    assert rows["accuracy"][1] == "80.0 % the rule alone, attacked"
    assert "screening" not in summary_rows(RESULT)


def test_the_summary_shows_failures() -> None:
    bad = {
        **RESULT,
        "liars": [],
        "status": "halted",
        "halted_because": "no quorum",
        "honest_roots_equal": False,
        "root": "",
        "ledger_verified": False,
        "finalized_wrong": True,
    }
    rows = summary_rows(bad)
    assert (rows["status"], rows["members"]) == (["halted: no quorum"], ["7; Byzantine: none"])
    assert rows["same model"] == rows["ledger verified"] == ["NO"]
    assert "SAFETY FAILURE" in rows
    without = {k: v for k, v in RESULT.items() if not k.endswith("_accuracy")}
    assert summary_rows(without)["accuracy"] == ["95.2 % torchbft"]


# run_demo, without processes


@pytest.fixture
def staged(swarm: LocalRun, monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Stub out the processes, the verifier and the report. Returns the steps taken, in order."""
    steps: list[Any] = []
    (swarm.plan.out / "peers").mkdir(parents=True)

    def create(plan: SwarmPlan) -> LocalRun:
        steps.append("create")
        return swarm

    def run(local: LocalRun, judged: list[PeerId], *, seconds: float, quiet: bool) -> Any:
        assert seconds == module.TIME_LIMIT_SECONDS
        attackers = tuple(name for name in local.names if name not in judged)
        steps.append(("swarm", attackers, json.loads((local.plan.out / "demo.json").read_bytes())))
        return "finished", 1.0

    def judged(
        local: LocalRun, facts: Any, attackers: Any, status: str, known: Any, verification: Verdict
    ) -> dict[str, Any]:
        steps.append(("judge", status, known, verification))
        return {**facts, "status": status}

    def verified(folder: Path) -> Verdict:
        steps.append("verify")
        return verdict()

    def render(view: RunView, verification: Verdict) -> str:
        steps.append(("page", verification, view.demo["swarm_seconds"]))
        return "the page"

    monkeypatch.setattr(module, "create_local_run", create)
    monkeypatch.setattr(module, "run_swarm", run)
    monkeypatch.setattr(module, "assess_run", judged)
    monkeypatch.setattr("torchbft.verify.run.verify", verified)
    monkeypatch.setattr("torchbft.report.html.render", render)
    return steps


def test_demo_json_has_the_settings_during_the_run_and_the_result_after(
    swarm: LocalRun, staged: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    known = References(1.0, 2.0, None)
    monkeypatch.setattr("torchbft.local.presets.train_references", lambda *_: known)
    result = run_demo(swarm.plan, "label-flip", 2, quiet=True)
    attackers = choose_attackers(NAMES, 2, swarm.plan.seed)
    created, (_, excluded, before), proven, judged, page = staged
    assert (created, proven) == ("create", "verify"), "the run is verified only once"
    assert (judged, page) == (("judge", "finished", known, verdict()), ("page", verdict(), 1.0))
    assert (swarm.plan.out / "report.html").read_text() == "the page"
    assert excluded == attackers
    assert (before["attack"], before["liars"]) == ("label-flip", list(attackers))
    assert before["oracle"] is False
    assert "status" not in before
    assert json.loads((swarm.plan.out / "demo.json").read_bytes()) == result
    assert result["swarm_seconds"] == 1.0


@pytest.mark.parametrize(("attack", "byzantine"), [("none", 2), ("", 2), ("alie", 0)])
def test_a_demo_without_attackers_installs_nothing(
    swarm: LocalRun, staged: list[Any], attack: str, byzantine: int
) -> None:
    result = run_demo(swarm.plan, attack, byzantine, references=False)
    assert (result["attack"], result["byzantine"], result["liars"]) == ("none", 0, [])
    assert not swarm.hooks
    assert not swarm.builds


@pytest.mark.parametrize(("attack", "byzantine"), [("telepathy", 2), ("sign_flip", 8)])
def test_an_invalid_demo_creates_nothing(
    swarm: LocalRun, staged: list[Any], attack: str, byzantine: int
) -> None:
    with pytest.raises(ConfigError):
        run_demo(swarm.plan, attack, byzantine, references=False)
    assert staged == []


def test_ctrl_c_ends_the_demo_and_removes_the_oracle(
    swarm: LocalRun, staged: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    directories: list[Path] = []

    def stopped(local: LocalRun, judged: Any, **options: Any) -> tuple[str, float]:
        directories.extend(
            hook._oracle.folder for hook in local.hooks.values() if isinstance(hook, HonestWitness)
        )
        assert all(folder.is_dir() for folder in directories)
        return "stopped", 1.0

    monkeypatch.setattr(module, "run_swarm", stopped)
    with pytest.raises(KeyboardInterrupt):
        run_demo(swarm.plan, "alie", 2)
    assert staged == ["create"], "nothing is compared, verified or reported"
    assert directories
    assert not any(folder.exists() for folder in directories)


@pytest.mark.parametrize(
    ("attack", "trains"),
    [("alie", True), ("label_flip", True), ("withholder", False), ("none", False)],
)
def test_only_a_gradient_attack_has_an_undefended_baseline(
    swarm: LocalRun, attack: str, trains: bool
) -> None:
    calls: list[dict[str, Any]] = []

    def percent(**options: Any) -> float:
        calls.append(options)
        return 12.5

    attackers = () if attack == "none" else ATTACKERS
    result = train_undefended(swarm, attack, attackers, None, percent)
    assert result == (12.5 if trains else None)
    assert [sorted(options["attackers"]) for options in calls] == (
        [sorted(ATTACKERS)] if trains else []
    )
    assert all(options["checks"] is False for options in calls)
    assert all((options["publish"] is not None) == (attack == "alie") for options in calls)


# The command

Torchbft = Callable[..., Any]


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Record the calls of ``run_demo``."""
    calls: list[Any] = []

    def run(*given: Any, **options: Any) -> dict[str, Any]:
        calls.append((given, options))
        return RESULT

    monkeypatch.setattr("torchbft.cli.demo.run_demo", run)
    return calls


def test_options_become_a_plan(torchbft: Torchbft, calls: list[Any], tmp_path: Path) -> None:
    ran = torchbft(
        "demo", "--data", "kjv", "--attack", "alie", "--byzantine", 1, "--peers", 5, "--rounds", 3,
        "--inner-steps", 4, "--seed", 9, "--strength", 1.5, "--rule", "median", "--codec", "int8",
        "--alpha", 0.5, "--no-encrypt", "--no-references", "--out", tmp_path / "x", "--json",
    )  # fmt: skip
    assert ran.code == 0
    ((plan, attack, byzantine), options) = calls[0]
    assert plan == SwarmPlan(
        out=tmp_path / "x", task="kjv", peers=5, seed=9, rounds=3, inner_steps=4, rule="median",
        codec="int8", encrypt=False, alpha=0.5, batch_size=8,
    )  # fmt: skip
    assert (attack, byzantine) == ("alie", 1)
    assert options == {"strength": 1.5, "references": False}
    assert ran.data["root"] == ROOT


def test_the_summary_is_printed_without_json(torchbft: Torchbft, calls: list[Any]) -> None:
    assert torchbft("demo").out == format_summary(RESULT) + "\n"


def test_an_unknown_attack_leaves_the_directory_untouched(
    torchbft: Torchbft, calls: list[Any], tmp_path: Path
) -> None:
    (tmp_path / "run.toml").touch()
    ran = torchbft("demo", "--out", tmp_path, "--force", "--attack", "sign-flop")
    ran.assert_error("unknown-attack", "sign-flop", "sign_flip")
    assert (tmp_path / "run.toml").exists()
    assert calls == []


@pytest.mark.parametrize("arguments", [("--ledger", "raft"), ("--peers", 0), ("--rounds", 0),
                                       ("--byzantine", -1), ("--seed", -1)])  # fmt: skip
def test_invalid_options_print_one_error_and_a_hint(
    torchbft: Torchbft, calls: list[Any], arguments: tuple[object, ...]
) -> None:
    ran = torchbft("demo", *arguments)
    assert ran.code == 2
    assert [line.split(":")[0] for line in ran.err.splitlines()] == ["error", "hint"]
    assert calls == []


def test_a_missing_engine_leaves_the_directory_untouched(
    torchbft: Torchbft, calls: list[Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "run.toml").touch()
    monkeypatch.setenv("TORCHBFT_COMETBFT", str(tmp_path / "nowhere"))
    ran = torchbft("demo", "--out", tmp_path, "--force", "--ledger", "cometbft")
    ran.assert_error("cometbft-unreadable", "make cometbft")
    assert (tmp_path / "run.toml").exists()
    assert calls == []


def test_force_replaces_an_old_demo_and_nothing_else(tmp_path: Path) -> None:
    plan = SwarmPlan(out=tmp_path / "run", peers=4)
    create_local_run(plan)
    (plan.out / "kept").touch()
    forced = replace(plan, replace=True)
    with raises(ConfigError, "run-exists"):
        create_local_run(forced)  # without demo.json, it could be a real member's run
    (plan.out / "demo.json").touch()
    for wrong in (plan, replace(forced, task="nowhere.py:Task")):
        with pytest.raises(ConfigError):
            create_local_run(wrong)
    assert (plan.out / "kept").exists()
    create_local_run(forced)
    assert not (plan.out / "kept").exists()
