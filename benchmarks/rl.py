"""What untrusted, asynchronous rollouts cost in reward, compute and throughput.

    python benchmarks/rl.py [--seeds 0-2] [--only reward,detection,...] [--json]

- ``reward``: four learners train the arithmetic task in one process, with two of six workers
  Byzantine, beside synchronous trusted GRPO on equally many rollouts.
- ``detection``: the share of forged batches that a learner rejects, early and late in training.
- ``honest``: the margins of honest workers with each vector width and thread count.
- ``bfloat16``: the margins of an honest worker on SmolLM2 in bfloat16. Needs the ``huggingface``
  extra.
- ``cost``: CPU time of verification against that of generation. Needs the ``huggingface`` extra.
- ``slow``: throughput with one worker 10 times slower, in the simulator's virtual time.

The attackers in ``reward`` are ``forged_reward`` and ``wrong_model``. A batch's staleness is the
age in rounds of the model that generated it. In ``detection``, a batch has about 290 tokens. The
bfloat16 linear layers compute in float32 and round the result. ``slow`` has four learners, and four
workers that need 4 s per batch.
"""

from __future__ import annotations

import json
import statistics
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import asdict
from functools import cache
from pathlib import Path
from typing import Any

import torch
from attacks import parse_seeds
from credit import text_lines
from msgspec.structs import replace
from support.arguments import argument_parser

from torchbft import attacks
from torchbft.features.rollouts import simulator as simulated
from torchbft.features.rollouts.bench import RlResult, simulate_rl
from torchbft.features.rollouts.calibration import calibrate_rollouts
from torchbft.features.rollouts.ledger.events import TicketOutcome
from torchbft.features.rollouts.ledger.records import Order, Policy, Ticket
from torchbft.features.rollouts.trainer.batches import Rollouts
from torchbft.features.rollouts.trainer.sampling import complete
from torchbft.local.presets import DEMO_SIZES
from torchbft.primitives import wire
from torchbft.primitives.digests import sha256
from torchbft.primitives.rl import Rl
from torchbft.primitives.runspec import Outer, RunSpec
from torchbft.pytorch.solo import local_run
from torchbft.pytorch.task import build_model, evaluate, load_task
from torchbft.pytorch.tasks.rl import Arithmetic
from torchbft.sim.round.harness import RoundHarness

LEARNERS, EVALUATIONS = 4, 10
FORGERIES = (
    *("wrong_model", "stale_policy", "forged_reward", "cherry_picked", "truncated"),
    *("injected_tokens", "copied_rollouts", "empty_rollouts", "oversized_rollouts"),
    "malformed_rollouts",
)
DETECTION_PROMPTS, TRIALS = 12, 17
"""12 prompts with 8 samples of 3 tokens are just over 256 tokens. Trials per seed and stage."""
EXAMPLE = Path(__file__).parents[1] / "examples" / "rl_lora.py"

TASK = Arithmetic()
TASK.eval_prompts = [*TASK.eval_prompts] * EVALUATIONS


def run_of(seed: int, learners: int = LEARNERS, **training: Any) -> RunSpec:
    return local_run(learners, seed=seed, training=DEMO_SIZES | training, rl={})


def work_for(task: Any, model: Any, prompts: int, *parts: object) -> Rollouts:
    order = Order(Ticket(0, "w", sha256("bench/rl", wire.encode(parts)), 0), Policy(0, bytes(32)))
    return Rollouts(task, run_of(0, 1, inner_steps=1, batch_size=prompts), order, model)


@cache
def attacked(seed: int, staleness: int, checks: bool = True) -> RlResult:
    run, workers = run_of(seed), dict.fromkeys(("w0", "w1", "w2", "w3"))
    workers = {"b0": attacks.get("forged_reward")(), "b1": attacks.get("wrong_model")(), **workers}
    rule, f = (run.aggregation.rule, 1) if checks else ("mean", 0)
    return simulate_rl(
        TASK, run, staleness=staleness, rule=rule, f=f, workers=workers, checks=checks
    )


def single_process(seed: int) -> float:
    """Plain GRPO: one optimizer, and all the learners' prompts in each batch."""
    run = run_of(seed, 1, batch_size=LEARNERS * DEMO_SIZES["batch_size"], inner_state="keep")
    return simulate_rl(TASK, replace(run, outer=Outer(learning_rate=1.0, momentum=0.0))).reward


def measure_reward(seeds: Sequence[int]) -> dict[str, Any]:
    rows = {
        "before": [-evaluate(TASK, build_model(TASK, run_of(seed)))[0] for seed in seeds],
        "reference": [simulate_rl(TASK, run_of(seed)).reward for seed in seeds],
        "single process": [single_process(seed) for seed in seeds],
        **{f"staleness {s}": [attacked(seed, s).reward for seed in seeds] for s in (0, 1, 2, 4)},
        "undefended": [attacked(seed, 2, False).reward for seed in seeds],
    }
    reference = statistics.fmean(rows["reference"])
    return {
        name: {
            "rewards": rewards,
            "mean": round(statistics.fmean(rewards), 4),
            "against_reference_percent": round(
                100 * (statistics.fmean(rewards) / reference - 1), 1
            ),
        }
        for name, rewards in rows.items()
    }


def measure_detection(seeds: Sequence[int]) -> dict[str, Any]:
    """A forgery that equals the honest batch byte for byte cannot be detected, and does no harm."""
    counts: dict[str, Counter[str]] = {name: Counter() for name in ("honest", *FORGERIES)}
    for seed in seeds:
        old, new = (build_model(TASK, run_of(seed)).eval() for _ in range(2))
        for result in (simulate_rl(TASK, run_of(seed, rounds=1)), attacked(seed, 2)):
            result.previous.load_into(old)
            result.state.load_into(new)
            hooks: dict[str, Any] = {name: attacks.get(name)() for name in FORGERIES}
            hooks["stale_policy"].forge(work_for(TASK, old, 1))  # it keeps the first that it sees
            for trial in range(TRIALS):
                work = work_for(TASK, new, DETECTION_PROMPTS, seed, result.state.round, trial)
                honest = wire.encode(batch := complete(work.generate()))
                counts["honest"]["tokens"] += sum(map(len, batch.completions))
                forged = {name: hook.forge_rollouts(work) for name, hook in hooks.items()}
                for name, data in {"honest": honest, **forged}.items():
                    finding = complete(work.verify(data, Rl().tolerance)).finding
                    counts[name].update(
                        batches=1, rejected=int(finding != "pass"), identical=int(data == honest)
                    )
    return {name: dict(count) for name, count in counts.items()}


def measure_honest(seeds: Sequence[int]) -> dict[str, Any]:
    return asdict(calibrate_rollouts("rl", None, 256, lambda line: None))


def measure_bfloat16(seeds: Sequence[int]) -> dict[str, Any]:
    """Products are computed in float32 and then rounded, as few CPUs are fast in bfloat16."""
    task: Any = load_task(f"{EXAMPLE}:Sums")
    task.max_new_tokens, report = 64, {}
    task.prompts = [
        [{"role": "user", "content": f"Tell a story about {what}"}] for what in ("cats", "dogs")
    ]
    model = build_model(task, run_of(0)).unload().eval().bfloat16()
    for layer in (layer for layer in model.modules() if isinstance(layer, torch.nn.Linear)):
        weight = layer.weight.float()
        layer.forward = lambda x, weight=weight: (x.float() @ weight.T).to(x.dtype)
    work = work_for(task, model, 2, seeds[0])
    sampled = work.sample(model, seed := work.order.ticket.seed)
    for dtype in (torch.bfloat16, torch.float32):
        check = work.sampler.check(model.to(dtype), work.prompts.tokens, seed, sampled)
        margins_BL = complete(check)[0]
        report[f"checked in {dtype}"] = {
            "tokens": sum(map(len, sampled)),
            "differing": int((margins_BL > 0).sum()),
            "largest": float(margins_BL.max()),
            "sum": float(margins_BL.sum()),
        }
    return report


def measure_cost(seeds: Sequence[int]) -> dict[str, Any]:
    example: Any = load_task(f"{EXAMPLE}:Sums")
    example.max_new_tokens, report = 24, {}
    for name, task, prompts, repeats in (("arithmetic", TASK, 32, 20), ("example", example, 1, 1)):
        model, seconds = build_model(task, run_of(seeds[0])).eval(), Counter[str]()
        work_for(task, model, 1).sampler.check(model, [(0,)], b"", [(0,)] * task.group_size).send(
            None
        )
        for repeat in range(repeats):
            work, began = work_for(task, model, prompts, repeat), time.process_time()
            data = wire.encode(complete(work.generate()))
            generated = time.process_time()
            assert complete(work.verify(data, Rl().tolerance)).finding == "pass"
            seconds.update(generation=generated - began, checks=time.process_time() - generated)
        report[name] = {
            "generation_seconds": round(seconds["generation"] / repeats, 4),
            "verification_seconds": round(seconds["checks"] / repeats, 4),
            "percent": round(100 * seconds["checks"] / seconds["generation"], 1),
        }
    return report


def throughputs(seed: int, slowdown: float) -> tuple[float, float]:
    """Return the batches per second that passed: from all workers but ``w0``, and from all."""
    run = simulated.rollout_run(LEARNERS, 4, rounds=6, batches_per_round=2)
    harness = RoundHarness(run, seed=seed, parts=[part := simulated.SimulatedRollouts()])
    part.generation_seconds, part.slowdowns = 4.0, {"w0": slowdown}
    harness.start()
    assert harness.cluster.run(900.0, lambda: len(harness.finished) == len(harness.names))
    workers = [event.ticket.worker for event in harness.closed(TicketOutcome.PASSED)]
    seconds = harness.cluster.clock.now
    return (len(workers) - workers.count("w0")) / seconds, len(workers) / seconds


def measure_slow(seeds: Sequence[int]) -> dict[str, Any]:
    equal, slow = (
        [statistics.fmean(one) for one in zip(*(throughputs(s, x) for s in seeds), strict=True)]
        for x in (1.0, 10.0)
    )
    return {
        name: {"equal": equal[i], "one_slow": slow[i], "percent": 100 * (slow[i] / equal[i] - 1)}
        for i, name in enumerate(("other workers", "all workers"))
    }


SECTIONS: dict[str, Callable[[Sequence[int]], dict[str, Any]]] = {
    "reward": measure_reward,
    "detection": measure_detection,
    "honest": measure_honest,
    "bfloat16": measure_bfloat16,
    "cost": measure_cost,
    "slow": measure_slow,
}


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--seeds", default="0-2")
    parser.add_argument("--only", default=",".join(SECTIONS), help="sections to run")
    args = parser.parse_args()
    if unknown := set(args.only.split(",")) - SECTIONS.keys():
        parser.error(f"--only: unknown {', '.join(unknown)}; choose from {', '.join(SECTIONS)}")
    torch.set_num_threads(1)
    report: dict[str, Any] = {"torch": torch.__version__, "seeds": parse_seeds(args.seeds)}
    for name in args.only.split(","):
        print(f"measuring {name}", file=sys.stderr)
        report[name] = SECTIONS[name](report["seeds"])
        print(json.dumps(report[name]), file=sys.stderr)
    print(json.dumps(report, indent=2) if args.json else "\n".join(text_lines(report)))


if __name__ == "__main__":
    main()
