"""Run a local swarm under attack, compare it with baselines, and summarize the result."""

from __future__ import annotations

import copy
import time
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from torchbft import attacks
from torchbft.features.credit.view import format_accounts
from torchbft.local.attackers import (
    NO_ATTACK,
    check_topology,
    choose_attackers,
    install_attack,
    suspects,
)
from torchbft.local.outcome import PERCENT, assess_run, describe_compression
from torchbft.local.presets import preset_of_result, preset_of_run
from torchbft.local.swarm import LocalRun, SwarmPlan, create_local_run, run_swarm
from torchbft.primitives.account_rows import AccountRow
from torchbft.primitives.ids import PeerId
from torchbft.primitives.signals import sigterm_interrupts
from torchbft.primitives.wording import format_bytes
from torchbft.report.run_view import load_run_view
from torchbft.runfile.new_run import AUTO_CODECS

TIME_LIMIT_SECONDS = 600.0
"""A demo is stopped after this time, plus the estimated training time of a pretrained model."""


@sigterm_interrupts()
def run_demo(
    plan: SwarmPlan,
    attack: str,
    byzantine: int,
    *,
    strength: float | None = None,
    references: bool = True,
    quiet: bool = False,
) -> dict[str, Any]:
    """Run a local swarm under attack, and write ``demo.json`` and ``report.html``.

    Args:
        plan: The run to create.
        attack: Name of the attack, or ``none``.
        byzantine: Number of attacking peers.
        strength: Strength of the attack. None uses its default.
        references: Whether to train the baselines.
        quiet: Do not show the live view.

    Returns:
        The content of ``demo.json``.
    """
    import torch

    from torchbft.report.html import render
    from torchbft.verify.run import verify

    started = time.monotonic()
    attackers: tuple[PeerId, ...] = ()
    if attack not in NO_ATTACK:
        attackers = choose_attackers(suspects(plan, attack, byzantine), byzantine, plan.seed)
    if attackers:
        check_topology(plan, attacks.get(attack).kind, attackers)
    else:
        attack = "none"
    threads = torch.get_num_threads()  # create_local_run lowers it to one, for forking
    local = create_local_run(plan)
    preset = preset_of_run(local)(local)
    limit = TIME_LIMIT_SECONDS + preset.extra_seconds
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
    if preset.is_large:
        torch.set_num_threads(threads)  # nothing is forked from here on
    known = preset.train_baselines(attack, attackers, strength) if references else None
    verdict = verify(plan.out)
    result = assess_run(local, settings, attackers, status, known, verdict)
    result |= preset.results(known)
    if attack == "backdoor":
        result["attack_success_rate"] = _backdoor_success_rate(local, attackers, strength)
    result |= {"swarm_seconds": round(seconds, 1), "seconds": round(time.monotonic() - started, 1)}
    (plan.out / "demo.json").write_bytes(msgspec.json.encode(result))
    view = load_run_view(plan.out)
    preset.complete_view(view, result)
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
    attackers = f"{', '.join(result['liars'])} ({result['attack']})" if result["liars"] else "none"
    root = f", on all honest members (root {result['root'][:16]}…)"
    rows = [
        ("status:", ": ".join(filter(None, (result["status"], result["halted_because"])))),
        ("rounds:", f"{result['rounds_counted']} counted, {result['rounds_void']} void"),
        ("members:", f"{result['peers']}; Byzantine: {attackers}"),
        *preset_of_result(result).rows(result),
    ]
    if result.get("codec", "float32") not in AUTO_CODECS:
        rows += [("compression:", describe_compression(result))]
    if "audit_result" in result:
        rows += [("audits:", result["audit_result"])]
        rows += [("evidence:", path) for path in result.get("evidence_files", ())]
    rows += _screening_rows(result)
    rows += _gossip_rows(result)
    if result["finalized_wrong"]:
        rows += [("SAFETY FAILURE:", "honest members finalized different blocks or models")]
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


def _screening_rows(result: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return the labelled line that counts dropped updates, or none without screening."""
    if (counts := result.get("screening")) is None:
        return []
    text = f"{counts['honest_dropped']} of {counts['honest_updates']} honest updates"
    if result["liars"]:
        byzantine = f"{counts['byzantine_dropped']} of {counts['byzantine_updates']}"
        text = f"{byzantine} Byzantine and {text}"
    if gossip := result.get("gossip"):
        return [("screening:", gossip["screening"]), ("", f"the closing round dropped {text}")]
    if counts["rounds"] < result["rounds_counted"] + result["rounds_void"]:
        text += f" in the last {counts['rounds']} rounds"
    return [("screening:", f"dropped {text}")]


def _gossip_rows(result: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return the labelled lines that describe a gossip run, or none for another run."""
    if (gossip := result.get("gossip")) is None:
        return []
    distance = result["consensus_distance"]
    spread = "not measured" if distance is None else f"{distance:.3g}"
    return [
        ("gossip:", gossip["description"]),
        ("", f"{format_bytes(gossip['sent_bytes'] or 0)} sent per member and round"),
        ("", f"consensus distance before the closing round: {spread}"),
        ("", f"mixing rule: {gossip['rule']}; a baseline's plain mean is over all members at once"),
    ]
