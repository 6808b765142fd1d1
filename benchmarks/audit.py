"""Audits: detection, false suspensions, cost, time until a cheater is caught, and the exact tier.

    python benchmarks/audit.py [--parts detection,honest,cost,simulation,exact] [--quick] [--json]

The first three parts train and replay the built-in MLP, CNN and GPT tasks with batches of 32 and
the default tolerances. The simulation runs complete peers in virtual time. The exact part is
``benchmarks/exact.py``.
"""

from __future__ import annotations

import argparse
import json
import math
import statistics
import sys
import time
from collections.abc import Callable
from functools import cache
from typing import Any

import exact as exact_tier
import torch
from support.host import Host
from support.measuring import scratch_directory

from torchbft import attacks
from torchbft.attacks.protocol.byzantine_peer import peer_builder
from torchbft.bench import audit_calibration as calibration
from torchbft.bench.audit_trials import SoloMember, audit
from torchbft.primitives.runspec import Audit
from torchbft.protocols.round.features.audit.events import AuditorFlagged, AuditOutcome
from torchbft.protocols.round.features.audit.interface import AuditTask, Duty
from torchbft.protocols.round.features.audit.queries import suspended
from torchbft.protocols.round.features.audit.summary import draw_chance
from torchbft.protocols.round.ledger.assignment import sample_indices
from torchbft.pytorch.audit.replica import run_to_end
from torchbft.pytorch.audit.task_audits import MemberAudits
from torchbft.pytorch.audit.trial import trial_subject
from torchbft.pytorch.data import Feed
from torchbft.pytorch.links.base import RoundStart
from torchbft.pytorch.round.local_round import LocalRound, initial_state
from torchbft.pytorch.task import TaskStep, build_model
from torchbft.pytorch.tasks import get_task
from torchbft.sim.round.features.audit import Audits, audited_run
from torchbft.sim.round.harness import RoundHarness

MODELS = {"mlp": "digits", "cnn": "fashion_mnist", "gpt": "kjv"}
BATCH_SIZE, RATE, DEFAULTS = 32, 0.05, Audit(rate=1.0)

TRAINING_CHEATS = (
    *("skip_steps", "wrong_data", "half_batch", "low_precision", "foreign_payload"),
    *("stale_state", "interpolated", "label_flip", "backdoor", "alie"),
)
NEED_LABELS = ("label_flip", "backdoor")
"""They change (input, label) batches, which the GPT's task does not have."""

EARLIER_ROUNDS = {"stale_state": 1, "alie": 3}
"""These cheats are honest until there are earlier rounds to draw on."""

# For each model: inner steps, and rounds.
DETECTION = {"mlp": (5, 30), "cnn": (5, 5), "gpt": (3, 2)}
HONEST = {"mlp": (5, 500), "cnn": (20, 5), "gpt": (20, 1)}
COST = {"mlp": (20, 100), "cnn": (20, 25), "gpt": (20, 9)}
TIMED_DISPUTES = 3

SIMULATED_RATE, SIMULATED_RUNS, AGENT_RUNS = 0.25, 150, 20
MAX_OVERHEAD = 0.08

task_of = cache(get_task)


def hook_of(name: str) -> Any:
    """Return the trainer hook of a cheat or a gradient attack."""
    kind: Any = attacks.get(name)
    if kind.kind == "cheat":
        return kind()
    attack = kind(knowledge="history") if name == "alie" else kind()
    return attacks.Adversary(attack, n=7, f=2, seed=b"benchmark")


def detection(scale: float) -> dict[str, Any]:
    """Audit rounds of each cheat, and count those that a panel member fails."""
    results: dict[str, Any] = {}
    for model, (steps, rounds) in DETECTION.items():
        task, rounds = task_of(MODELS[model]), math.ceil(scale * rounds)
        run = calibration.trial_run(task, steps, BATCH_SIZE)
        for name in (n for n in TRAINING_CHEATS if model != "gpt" or n not in NEED_LABELS):
            with scratch_directory() as folder:
                member = SoloMember(task, run, folder, hook_of(name))
                auditor = MemberAudits(task, run, "auditor", folder)
                for _ in range(EARLIER_ROUNDS.get(name, 0)):
                    member.train()
                verdicts = (
                    audit(auditor, folder, member.present(member.train())) for _ in range(rounds)
                )
                caught = sum(verdict.wrong_step is not None for verdict in verdicts)
            results.setdefault(name, {})[model] = {"audited": rounds, "detected": caught}
    for name in ("no_answer", "false_accuser", "lazy_auditor"):
        runs = math.ceil(scale * AGENT_RUNS)
        caught = sum(is_agent_detected(name, seed) for seed in range(runs))
        results[name] = {"simulation": {"audited": runs, "detected": caught}}
    cells = [cell for row in results.values() for cell in row.values()]
    audited, detected = (sum(cell[key] for cell in cells) for key in ("audited", "detected"))
    met = all(cell["detected"] >= 0.99 * cell["audited"] for cell in cells)
    return {"cheats": results, "audited": audited, "detected": detected, "target_met": met}


def is_agent_detected(name: str, seed: int) -> bool:
    """Simulate one audited round, and return whether exactly the attacker is singled out."""
    agent: Any = attacks.get(name)
    build = peer_builder(agent, seed=bytes([seed]), attackers="b")
    run = audited_run("abcd", rounds=1, seed=seed, rate=1.0)
    harness = RoundHarness(run, seed=seed, byzantine={"b": build})
    harness.start()
    harness.cluster.run(600.0, lambda: "a" in harness.finished)
    flagged = {event.name for event in harness.events if isinstance(event, AuditorFlagged)}
    return flagged.union(suspended(harness.application("a").state)) == {"b"}


def honest(scale: float) -> dict[str, Any]:
    """Replay honest rounds with every CPU setting, each step by step even if it did not drift."""
    results: dict[str, Any] = {}
    with scratch_directory() as scratch:
        for model, (steps, rounds) in HONEST.items():
            task = task_of(MODELS[model])
            run = calibration.trial_run(task, steps, BATCH_SIZE)
            calibration.record_rounds(task, run, scratch / model, math.ceil(scale * rounds))
        jobs = {scratch / model: spec for model, spec in MODELS.items()}
        found = [
            calibration.measure_elsewhere(width, jobs, DEFAULTS.tolerance)
            for width in calibration.available_widths()
        ]
    for model, (steps, _) in HONEST.items():
        settings = {k: v for part in found for k, v in part[str(scratch / model)].items()}
        replays = [errors for rounds in settings.values() for errors in rounds]
        results[model] = {
            "cpu_settings": list(settings),
            "replays": len(replays),
            "replayed_steps": len(replays) * steps,
            "bitwise_equal": sum(not errors.update for errors in replays),
            "escalated": sum(errors.update > DEFAULTS.round_tolerance for errors in replays),
            "largest_update_error": max(errors.update for errors in replays),
            "largest_step_error": max(errors.step for errors in replays),
            "failed": sum(errors.step > DEFAULTS.tolerance for errors in replays),
        }
    replayed, failed = (sum(row[key] for row in results.values()) for key in ("replays", "failed"))
    met = replayed >= 3000 and not failed
    return {"models": results, "replays": replayed, "failed": failed, "target_met": met}


def cpu_seconds(work: Callable[[], object]) -> float:
    """Return the CPU time that a call takes."""
    began = time.process_time()
    work()
    return time.process_time() - began


def model_cost(model: str, steps: int, rounds: int) -> dict[str, Any]:
    """Time a round without audits, the same round with commitments, a replay and a dispute."""
    task = task_of(MODELS[model])
    run, feed = calibration.trial_run(task, steps, BATCH_SIZE), Feed(task.train_set, BATCH_SIZE)
    times: dict[str, list[float]] = {"plain": [], "committed": [], "replay": [], "dispute": []}
    with scratch_directory() as folder:
        audited = MemberAudits(task, run, "member", folder / "timed")
        member, auditor = SoloMember(task, run, folder), MemberAudits(task, run, "auditor", folder)

        def trainer(make: Any, wrap: Any) -> Callable[[RoundStart], None]:
            net = build_model(task, run)
            optimizer = task.build_optimizer(net)
            work = make(net, [optimizer], (), run, start=initial_state(net, run))
            step = wrap(TaskStep(task, net, optimizer, run, "member"))

            def train(start: RoundStart) -> None:
                work.begin(start)
                for index, batch in enumerate(feed.batches(start.positions or ())):
                    step(batch, round=start.round, index=index, base=start.state.inner_step)
                    work.batch_done()
                work.finish()

            return train

        plain = trainer(LocalRound, lambda step: step)
        committed = trainer(audited.local_round, audited.recording)

        def replay(claim: Any) -> None:
            opened = run_to_end(
                member.audits.run_task(AuditTask(0, Duty.OPEN_CARRY, claim), folder)
            )
            task = AuditTask(0, Duty.REPLAY, claim, opened.opening_root)
            if run_to_end(auditor.run_task(task, folder)).is_failure:
                raise SystemExit("an honest round did not match, so its replay cannot be timed")

        def dispute(claim: Any) -> None:
            task = AuditTask(0, Duty.LOCATE, claim, member.present(claim).full_opening)
            run_to_end(auditor.run_task(task, folder))

        def measure(number: int) -> None:
            assignment = trial_subject(run, member.state, number, steps).claim.assignment
            positions = [index for part in assignment for index in sample_indices(part)]
            start = RoundStart(number, positions, member.state, last_accepted=number - 1)
            claim = member.train()
            works = [
                ("plain", lambda: plain(start)),
                ("committed", lambda: committed(start)),
                ("replay", lambda: replay(claim)),
            ]
            for name, work in works[number % 3 :] + works[: number % 3]:  # the order has an effect
                times[name].append(cpu_seconds(work))
            if number < TIMED_DISPUTES:
                times["dispute"].append(cpu_seconds(lambda: dispute(claim)))

        for number in range(rounds):
            measure(number)
    ratio = {
        name: statistics.median(t / base for t, base in zip(found, times["plain"], strict=False))
        for name, found in times.items()
    }
    overhead = ratio["committed"] - 1 + RATE * ratio["replay"]
    return {
        "round_cpu_seconds": statistics.median(times["plain"]),
        "commitments": ratio["committed"] - 1,
        "replay_in_rounds": ratio["replay"],
        "dispute_in_rounds": ratio["dispute"],
        "overhead": overhead,
        "overhead_if_all_escalate": overhead + RATE * ratio["dispute"],
        "target_met": overhead <= MAX_OVERHEAD,
    }


def cost(scale: float) -> dict[str, Any]:
    """Return each model's extra CPU time at ``RATE``, relative to training without audits."""
    return {m: model_cost(m, steps, math.ceil(scale * n)) for m, (steps, n) in COST.items()}


def rounds_until_caught(seed: int) -> int:
    """Simulate a member that cheats after its probation, and count its rounds until one fails."""
    run = audited_run("abcd", rounds=200, seed=seed, rate=SIMULATED_RATE, probation=1)
    harness = RoundHarness(
        run, parts=[Audits(lambda x: x.member == "b" and x.round > 0)], seed=seed
    )
    harness.start()
    harness.cluster.run(1000.0, lambda: bool(harness.closed(AuditOutcome.FAILED)))
    ended = harness.closed(AuditOutcome.FAILED, AuditOutcome.DROPPED)
    return min(event.case.round for event in ended)


def simulation(scale: float) -> dict[str, Any]:
    """Compare the rounds until a cheater is caught with the geometric distribution."""
    found = [rounds_until_caught(seed) for seed in range(math.ceil(scale * SIMULATED_RUNS))]
    chance = draw_chance(SIMULATED_RATE, 4)
    distance = max(
        abs(sum(rounds <= k for rounds in found) / len(found) - (1 - (1 - chance) ** k))
        for k in range(1, max(found) + 1)
    )
    critical = 1.358 / math.sqrt(len(found))  # Kolmogorov-Smirnov, at the 5 % level
    return {
        "runs": len(found),
        "mean_rounds": statistics.mean(found),
        "predicted_mean_rounds": 1 / chance,
        "ks_distance": distance,
        "ks_critical": critical,
        "target_met": distance <= critical,
    }


def main() -> None:
    """Run the benchmark and print its results."""
    parts: dict[str, Callable[[float], dict[str, Any]]] = {
        "detection": detection,
        "honest": honest,
        "cost": cost,
        "simulation": simulation,
        "exact": lambda scale: exact_tier.measure(quick=scale < 1),
    }
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--parts", default=",".join(parts), help="comma-separated parts to run")
    parser.add_argument("--quick", action="store_true", help="a tenth of the trials")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    options = parser.parse_args()
    if unknown := set(options.parts.split(",")) - parts.keys():
        parser.error(f"unknown parts {sorted(unknown)}; choose from {', '.join(parts)}")
    torch.set_num_threads(1)
    host, results = Host(), {}
    for name in options.parts.split(","):
        print(f"audit: {name}", file=sys.stderr)
        results[name] = parts[name](0.1 if options.quick else 1.0)
        if not options.json:
            print(*lines(name, results[name]), sep="\n", flush=True)
    if options.json:
        print(json.dumps({**results, "host": host.report()}, indent=2))


def lines(name: str, result: dict[str, Any]) -> list[str]:
    """Return one line for each table of plain values in a nested result."""
    plain = (
        f"{key} {value:.3g}" if isinstance(value, float) else f"{key} {value}"
        for key, value in result.items()
        if not isinstance(value, dict | list)
    )
    nested = (lines(f"{name} {key}", v) for key, v in result.items() if isinstance(v, dict))
    summary = ", ".join(plain)
    return [line for part in nested for line in part] + ([f"{name}: {summary}"] if summary else [])


if __name__ == "__main__":
    main()
