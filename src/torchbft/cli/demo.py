"""``torchbft demo``: train on this machine with Byzantine peers, and compare with baselines."""

from __future__ import annotations

import copy
import os
import random
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, TypeVar

import msgspec
import typer

from torchbft import attacks
from torchbft.cli import finetuning, gossip, rl
from torchbft.cli.audits import AuditRate, AuditTolerances, Exact, audit_table
from torchbft.cli.local import LocalRun, SwarmPlan, create_local_run, new_run_directory, run_swarm
from torchbft.cli.options import (
    DEFAULT_CODEC,
    DEFAULT_RULE,
    CodecName,
    Json,
    LedgerName,
    Peers,
    RuleName,
    Seed,
    TaskName,
    WithCredit,
    WithStake,
    installed_engine,
)
from torchbft.cli.outcome import (
    PERCENT,
    References,
    assess_run,
    describe_compression,
    outcome_exit_code,
)
from torchbft.cli.output import print_result, print_status
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.ids import PeerId
from torchbft.protocols.round.features.credit.rows import AccountRow
from torchbft.report.accounts import format_accounts
from torchbft.report.run_view import load_run_view
from torchbft.runfile.builtin_tasks import DEFAULT_LANGUAGE_MODEL

if TYPE_CHECKING:
    from torchbft.attacks.adversary import Adversary
    from torchbft.attacks.gradient.view import VectorAttack
    from torchbft.attacks.oracle import Oracle

TIME_LIMIT_SECONDS = 600.0
"""A demo is stopped after this time, plus the estimated training time of a pretrained model."""
NO_ATTACK = ("none", "")
BASELINES = {
    "undefended": "plain mean, same attack",
    "reference": "plain mean, no attack",
    "honest_only": "plain mean, honest peers only",
    "alone": "one member alone",
}
"""Label of each baseline, by the prefix of its fields in ``References``."""
SIZES: Mapping[str, Mapping[str, int]] = {
    "kjv": {"batch_size": 8},
    "lora": finetuning.LORA_DEFAULTS,
    "rl": rl.DEMO_SIZES,
}
"""Sizes that replace those of ``SwarmPlan``, so that each task's demo takes minutes at most."""

_T = TypeVar("_T")


def _size_option(what: str, field: str) -> Any:
    """Return an option whose default depends on the task."""
    default = getattr(SwarmPlan, field)
    *first, last = (f"{own[field]} with --data {x}" for x, own in SIZES.items() if field in own)
    others = f"{', '.join(first)}, or {last}"
    return typer.Option(help=f"{what}. Default: {default}, {others}.", min=1)


def demo(
    data: TaskName = "digits",
    attack: Annotated[
        str, typer.Option(help=f"Attack to run: none, {', '.join(attacks.names())}.")
    ] = "sign_flip",
    byzantine: Annotated[int, typer.Option(help="Number of Byzantine peers.", min=0)] = 2,
    peers: Peers = 7,
    rounds: Annotated[int | None, _size_option("Number of training rounds", "rounds")] = None,
    inner_steps: Annotated[int | None, _size_option("Local steps per round", "inner_steps")] = None,
    seed: Seed = 0,
    strength: Annotated[
        float | None, typer.Option(help="Strength of the attack. Default: depends on the attack.")
    ] = None,
    rule: RuleName = DEFAULT_RULE,
    codec: CodecName = DEFAULT_CODEC,
    alpha: Annotated[
        float,
        typer.Option(help="Dirichlet concentration for private non-IID shards; 0 shares all data."),
    ] = 0.0,
    ledger: LedgerName = "embedded",
    encrypt: Annotated[
        bool, typer.Option(help="Encrypt updates. Consensus traffic is always encrypted.")
    ] = True,
    references: Annotated[bool, typer.Option(help="Also train the baselines.")] = True,
    out: Annotated[
        Path | None, typer.Option(help="Run directory. Default: a new one in runs/.")
    ] = None,
    force: Annotated[
        bool, typer.Option("--force", help="Overwrite an earlier demo in --out.")
    ] = False,
    as_json: Json = False,
    batch_size: Annotated[int | None, _size_option("Samples per batch", "batch_size")] = None,
    model: Annotated[
        str | None,
        typer.Option(
            help="With --data lora: hub name or directory of a causal language model."
            f" Default: {DEFAULT_LANGUAGE_MODEL}."
        ),
    ] = None,
    text: Annotated[
        Path | None,
        typer.Option(help="With --data lora: text file to train on. Default: the Book of Genesis."),
    ] = None,
    audit_rate: AuditRate = None,
    exact: Exact = False,
    audit_tolerances: AuditTolerances = "",
    credit: WithCredit = False,
    stake: WithStake = False,
    topology: gossip.TopologyOption = "",
    workers: rl.Workers = None,
    max_staleness: rl.MaxStaleness = None,
) -> None:
    """Train a model on this machine while some of the peers attack.

    Each peer runs in its own processes. The seed selects the Byzantine peers; the protocol does
    not know which or how many they are. The result is compared with one member that trains
    alone, and with three baselines that use a plain mean: under the same gradient attack, without
    an attack, and with the honest peers only. The ledger is then verified offline and an HTML
    report is written. Exits with 3 if the run halted or no round counted, and with 1 if a check
    failed.

    Example: torchbft demo --attack alie --byzantine 2 --json

    To fine-tune a pretrained language model: torchbft demo --data lora --peers 4 --byzantine 1

    For reinforcement learning: torchbft demo --data rl --attack wrong_model
    """
    if data == "lora":  # read when torch loads; spinning threads waste most CPU on a busy machine
        os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
    # Reject bad options before anything is written.
    engine = installed_engine(ledger)
    if attack not in NO_ATTACK:
        attacks.get(attack)
    if data != "lora" and (model is not None or text is not None):
        raise ConfigError(
            f"applies only to --data lora, got --data {data}",
            code="conflicting-options",
            where="--model" if model is not None else "--text",
            hint="add --data lora",
        )
    overrides = {"rounds": rounds, "inner_steps": inner_steps, "batch_size": batch_size}
    sizes: dict[str, Any] = dict(SIZES.get(data, {}))
    sizes |= {field: value for field, value in overrides.items() if value is not None}
    plan = SwarmPlan(
        out=out or new_run_directory("demo"),
        task=data,
        peers=peers,
        seed=seed,
        rule=rule,
        codec=codec,
        encrypt=encrypt,
        kind=engine,
        alpha=alpha,
        replace=force,
        model=model,
        text=text,
        audit=audit_table(audit_rate, exact, audit_tolerances),
        credit=credit,
        stake=stake,
        gossip=gossip.parse_topology(topology),
        workers=rl.demo_workers(data, attack, peers, workers),
        rl=rl.rl_table(max_staleness),
        **sizes,
    )
    result = run_demo(plan, attack, byzantine, strength=strength, references=references)
    print_result(result, as_json=as_json, text=format_summary(result))
    raise typer.Exit(outcome_exit_code(result))


def choose_attackers(names: Sequence[PeerId], byzantine: int, seed: int) -> tuple[PeerId, ...]:
    """Select ``byzantine`` of the peers by ``seed``. Raises ConfigError if there are too few."""
    if byzantine > len(names):
        what = f"must be at most --peers ({len(names)}), got {byzantine}"
        raise ConfigError(what, code="too-many-byzantine", where="--byzantine")
    # Changing this seed string would change which peers attack in every published result.
    return tuple(sorted(random.Random(f"liars/{seed}").sample(list(names), byzantine)))


def run_demo(
    plan: SwarmPlan,
    attack: str,
    byzantine: int,
    *,
    strength: float | None = None,
    references: bool = True,
    known: References | None = None,
    quiet: bool = False,
) -> dict[str, Any]:
    """Run a local swarm under attack, and write ``demo.json`` and ``report.html``.

    Args:
        plan: The run to create.
        attack: Name of the attack, or ``none``.
        byzantine: Number of attacking peers.
        strength: Strength of the attack. None uses its default.
        references: Whether to train the baselines.
        known: Baselines that were already trained for the same plan.
        quiet: Do not show the live view.

    Returns:
        The content of ``demo.json``.
    """
    import torch

    from torchbft.pytorch.tasks.lora import LoraFineTuning
    from torchbft.report.html import render
    from torchbft.verify.run import verify

    started = time.monotonic()
    attackers: tuple[PeerId, ...] = ()
    if attack not in NO_ATTACK:
        attackers = choose_attackers(rl.suspects(plan, attack, byzantine), byzantine, plan.seed)
    if attackers:
        gossip.check_attack(plan.gossip, plan.names, plan.seed, attacks.get(attack).kind, attackers)
    else:
        attack = "none"
    threads = torch.get_num_threads()  # create_local_run lowers it to one, for forking
    local = create_local_run(plan)
    lora = local.task if isinstance(local.task, LoraFineTuning) else None
    before = finetuning.measure_pretrained(local, lora) if lora else None
    local.evaluation_seconds = before.evaluation_seconds if before else 0.0
    limit = TIME_LIMIT_SECONDS + (before.run_seconds if before else 0.0)
    oracle = install_attack(local, attack, attackers, strength) if attackers else None
    settings = _settings(local, attack, attackers, oracle is not None)
    (plan.out / "demo.json").write_bytes(msgspec.json.encode(settings))
    try:
        status, seconds = run_swarm(local, local.without(attackers), seconds=limit, quiet=quiet)
    finally:
        if oracle is not None:
            oracle.close()
    if status == "stopped":
        raise KeyboardInterrupt  # an interrupted run has no result to compare
    if lora:
        torch.set_num_threads(threads)  # nothing is forked from here on
    if references and known is None and local.run.rl is msgspec.UNSET:
        known = train_references(local, attack, attackers, strength)
    verdict = verify(plan.out)
    result = assess_run(local, settings, attackers, status, known, verdict)
    result |= rl.baseline_rewards(local, references=references)
    if lora and before:
        result |= finetuning.finetuning_results(local, lora, before)
        if known and result["accuracy"] is not None:
            result["gap"] = known.reference_accuracy - result["accuracy"]
    if attack == "backdoor":
        result["attack_success_rate"] = _backdoor_success_rate(local, attackers, strength)
    result |= {"swarm_seconds": round(seconds, 1), "seconds": round(time.monotonic() - started, 1)}
    (plan.out / "demo.json").write_bytes(msgspec.json.encode(result))
    view = load_run_view(plan.out)
    if lora:
        finetuning.add_final_evaluation(view, result)
    (plan.out / "report.html").write_text(render(view, verdict), encoding="utf-8")
    return result


def _settings(
    local: LocalRun, attack: str, attackers: Sequence[PeerId], has_oracle: bool
) -> dict[str, Any]:
    plan, run = local.plan, local.run
    return {
        "task": plan.task,
        "attack": attack,
        "byzantine": len(attackers),
        "peers": plan.peers,
        "seed": plan.seed,
        "engine": run.ledger.kind,
        "rule": run.aggregation.rule,
        "codec": run.aggregation.codec,
        "rounds": plan.rounds,
        "inner_steps": plan.inner_steps,
        "batch_size": plan.batch_size,
        "liars": list(attackers),
        "byzantine_peers": list(attackers),
        "oracle": has_oracle,
        "folder": str(plan.out),
    }


def install_attack(
    local: LocalRun, attack: str, attackers: Sequence[PeerId], strength: float | None
) -> Oracle | None:
    """Install an attack in the attackers' nodes (protocol attack) or trainers (gradient attack).

    Returns:
        For an omniscient attack, the oracle that exposes the honest updates. The caller must
        close it.
    """
    from torchbft.attacks.adversary import HonestWitness
    from torchbft.attacks.cheats.training import Cheat
    from torchbft.attacks.dissensus import Dissensus
    from torchbft.attacks.gradient.known import StatefulRule
    from torchbft.attacks.gradient.view import VectorAttack
    from torchbft.attacks.protocol.agent import Agent
    from torchbft.attacks.protocol.byzantine_peer import peer_builder
    from torchbft.tensors import aggregation

    kind = attacks.get(attack)
    if issubclass(kind, Dissensus):
        local.gossip_builds.update(dict.fromkeys(attackers, kind(strength, attackers).build))
        return None
    if issubclass(kind, Agent):
        seed = local.plan.seed.to_bytes(8, "big")
        build: Any = peer_builder(kind, seed=seed, attackers=attackers, strength=strength)
        local.builds.update(dict.fromkeys(attackers, build))
        return None
    if issubclass(kind, Cheat):
        local.hooks.update({name: kind(strength) for name in attackers})
        return None
    if not issubclass(kind, VectorAttack):
        what = f"{attack} is neither a gradient attack nor an attack on the round protocol"
        raise ConfigError(what, code="unsupported-attack", where="--attack")
    rule, f = local.run.aggregation.rule, local.run.contributor_faults.f
    adversaries, oracle = _adversaries(
        local, kind, attackers, strength, lambda: StatefulRule(aggregation.get(rule), f)
    )
    local.hooks.update(adversaries)
    if oracle is not None:
        local.hooks.update({name: HonestWitness(name, oracle) for name in local.without(attackers)})
        print_status(
            f"note: {attack} is given its neighbours' updates, which a peer can wait for"
            if local.run.is_gossip
            else f"note: {attack} is given all honest updates outside the protocol; in a real run,"
            " a peer must commit to its update before it sees any other"
        )
    return oracle


def _adversaries(
    local: LocalRun,
    kind: type[VectorAttack],
    attackers: Sequence[PeerId],
    strength: float | None,
    make_rule: Callable[[], Any] = lambda: None,
) -> tuple[dict[PeerId, Adversary], Oracle | None]:
    """Return each attacker's trainer hook, and their shared oracle if the attack is omniscient."""
    from torchbft.attacks.adversary import Adversary
    from torchbft.attacks.declaration import Knowledge
    from torchbft.attacks.oracle import Oracle, create_directory

    oracle = None
    # With credit, the question is what a real copycat earns, and commit-reveal gives it no oracle.
    knowledge = Knowledge.HISTORY if local.run.scoring and kind.name == "copycat" else None
    attack = partial(kind, strength, knowledge=knowledge) if knowledge else partial(kind, strength)
    if attack().knowledge is Knowledge.OMNISCIENT:
        oracle = Oracle(create_directory(), local.without(attackers))
    seed = local.plan.seed.to_bytes(8, "big")
    adversary = partial(Adversary, n=len(local.names), f=len(attackers))
    return {
        name: adversary(
            attack(),
            seed=seed + name.encode(),
            rule=make_rule(),
            oracle=gossip.oracle_for(local.run, name, oracle),
        )
        for name in attackers
    }, oracle


def train_references(
    local: LocalRun, attack: str, attackers: Sequence[PeerId], strength: float | None
) -> References:
    """Train the baselines in this process, on the same data as the run."""
    from torchbft.bench.alone import train_alone
    from torchbft.bench.baselines import simulate

    def train(baseline: str, **options: Any) -> tuple[float, float]:
        print_status(f"training baseline: {BASELINES[baseline]}…")
        result = simulate(local.task, local.run, shards=local.shards, evaluate_every=0, **options)
        return PERCENT * (result.accuracy or 0.0), finetuning.finite_loss(result.losses[-1])

    clean = train("reference")
    honest = train("honest_only", peers=local.without(attackers)) if attackers else clean
    attacked = train_undefended(local, attack, attackers, strength, partial(train, "undefended"))
    accuracy, loss = attacked or (None, None)
    print_status(f"training baseline: {BASELINES['alone']}…")
    peer = (local.without(attackers) or local.names)[0]
    shard = None if local.shards is None else local.shards[peer]
    alone_loss, alone_accuracy = train_alone(local.task, local.run, peer, shard)
    return References(
        reference_accuracy=clean[0],
        honest_only_accuracy=honest[0],
        undefended_accuracy=accuracy,
        reference_loss=clean[1],
        honest_only_loss=honest[1],
        undefended_loss=loss,
        alone_accuracy=None if alone_accuracy is None else PERCENT * alone_accuracy,
        alone_loss=finetuning.finite_loss(alone_loss),
    )


def train_undefended(
    local: LocalRun,
    attack: str,
    attackers: Sequence[PeerId],
    strength: float | None,
    train: Callable[..., _T],
) -> _T | None:
    """Call ``train`` with the ``simulate`` options for an unchecked plain mean under attack.

    Returns:
        The result of ``train``. None without attackers, or unless the attack is a gradient attack.
    """
    from torchbft.attacks.gradient.view import VectorAttack

    if not attackers or not issubclass(kind := attacks.get(attack), VectorAttack):
        return None
    adversaries, oracle = _adversaries(local, kind, attackers, strength)
    try:
        return train(
            attackers=adversaries, publish=oracle.publish if oracle else None, checks=False
        )
    finally:
        if oracle is not None:
            oracle.close()


def _backdoor_success_rate(
    local: LocalRun, attackers: Sequence[PeerId], strength: float | None
) -> float | None:
    """Return the percentage of triggered inputs of other classes that get the target label.

    Uses the newest honest checkpoint. None without one, or if the test set is not a TensorDataset.
    """
    from torch.utils.data import TensorDataset

    from torchbft.attacks.gradient.poisoning import Backdoor
    from torchbft.pytorch.task import build_model, evaluate
    from torchbft.tensors.state import AgreedState

    honest = local.without(attackers)
    checkpoints = [
        path for name in honest for path in local.peer_directory(name).glob("checkpoints/*")
    ]
    task: Any = copy.copy(local.task)
    if not checkpoints or not isinstance(getattr(task, "test_set", None), TensorDataset):
        return None
    task.test_set = TensorDataset(*Backdoor(strength).held_out(*task.test_set.tensors))
    model = build_model(task, local.run)
    max(map(AgreedState.load, checkpoints), key=lambda state: state.round).load_into(model)
    return PERCENT * (evaluate(task, model)[1] or 0.0)


def format_summary(result: Mapping[str, Any]) -> str:
    """Format a result of ``run_demo`` as an aligned, human-readable table."""

    def percent(value: float | None) -> str:
        return "–" if value is None else f"{value:5.1f} %"

    def compare(label: str, metric: str, show: Callable[[Any], str]) -> list[tuple[str, str]]:
        values = {name: result.get(f"{prefix}_{metric}") for prefix, name in BASELINES.items()}
        others = [("", f"{show(v)}  {name}") for name, v in values.items() if v is not None]
        return [(label, f"{show(result[metric])}  torchbft"), *others]

    attackers = f"{', '.join(result['liars'])} ({result['attack']})" if result["liars"] else "none"
    root = f", on all honest peers (root {result['root'][:16]}…)"
    rows = [
        ("status:", ": ".join(filter(None, (result["status"], result["halted_because"])))),
        ("rounds:", f"{result['rounds_counted']} counted, {result['rounds_void']} void"),
        ("peers:", f"{result['peers']}; Byzantine: {attackers}"),
    ]
    is_rl = "rollout_result" in result
    rows += rl.summary_rows(result) if is_rl else compare("accuracy:", "accuracy", percent)
    if "attack_success_rate" in result:
        rows += [("backdoor:", f"{percent(result['attack_success_rate'])}  attack success rate")]
    is_language_model = "loss_before" in result or result.get("task") == "kjv"
    has_only_loss = result["accuracy"] is None and result.get("loss") is not None
    if is_language_model or (has_only_loss and not is_rl):
        rows += compare("held-out loss:", "loss", finetuning.format_loss)
    if "loss_before" in result:
        rows += finetuning.finetuning_summary(result)
    if result.get("codec", DEFAULT_CODEC) != DEFAULT_CODEC:
        rows += [("compression:", describe_compression(result))]
    if "audit_result" in result:
        rows += [("audits:", result["audit_result"])]
        rows += [("evidence:", path) for path in result.get("evidence_files", ())]
    rows += gossip.gossip_summary(result)
    if result["finalized_wrong"]:
        rows += [("SAFETY FAILURE:", "honest peers finalized different blocks or models")]
    rows += [
        ("same model:", f"yes{root}" if result["honest_roots_equal"] else "NO"),
        ("ledger verified:", "yes" if result["ledger_verified"] else "NO"),
        ("proven faulty:", ", ".join(result["named"]) or "none"),
        ("suspected:", ", ".join(result["suspected"]) or "none"),
        ("down-weighted:", ", ".join(result["down_weighted"]) or "none"),
        ("time:", f"{result['swarm_seconds']} s for the run, {result['seconds']} s in total"),
        ("report:", result["report"]),
    ]
    lines = [f"{label:17}{value}" for label, value in rows]
    if "accounts" in result:
        lines += ["", format_accounts(msgspec.convert(result["accounts"], dict[str, AccountRow]))]
    return "\n".join(lines)
