"""``torchbft demo``: seven processes, two liars, one model, and what came of it."""

from __future__ import annotations

import copy
import os
import random
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, TypeVar

import msgspec
import typer

from torchbft import attacks
from torchbft.cli.finetuning import (
    LORA_DEFAULTS,
    add_final_evaluation,
    finetuning_results,
    finetuning_summary,
    finite_loss,
    measure_baseline,
)
from torchbft.cli.local import (
    LocalRun,
    SwarmPlan,
    create_local_run,
    fresh_folder,
    read_peer_phase,
    run_swarm,
)
from torchbft.cli.options import (
    A_TASK,
    DEFAULT_CODEC,
    DEFAULT_RULE,
    CodecName,
    LocalLedger,
    Peers,
    RuleName,
    Seed,
    engine_here,
)
from torchbft.cli.output import ExitCode, Json, emit, print_status, stop
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import PeerId
from torchbft.pytorch.tasks import DEFAULT_LANGUAGE_MODEL

if TYPE_CHECKING:
    from torchbft.attacks.oracle import Oracle
    from torchbft.report.run_view import RunView
    from torchbft.verify.findings import Verdict

DEMO_SECONDS = 600.0
"""A demo that takes longer is stopped. A pretrained model adds its estimated training time."""
NO_ATTACK = ("none", "")
PERCENT = 100.0
"""Accuracies are reported in percent; gaps in points."""
FORK = "both certified"
"""How the verifier says that two blocks of one height have certificates (``report.replay``)."""

_T = TypeVar("_T")


@dataclass(frozen=True)
class References:
    """Held-out accuracy (percent) and loss of three runs without a protocol: a trusted mean with
    no attacker, the honest peers alone, and a plain mean that includes the attackers."""

    reference_accuracy: float
    honest_only_accuracy: float
    undefended_accuracy: float | None
    reference_loss: float | None = None
    honest_only_loss: float | None = None
    undefended_loss: float | None = None


def _size_option(what: str, field: str) -> Any:
    """An option whose default depends on the task."""
    defaults = f"default {getattr(SwarmPlan, field)}, or {LORA_DEFAULTS[field]} with --data lora"
    return typer.Option(help=f"{what}; {defaults}.", min=1)


def demo(
    data: Annotated[str, typer.Option(help=A_TASK)] = "digits",
    attack: Annotated[
        str, typer.Option(help=f"Of the liars: none, {', '.join(attacks.names())}.")
    ] = "sign_flip",
    byzantine: Annotated[int, typer.Option(help="How many peers lie.", min=0)] = 2,
    peers: Peers = 7,
    rounds: Annotated[int | None, _size_option("Rounds of the run", "rounds")] = None,
    inner_steps: Annotated[int | None, _size_option("Steps per round", "inner_steps")] = None,
    seed: Seed = 0,
    strength: Annotated[float | None, typer.Option(help="Of the attack; its own default.")] = None,
    rule: RuleName = DEFAULT_RULE,
    codec: CodecName = DEFAULT_CODEC,
    alpha: Annotated[
        float, typer.Option(help="Private Dirichlet shards of this parameter; 0: public data.")
    ] = 0.0,
    ledger: LocalLedger = "embedded",
    encrypt: Annotated[bool, typer.Option(help="Encrypt payloads (the ledger always is).")] = True,
    references: Annotated[
        bool, typer.Option(help="Also train the trusted references, to compare.")
    ] = True,
    out: Annotated[
        Path | None, typer.Option(help="Folder of the run; default runs/demo-….")
    ] = None,
    force: Annotated[
        bool, typer.Option("--force", help="Replace the folder of an old demo.")
    ] = False,
    as_json: Json = False,
    batch_size: Annotated[int | None, _size_option("Samples per batch", "batch_size")] = None,
    model: Annotated[
        str | None,
        typer.Option(
            help="With --data lora: hub name or directory of a causal language model;"
            f" default {DEFAULT_LANGUAGE_MODEL}."
        ),
    ] = None,
    text: Annotated[
        Path | None,
        typer.Option(help="With --data lora: text file to train on; default the Book of Genesis."),
    ] = None,
) -> None:
    """Train one model with peers of which some lie, in processes of their own on this machine.

    The liars are drawn by the seed; the protocol learns neither their number nor their names. The
    outcome stands beside references without a protocol: a trusted mean of honest peers, the honest
    peers alone, and a plain mean with the liars in it. The log is verified offline and one HTML
    page tells the run. Exit code 3 if the run halted or came to nothing, 1 if a check failed.

    Example: torchbft demo --attack alie --byzantine 2 --json

    To fine-tune a pretrained language model: torchbft demo --data lora --peers 4 --byzantine 1
    """
    if data == "lora":  # read when torch loads; spinning threads waste most CPU on a busy machine
        os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
    engine = engine_here(ledger)  # what is missing is told before a folder is touched
    if attack not in NO_ATTACK:
        attacks.get(attack)  # a name that is not known is told before a folder is touched
    if data != "lora" and (model is not None or text is not None):
        raise ConfigError(
            f"applies only to --data lora, got --data {data}",
            where="--model" if model is not None else "--text",
            hint="add --data lora",
        )
    given = {"rounds": rounds, "inner_steps": inner_steps, "batch_size": batch_size}
    sizes: dict[str, Any] = dict(LORA_DEFAULTS) if data == "lora" else {}
    sizes |= {field: value for field, value in given.items() if value is not None}
    plan = SwarmPlan(
        out=fresh_folder(out, "demo"),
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
        **sizes,
    )
    result = run_demo(plan, attack, byzantine, strength=strength, references=references)
    emit(result, as_json=as_json, text=summary(result))
    raise_for(result)


def raise_for(result: Mapping[str, Any]) -> None:
    """End with the exit code that a demo's outcome stands for; a fork is worse than a halt."""
    if result["finalized_wrong"]:
        raise stop(ExitCode.CHECK_FAILED)
    if result["status"] != "finished" or result["rounds_counted"] == 0:
        raise stop(ExitCode.HALTED)
    if not (result["honest_roots_equal"] and result["ledger_verified"]):
        raise stop(ExitCode.CHECK_FAILED)


def choose_attackers(names: Sequence[PeerId], byzantine: int, seed: int) -> tuple[PeerId, ...]:
    """Which peers lie. Raises ConfigError if there are not so many."""
    if byzantine > len(names):
        raise ConfigError(f"{byzantine} of {len(names)} peers cannot lie", where="--byzantine")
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
    """Run a swarm with liars, judge it, and write ``demo.json`` and ``report.html``.

    ``known``: references of the same plan, if they have been trained already.
    """
    import torch

    from torchbft.pytorch.tasks.lora import LoraFineTuning
    from torchbft.report.html import render
    from torchbft.report.run_view import load_run_view
    from torchbft.verify.run import verify

    began = time.monotonic()
    lying = attack not in NO_ATTACK and byzantine > 0
    liars = choose_attackers(plan.names, byzantine, plan.seed) if lying else ()
    if lying:
        attacks.get(attack)
    threads = torch.get_num_threads()  # create() lowers it to one, for forking
    local = create_local_run(plan)
    lora = local.task if isinstance(local.task, LoraFineTuning) else None
    before = measure_baseline(local, lora) if lora else None
    local.evaluation_seconds = before.evaluation_seconds if before else 0.0
    limit = DEMO_SECONDS + (before.run_seconds if before else 0.0)
    oracle = install_attack(local, attack, liars, strength) if lying else None
    facts = _facts(plan, local, attack if liars else "none", liars, oracle is not None)
    (plan.out / "demo.json").write_bytes(msgspec.json.encode(facts))
    try:
        honest = [name for name in local.names if name not in liars]
        status, seconds = run_swarm(local, honest, seconds=limit, quiet=quiet)
    finally:
        if oracle is not None:
            oracle.close()
    if status == "stopped":
        raise KeyboardInterrupt  # there is nothing to compare
    if lora:
        torch.set_num_threads(threads)  # nothing is forked from here on
    if references and known is None:
        known = train_references(local, attack if liars else "none", liars, strength)
    verdict = verify(plan.out)
    result = judge(local, facts, liars, status, known, verdict)
    if lora and before:
        result |= finetuning_results(local, lora, before)
        if known and result["accuracy"] is not None:
            result["gap"] = known.reference_accuracy - result["accuracy"]
    if attack == "backdoor" and liars:
        result["attack_success_rate"] = opened(local, liars, strength)
    result |= {"swarm_seconds": round(seconds, 1), "seconds": round(time.monotonic() - began, 1)}
    (plan.out / "demo.json").write_bytes(msgspec.json.encode(result))
    view = load_run_view(plan.out)
    add_final_evaluation(view, result)
    (plan.out / "report.html").write_text(render(view, verdict), encoding="utf-8")
    return result


def _facts(
    plan: SwarmPlan, local: LocalRun, attack: str, liars: Sequence[PeerId], oracle: bool
) -> dict[str, Any]:
    return {
        "attack": attack,
        "byzantine": len(liars),
        "peers": plan.peers,
        "seed": plan.seed,
        "engine": local.run.ledger.kind,
        "rule": local.run.aggregation.rule,
        "codec": local.run.aggregation.codec,
        "rounds": plan.rounds,
        "inner_steps": plan.inner_steps,
        "batch_size": plan.batch_size,
        "liars": list(liars),
        "oracle": oracle,
        "folder": str(plan.out),
    }


def install_attack(
    local: LocalRun, attack: str, liars: Sequence[PeerId], strength: float | None
) -> Oracle | None:
    """Put the attack into the liars. Returns the oracle that an omniscient attack reads."""
    from torchbft.attacks.adversary import Adversary, HonestWitness
    from torchbft.attacks.declaration import Knowledge
    from torchbft.attacks.gradient.view import VectorAttack
    from torchbft.attacks.oracle import Oracle, create_directory
    from torchbft.attacks.protocol.agent import Agent
    from torchbft.attacks.protocol.byzantine_peer import peer_builder

    kind = attacks.get(attack)
    seed = local.plan.seed.to_bytes(8, "big")
    if issubclass(kind, Agent):
        build: Any = peer_builder(kind, seed=seed, liars=liars, strength=strength)
        local.builds.update(dict.fromkeys(liars, build))
        return None
    if not issubclass(kind, VectorAttack):
        raise ConfigError(f"{attack} is neither a vector nor an agent", where="--attack")
    honest = [name for name in local.names if name not in liars]
    oracle = None
    if kind(strength).knowledge is Knowledge.OMNISCIENT:
        oracle = Oracle(create_directory(), honest)
        print_status(
            f"note: for {attack} the liars are shown all honest updates outside the protocol; in a "
            "real run a contribution is fixed before others are seen"
        )
        local.hooks.update({name: HonestWitness(name, oracle) for name in honest})
    for name in liars:
        local.hooks[name] = Adversary(
            kind(strength),
            n=len(local.names),
            f=len(liars),
            seed=seed + name.encode(),
            oracle=oracle,
            rule=known_rule(local),
        )
    return oracle


def known_rule(local: LocalRun) -> Any:
    """The swarm's rule as a liar may run it on a guess of all updates."""
    from torchbft.attacks.gradient.known import StatefulRule
    from torchbft.tensors import aggregation

    return StatefulRule(aggregation.get(local.run.aggregation.rule), local.run.contributor_faults.f)


def train_references(
    local: LocalRun, attack: str, liars: Sequence[PeerId], strength: float | None
) -> References:
    """Train the three runs to compare with, in this process and on the same data."""
    from torchbft.bench.baselines import simulate

    def train(label: str, **options: Any) -> tuple[float, float]:
        print_status(f"training a reference without a protocol: {label}…")
        found = simulate(local.task, local.run, shards=local.shards, evaluate_every=0, **options)
        return PERCENT * (found.accuracy or 0.0), finite_loss(found.losses[-1])

    honest = [name for name in local.names if name not in liars]
    trusted = train("trusted mean")
    alone = train("honest peers alone", peers=honest) if liars else trusted
    attacked = train_undefended(local, attack, liars, strength, partial(train, "without defence"))
    accuracy, loss = attacked or (None, None)
    return References(trusted[0], alone[0], accuracy, trusted[1], alone[1], loss)


def train_undefended(
    local: LocalRun,
    attack: str,
    liars: Sequence[PeerId],
    strength: float | None,
    percent: Callable[..., _T],
) -> _T | None:
    """Return what ``percent`` measures for a plain mean without checks under a vector attack.
    None for agents, which attack a protocol that the plain mean does not have."""
    from torchbft.attacks.adversary import Adversary
    from torchbft.attacks.declaration import Knowledge
    from torchbft.attacks.gradient.view import VectorAttack
    from torchbft.attacks.oracle import Oracle, create_directory

    if not liars or not issubclass(kind := attacks.get(attack), VectorAttack):
        return None
    honest = [name for name in local.names if name not in liars]
    oracle = Oracle(create_directory(), honest)
    omniscient = kind(strength).knowledge is Knowledge.OMNISCIENT
    hooks = {
        name: Adversary(
            kind(strength),
            n=len(local.names),
            f=len(liars),
            seed=local.plan.seed.to_bytes(8, "big") + name.encode(),
            oracle=oracle if omniscient else None,
        )
        for name in liars
    }
    try:
        publish = oracle.publish if omniscient else None
        return percent(liars=hooks, publish=publish, checks=False)
    finally:
        oracle.close()


def judge(
    local: LocalRun,
    facts: dict[str, Any],
    liars: Sequence[PeerId],
    status: str,
    references: References | None,
    verdict: Verdict,
) -> dict[str, Any]:
    """What came of it, from the honest peers' folders alone. ``verdict``: of the whole folder."""
    from torchbft.report.run_view import load_run_view

    view = load_run_view(local.plan.out)
    honest = [name for name in local.names if name not in liars]
    finished = [name for name in honest if read_peer_phase(local, name) == "finished"]
    ends = [view.peers[name].ended for name in finished]
    roots = {end.root if end is not None else "" for end in ends}
    accuracy = final_accuracy(view, finished)
    compared = asdict(references) if references else {}
    gap = compared["reference_accuracy"] - accuracy if compared and accuracy is not None else None
    return {
        **facts,
        "status": status,
        "honest_finished": len(finished),
        "honest_roots_equal": len(finished) == len(honest) and len(roots) == 1 and roots != {""},
        "root": next(iter(roots)) if len(roots) == 1 else "",
        "ledger_verified": verdict.ok,
        "problems": [asdict(problem) for problem in verdict.problems[:5]],
        "finalized_wrong": finalized_wrong(verdict, view, honest),
        "rounds_counted": sum(not r.void for r in verdict.rounds),
        "rounds_void": sum(r.void for r in verdict.rounds),
        "accuracy": accuracy,
        **compared,
        "gap": gap,
        "payload_bytes": largest_payload(view, finished),
        **accused(view, verdict, honest),
        "convicted": list(verdict.convicted),
        "report": str(local.plan.out / "report.html"),
        "halted_because": halted_because(view, honest),
    }


def final_accuracy(view: RunView, finished: Sequence[PeerId]) -> float | None:
    """Percent on the final agreed model, as the honest peers measured it: all the same."""
    found = [
        evaluations[max(evaluations)].accuracy
        for name in finished
        if (evaluations := view.peers[name].evaluations)
    ]
    known = [accuracy for accuracy in found if accuracy is not None]
    return PERCENT * sorted(known)[len(known) // 2] if known else None


def largest_payload(view: RunView, peers: Sequence[PeerId]) -> int:
    """Return the size in bytes of the largest update that one of these peers sent."""
    rounds = [ended for name in peers for ended in view.peers[name].rounds.values()]
    return max((ended.payload_bytes for ended in rounds), default=0)


def opened(local: LocalRun, liars: Sequence[PeerId], strength: float | None) -> float | None:
    """Percent of the held-out inputs of other classes that the backdoor's trigger turns, on the
    newest model of an honest peer; None without one, or where the task has no set of tensors."""
    from torch.utils.data import TensorDataset

    from torchbft.attacks.gradient.poisoning import Backdoor
    from torchbft.pytorch.task import build_model, evaluate
    from torchbft.tensors.state import AgreedState

    honest = [name for name in local.names if name not in liars]
    folders = [local.plan.out / "peers" / name / "checkpoints" for name in honest]
    saved = [path for folder in folders for path in folder.glob("*")]
    task: Any = copy.copy(local.task)
    if not saved or not isinstance(getattr(task, "test_set", None), TensorDataset):
        return None
    task.test_set = TensorDataset(*Backdoor(strength).held_out(*task.test_set.tensors))
    model = build_model(task, local.run)
    max(map(AgreedState.load, saved), key=lambda state: state.round).load_into(model)
    return PERCENT * (evaluate(task, model)[1] or 0.0)


def finalized_wrong(verdict: Verdict, view: RunView, honest: Sequence[PeerId]) -> bool:
    """Whether honest peers agreed on different things: two blocks at a height, or two roots of a
    round that each believes signed."""
    forked = any(FORK in problem.what for problem in verdict.problems)
    roots: dict[int, set[str]] = {}
    for name in honest:
        for number, ended in view.peers[name].rounds.items() if name in view.peers else ():
            if ended.root:
                roots.setdefault(number, set()).add(ended.root)
    return forked or any(len(found) > 1 for found in roots.values())


def accused(view: RunView, verdict: Verdict, honest: Sequence[PeerId]) -> dict[str, list[str]]:
    """Who is named, suspected and down-weighted, as at least f+1 honest peers tell it."""
    enough = min(FaultModel(len(view.members)).one_honest, len(honest))
    told = [
        accusation
        for accusation in view.accusations()
        if len(set(accusation.accusers) & set(honest)) >= enough
    ]
    named = {a.peer for a in told if a.named} | set(verdict.convicted)
    suspected = {a.peer for a in told} - named
    shares: dict[str, list[float]] = {}
    for name, cells in view.matrix().items():
        relative = [cell.relative for cell in cells.values() if cell.relative is not None]
        shares[name] = [share for share in relative]
    light = {name for name, found in shares.items() if found and sum(found) / len(found) < 0.5}
    return {
        "named": sorted(named),
        "suspected": sorted(suspected),
        "down_weighted": sorted(light),
    }


def halted_because(view: RunView, honest: Sequence[PeerId]) -> str:
    """Why the run halted, as the first honest peer says it; empty if it did not."""
    for name in honest:
        peer = view.peers.get(name)
        if peer is not None and peer.ended is not None and peer.ended.status == "halted":
            return peer.ended.reason
    return ""


def summary(result: Mapping[str, Any]) -> str:
    """The outcome in a few lines, for people."""

    def shown(value: float | None) -> str:
        return "–" if value is None else f"{value:.1f} %"

    liars = ", ".join(result["liars"]) or "nobody"
    lines = [
        f"{result['peers']} peers; liars: {liars} ({result['attack']}); {result['status']}"
        + (f": {result['halted_because']}" if result["halted_because"] else ""),
        f"honest peers hold the same model: {'yes' if result['honest_roots_equal'] else 'NO'}"
        + (f" (root {result['root'][:16]}…)" if result["root"] else ""),
        *(["honest peers agreed on DIFFERENT things"] if result["finalized_wrong"] else []),
        f"log verified offline: {'yes' if result['ledger_verified'] else 'NO'}",
        f"accuracy {shown(result['accuracy'])}"
        f"; trusted mean {shown(result.get('reference_accuracy'))}"
        f"; honest peers alone {shown(result.get('honest_only_accuracy'))}"
        f"; without defence {shown(result.get('undefended_accuracy'))}",
        *(
            [f"trigger turns {shown(result['attack_success_rate'])} of held-out inputs"]
            if "attack_success_rate" in result
            else []
        ),
        f"named: {', '.join(result['named']) or 'nobody'}"
        f"; suspected: {', '.join(result['suspected']) or 'nobody'}"
        f"; down-weighted: {', '.join(result['down_weighted']) or 'nobody'}",
        f"rounds: {result['rounds_counted']} counted, {result['rounds_void']} void;"
        f" {result['swarm_seconds']} s for the swarm, {result['seconds']} s in all",
        *(finetuning_summary(result) if "loss_before" in result else []),
        f"report: {result['report']}",
    ]
    return "\n".join(lines)
