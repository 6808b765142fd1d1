"""Audits: detection, false suspensions, cost, bytes, and the time until a cheater is caught.

    python benchmarks/audit.py [--parts detection,honest,cost,transfer,...] [--quick] [--json]

The first four parts train and replay the built-in MLP, CNN, GPT and LoRA tasks with the default
tolerances and kept optimizer state. The simulation runs complete peers in virtual time.
``benchmarks/exact.py`` measures the exact tier.

The tasks are ``digits``, ``fashion_mnist``, ``kjv``, and LoRA on DistilGPT2.

- Cost: one plain loop runs with audits and without, in alternate rounds. The figures are medians of
  CPU time, relative to the round without audits.
- Detection: each training cheat, ``alie``, ``label_flip`` and ``backdoor`` run for 20 rounds of the
  MLP, 3 of the CNN and 2 of the GPT. The last two do not run on the GPT. ``no_answer``,
  ``false_accuser`` and ``lazy_auditor`` have 20 simulated runs each.
- Honest members: rounds are trained with avx2 on one thread. They are replayed with avx2 on two
  threads, and with ``ATEN_CPU_CAPABILITY=default`` on one and two. Every replay is also checked
  step by step.
- Time until caught: simulated runs of four members at a rate of 0.25, compared with the geometric
  distribution by a Kolmogorov-Smirnov test.
"""

from __future__ import annotations

import dataclasses
import itertools
import json
import math
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from msgspec import UNSET
from msgspec.structs import replace
from support.arguments import argument_parser
from support.host import Host
from support.measuring import scratch_directory

from torchbft import Swarm, Task, attacks
from torchbft.attacks.cheats import HalfBatch
from torchbft.attacks.protocol.byzantine_peer import peer_builder
from torchbft.features.audit import calibration
from torchbft.features.audit.bench import SoloMember, audit
from torchbft.features.audit.interface import AuditResult, AuditTask, Duty
from torchbft.features.audit.ledger.events import AuditorFlagged, AuditOutcome
from torchbft.features.audit.ledger.queries import suspended
from torchbft.features.audit.ledger.summary import draw_chance
from torchbft.features.audit.simulator.part import Audits, audited_run
from torchbft.features.audit.storage import JOB_KIND, AuditFiles, AuditJob
from torchbft.features.audit.trainer import carry as carries
from torchbft.features.audit.trainer.snapshots import copied
from torchbft.features.audit.trainer.task_audits import MemberAudits
from torchbft.features.audit.trainer.trial import trial_subject
from torchbft.primitives import wire
from torchbft.primitives.digests import payload_root
from torchbft.primitives.errors import StorageError
from torchbft.primitives.runspec import Audit, RunSpec
from torchbft.protocols.round.ledger.assignment import sample_indices
from torchbft.pytorch.links.base import RoundStart
from torchbft.pytorch.links.jobs import JobRunner
from torchbft.pytorch.solo import SoloNode
from torchbft.pytorch.task import build_model, evaluate
from torchbft.pytorch.tasks import get_task
from torchbft.sim.round.harness import RoundHarness

MODELS = {"mlp": "digits", "cnn": "fashion_mnist", "gpt": "kjv", "lora": "lora"}
RATE, DEFAULTS = 0.05, Audit(rate=1.0)

TRAINING_CHEATS = (
    *("skip_steps", "wrong_data", "half_batch", "low_precision", "foreign_payload"),
    *("stale_state", "interpolated", "label_flip", "backdoor", "alie"),
)
NEED_LABELS = ("label_flip", "backdoor")
"""They change (input, label) batches, which the GPT's task does not have."""

EARLIER_ROUNDS = {"stale_state": 1, "alie": 3}
"""These cheats are honest until there are earlier rounds to draw on."""

# For each model: inner steps, rounds, batch size and codec.
DETECTION = {"mlp": (5, 20, 32, "float32"), "cnn": (5, 3, 32, "float32"), "gpt": (3, 2, 4, "mask")}
HONEST = {"mlp": (5, 100, 32, "float32"), "cnn": (20, 2, 32, "float32"), "gpt": (3, 100, 2, "mask")}
COST = {
    "mlp": (20, 100, 32, "float32"),
    "gpt": (20, 5, 32, "float32"),
    "lora": (20, 3, 1, "float32"),
}
ROUNDING = {"mlp": (20, 40, 32, "mask"), "gpt": (10, 20, 4, "mask")}
DISPUTE_STEPS, WRONG_STEP = 100, 37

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
    for model, (steps, rounds, size, codec) in DETECTION.items():
        task, rounds = task_of(MODELS[model]), math.ceil(scale * rounds)
        run = calibration.trial_run(task, steps, size, codec)
        for name in (n for n in TRAINING_CHEATS if model != "gpt" or n not in NEED_LABELS):
            with scratch_directory() as folder:
                member = SoloMember(task, run, folder, hook_of(name))
                auditor = MemberAudits(task, run, "auditor", folder)
                for _ in range(EARLIER_ROUNDS.get(name, 0)):
                    member.train()
                caught = sum(is_caught(member, auditor, folder) for _ in range(rounds))
            results.setdefault(name, {})[model] = {"audited": rounds, "detected": caught}
    for name in ("no_answer", "false_accuser", "lazy_auditor"):
        runs = math.ceil(scale * AGENT_RUNS)
        caught = sum(is_agent_detected(name, seed) for seed in range(runs))
        results[name] = {"simulation": {"audited": runs, "detected": caught}}
    cells = [cell for row in results.values() for cell in row.values()]
    audited, detected = (sum(cell[key] for cell in cells) for key in ("audited", "detected"))
    met = all(cell["detected"] >= 0.99 * cell["audited"] for cell in cells)
    return {"cheats": results, "audited": audited, "detected": detected, "target_met": met}


def is_caught(member: SoloMember, auditor: MemberAudits, folder: Path) -> bool:
    """Audit a cheater's next round. One that cannot repeat it is suspended for its silence."""
    try:
        presented = member.present(member.train())
        return audit(auditor, folder, presented, open_all=member.open_all).wrong_step is not None
    except StorageError as error:
        return error.code == "not-reproducible"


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
        for model, (steps, rounds, size, codec) in HONEST.items():
            task = task_of(MODELS[model])
            run = calibration.trial_run(task, steps, size, codec)
            calibration.record_rounds(task, run, scratch / model, math.ceil(scale * rounds))
        jobs = {scratch / model: MODELS[model] for model in HONEST}
        found = [
            calibration.measure_elsewhere(width, jobs, DEFAULTS.tolerance)
            for width in calibration.available_widths()
        ]
    for model, (steps, *_) in HONEST.items():
        settings = {k: v for part in found for k, v in part[str(scratch / model)].items()}
        del settings[f"{calibration.available_widths()[-1]}, 1 thread"]  # the member's own path
        replays = [errors for rounds in settings.values() for errors in rounds]
        results[model] = {
            "cpu_settings": list(settings),
            "replays": len(replays),
            "replayed_steps": len(replays) * steps,
            "disputed": sum(errors.update > DEFAULTS.round_tolerance for errors in replays),
            "largest_update_error": max(errors.update for errors in replays),
            "largest_step_error": max(errors.step for errors in replays),
            "failed": sum(errors.step > DEFAULTS.tolerance for errors in replays),
        }
    replayed, failed = (sum(row[key] for row in results.values()) for key in ("replays", "failed"))
    met = results["gpt"]["replays"] >= 300 and not failed
    return {"models": results, "replays": replayed, "failed": failed, "target_met": met}


class TimedNode(SoloNode):
    """Times a member's rounds, and has it open and replay each one, as member and as auditor."""

    def __init__(self, run: RunSpec, folder: Path) -> None:
        super().__init__(run)
        self._run, self._files, self._links = run, AuditFiles(folder), tuple[bytes, ...]()
        self.jobs = JobRunner(lambda *reply: setattr(self, "_reply", reply))
        self.times: dict[str, list[float]] = {"round": [], "audit": []}

    def next_round(self) -> Any:
        """Assign samples that a claim can name."""
        if isinstance(start := super().next_round(), RoundStart):
            state, steps = start.state, self._run.training.inner_steps
            self._claim = trial_subject(self._run, state, start.round, steps).claim
            self._files.path("states", state.root()).write_bytes(state.encode())
            positions = [i for part in self._claim.assignment for i in sample_indices(part)]
            start = dataclasses.replace(start, positions=positions)
        self._began = time.process_time()
        return start

    def submit(self, round: int, payload: Any, trace_root: bytes, *rest: Any) -> None:
        """End the round's time, and time its audit."""
        self.times["round"].append(time.process_time() - self._began)
        roots = {"payload_root": payload_root(payload), "trace_root": trace_root}
        claim = replace(self._claim, links=self._links, **roots)
        super().submit(round, payload, trace_root, *rest)
        self._links = (trace_root,)
        if self._run.audit:
            began, opened = time.process_time(), self._do(AuditTask(0, Duty.OPEN_CARRY, claim))
            if self._do(AuditTask(0, Duty.REPLAY, claim, opened.opening_root)).is_failure:
                raise SystemExit("an honest round did not match, so its replay cannot be timed")
            self.times["audit"].append(time.process_time() - began)

    def _do(self, task: AuditTask) -> AuditResult:
        self.jobs.add(JOB_KIND, wire.encode(AuditJob(task, "")), 0)
        self.jobs.run_until(lambda: False)
        return wire.decode(self._reply[1], AuditResult)


def loop_rounds(task: Task, run: RunSpec, node: TimedNode, folder: Path) -> Iterator[None]:
    """Train a task's model in a plain loop, and yield after each round."""

    def train_step(model: Any, optimizer: Any, batch: Any) -> None:
        optimizer.zero_grad()
        task.loss(model, batch, torch.default_generator).backward()
        optimizer.step()

    model = build_model(task, run)
    optimizer = task.build_optimizer(model)
    swarm = Swarm(run, node, model, [optimizer], folder=folder)
    swarm.audit_with(train_step, task.train_set)
    for count, batch in enumerate(swarm.batches(task.train_set)):
        if count and not swarm.batch_index:
            paused = time.process_time()
            yield
            node._began += time.process_time() - paused
        train_step(model, optimizer, batch)


def model_cost(model: str, steps: int, rounds: int, size: int, codec: str) -> dict[str, Any]:
    """Time one loop with audits and without, in alternate rounds. The first round checks itself."""
    task = task_of(MODELS[model])
    audited = calibration.trial_run(task, steps, size, codec)
    audited = replace(audited, training=replace(audited.training, rounds=rounds + 1))
    with scratch_directory() as folder:
        nodes, loops = [], []
        for name, run in (("plain", replace(audited, audit=UNSET)), ("audited", audited)):
            nodes.append(TimedNode(run, folder / name))
            loops.append(loop_rounds(task, run, nodes[-1], folder / name))
        for _ in itertools.zip_longest(*loops):
            pass
    plain = nodes[0].times["round"][1:]
    ratio = {
        name: statistics.median(t / base for t, base in zip(found[1:], plain, strict=True))
        for name, found in nodes[1].times.items()
    }
    overhead = ratio["round"] - 1 + RATE * ratio["audit"]
    return {
        "round_cpu_seconds": statistics.median(plain),
        "commitments": ratio["round"] - 1,
        "audit_in_rounds": ratio["audit"],
        "overhead": overhead,
        "target_met": overhead <= MAX_OVERHEAD,
    }


def cost(scale: float) -> dict[str, Any]:
    """Return each model's extra CPU time at ``RATE``, relative to training without audits."""
    return {m: model_cost(m, x, math.ceil(scale * n), *rest) for m, (x, n, *rest) in COST.items()}


class OneWrongStep(HalfBatch):
    """Drops half of one batch of the round."""

    def step(self, train: Any, model: Any, optimizer: Any, batch: Any, **at: int) -> Any:
        """See ``Cheat``."""
        is_wrong = at["index"] + 1 == WRONG_STEP
        return (
            super().step(train, model, optimizer, batch, **at) if is_wrong else train(batch, **at)
        )


def transfer(scale: float) -> dict[str, Any]:
    """Return the bytes of a carry and of a dispute, and the loss with and without rounding."""
    task, results = task_of(MODELS["mlp"]), dict[str, Any]()
    run = calibration.trial_run(task, DISPUTE_STEPS, 32, "mask")
    with scratch_directory() as folder:
        member = SoloMember(task, run, folder, OneWrongStep())
        member.train()
        presented = member.present(member.train())
        verdict = audit(MemberAudits(task, run, "auditor", folder), folder, presented)
        carry = AuditFiles(folder).path("openings", presented.carry_opening).stat().st_size
    sizes = {opened.step: opened.length for opened in presented.states}
    states = (carry + sum(sizes[step] for step in verdict.probes)) / sizes[DISPUTE_STEPS]
    met = verdict.wrong_step == WRONG_STEP and states <= 10
    results["dispute"] = {"states": states, "wrong_step": verdict.wrong_step, "target_met": met}
    for model, (steps, rounds, size, codec) in ROUNDING.items():
        task, found = task_of(MODELS[model]), {}
        run = calibration.trial_run(task, steps, size, codec)
        for name, shrink in (("rounded", carries.shrink), ("float32", lambda x, *_: copied(x))):
            with scratch_directory() as folder, mock.patch.object(carries, "shrink", shrink):
                member = SoloMember(task, run, folder)
                claim = [member.train() for _ in range(math.ceil(scale * rounds))][-1]
                carry = sum(tensor.nbytes for tensor in member.work.carry.values())
                payloads = carry / (folder / claim.payload_root.hex()).stat().st_size
                loss = evaluate(task, member.work.model)[0]
                found[name] = {"carry_in_payloads": payloads, "loss": loss}
        results[model] = found | {"loss_ratio": found["rounded"]["loss"] / found["float32"]["loss"]}
    return results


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
        "transfer": transfer,
        "simulation": simulation,
    }
    parser = argument_parser(__doc__)
    parser.add_argument("--parts", default=",".join(parts), help="comma-separated parts to run")
    parser.add_argument("--quick", action="store_true", help="a tenth of the trials")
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
