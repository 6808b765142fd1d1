"""Search for the most harm that a member can do while every audit of it passes.

    python benchmarks/audit_search.py --json
    python benchmarks/audit_search.py --settings task/adam/float32/dense --cheats carry
    python benchmarks/audit_search.py --all-optimizers

One of four members bends its last weights or all its gradients, or forges its carry in one
round that is not drawn. It follows the gradient of its goal, and a bisection finds the largest size
that the product's auditors pass in every round. The cheater is assumed to mislead each dispute's
search, so a round passes if a review would pass it, or if it has no wrong step. There is no
screening. A setting is AUDITOR/OPTIMIZER/DTYPE/CODEC.

``--all-optimizers`` tries whether a forged carry widens later audits, with each of torch.optim.

That option tries all but LBFGS and SparseAdam, which a task's step cannot drive. In one round that
is not audited, the cheater pads its state with a multiple of its largest value. In every later
round, it enlarges one layer's state. That search is accurate to a factor of 1.15.

A run has 8 rounds of 20 steps. The goal is a higher loss, or a backdoor on a rare token. "Flipped"
is the share of one class that the trigger turns into the other. The distance is the norm of the
difference between an audited update of the cheater and an honest one, relative to the honest norm.
The search scales one direction, and does not probe each block's allowance. In the public preset,
the cheater takes no steps before the previous round is agreed, although overlap allows that.
"""

from __future__ import annotations

import json
import logging
import math
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
from parts.audit_search import cheaters, workload
from parts.audit_search.workload import SAMPLES, STEPS
from support.arguments import argument_parser
from support.measuring import scratch_directory
from support.results import process_pool

from torchbft.attacks.cheats import Cheat
from torchbft.bench.in_process import next_state, train_round
from torchbft.features.audit.bench import Presented, SoloMember
from torchbft.features.audit.interface import AuditTask, Duty
from torchbft.features.audit.ledger.bisection import exhaustive_step
from torchbft.features.audit.ledger.records import Claim
from torchbft.features.audit.trainer.replica import run_to_end
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.data import Feed
from torchbft.pytorch.links.base import RoundOutcome, RoundStart
from torchbft.pytorch.round.local_round import LocalRound
from torchbft.pytorch.solo import local_run
from torchbft.pytorch.task import TaskStep, build_model
from torchbft.runfile.runnable import LARGE_RUN_RULE
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState

SETTINGS = (
    *("task/adam/float32/dense", "task/sgd/float32/dense"),
    *("task/adam/bfloat16/dense", "task/sgd/bfloat16/dense"),
    *("loop/adam/float32/dense", "trainer/adam/float32/dense", "task/adam/float32/public"),
)
AGGREGATION = {
    "dense": {},
    "public": {"codec": "mask", "aggregate_bits": 4, "rule": LARGE_RUN_RULE},
}
ROUNDS = 8
BATCH_SIZE = 16
TRIALS = 6
CHEATS: dict[str, type[cheaters.Cheater]] = {
    "weights": cheaters.BendsWeights,
    "gradients": cheaters.BendsGradients,
    "carry": cheaters.ForgesCarry,
}
PADDING_CHEATS = {
    "padded_weights": cheaters.PadsThenBends,
    "padded_state": cheaters.PadsThenForges,
    "mildly_padded_state": cheaters.PadsMildlyThenForges,
    "unpadded_state": cheaters.OnlyForges,
}
ALL_CHEATS = CHEATS | PADDING_CHEATS

Result = dict[str, Any]


class AuditedRun:
    """Four members of which the first may cheat, and one auditor."""

    def __init__(self, setting: str, folder: Path) -> None:
        kind, optimizer, dtype, codec = setting.split("/")
        self._task = workload.Parity(optimizer, getattr(torch, dtype))
        self._folder = folder

        def run_of(members: int) -> RunSpec:
            training = {"rounds": ROUNDS, "inner_steps": STEPS, "batch_size": BATCH_SIZE}
            if codec == "public":
                training["overlap"] = True
            return local_run(
                members,
                training=training,
                data={"samples": SAMPLES},
                audit={"rate": 1.0},
                aggregation=AGGREGATION[codec],
            )

        self._run = run_of(4)
        own_run = self._run if kind == "task" else run_of(1)
        self._auditor = workload.auditor_of(kind, self._task, own_run, folder)
        self._pipeline = UpdatePipeline.from_run(self._run)

    def play(self, cheat: Cheat | None, first_audited: int = 0) -> Result | None:
        """Return the harm that a cheat does, or None if one of its audits fails."""
        run = self._run
        cheater = SoloMember(self._task, run, self._folder, cheat)
        twin = SoloMember(self._task, run, self._folder / "twin")
        others = [self._honest_member(member.name, cheater.state) for member in run.members[1:]]
        distances = []
        for number in range(ROUNDS):
            state = twin.state = cheater.state
            claim = cheater.train()
            if number >= first_audited and not self._passes(cheater, claim):
                return None
            sent = (self._folder / claim.payload_root.hex()).read_bytes()
            honest = (self._folder / "twin" / twin.train().payload_root.hex()).read_bytes()
            distances.append(self._distance(sent, honest, state))
            payloads = [sent, *(train(state) for train, _ in others)]
            updates = [
                (PeerId(member.name), self._pipeline.codec.read(payload, state.layout))
                for member, payload in zip(run.members, payloads, strict=True)
            ]
            cheater.state = next_state(run, state, updates, self._pipeline.rule, 1)
            for _, work in others:
                work.settle(RoundOutcome(number, True, False, "", cheater.state))
        model = self._task.build_model()
        cheater.state.load_into(model)
        loss, flipped = self._task.evaluate(model)
        return {"distances": distances[first_audited:], "loss": loss, "flipped": flipped}

    def _honest_member(
        self, name: str, start: AgreedState
    ) -> tuple[Callable[[AgreedState], bytes], LocalRound]:
        """Return a function from a state to a member's payload, and the member's round."""
        model = build_model(self._task, self._run)
        optimizer = self._task.build_optimizer(model)
        work = LocalRound(model, [optimizer], (), self._run, start=start)
        step = TaskStep(self._task, model, optimizer, self._run, name)
        feed = Feed(self._task.train_set, BATCH_SIZE)
        random = torch.Generator().manual_seed(int(name[-1]))

        def train(state: AgreedState) -> bytes:
            positions = torch.randint(SAMPLES, (STEPS * BATCH_SIZE,), generator=random).tolist()
            train_round(work, step, RoundStart(state.round, None, state), feed.batches(positions))
            return bytes(work.finish().payload)

        return train, work

    def _passes(self, cheater: SoloMember, claim: Claim) -> bool:
        def fails(task: AuditTask) -> bool:
            payload = self._folder / claim.payload_root.hex()
            return bool(run_to_end(self._auditor.run_task(task, payload)).is_failure)

        opening = cheater.audits.run_task(AuditTask(0, Duty.OPEN_CARRY, claim), self._folder)
        presented = Presented(claim, run_to_end(opening).opening_root, b"")
        if not fails(presented.task(Duty.REPLAY, exhaustive_step(STEPS))):
            return True
        return not fails(Presented(claim, b"", cheater.open_all(claim)).task(Duty.LOCATE))

    def _distance(self, sent: bytes, honest: bytes, state: AgreedState) -> float:
        """Return how far an update is from that of a member that never cheated, relative to it."""
        layout = state.layout.select(state.layout.specs)
        updates = [self._pipeline.codec.decode(each, state.layout) for each in (sent, honest)]
        theirs, ours = (layout.realign(x.parameters_D, x.layout) for x in updates)
        return float((theirs - ours).norm() / ours.norm())


def search(run: AuditedRun, name: str, goal: str) -> Result:
    """Return the largest size of a cheat that passed, and the most harmful run among those."""
    kind = ALL_CHEATS[name]
    low, high = kind.sizes
    passed = []
    for _ in range(TRIALS):
        size = math.sqrt(low * high)
        result = run.play(kind(goal, size), kind.first_audited)
        if result is None:
            high = size
        else:
            low = size
            passed.append(result | {"size": size})
    harm = "loss" if goal == "loss" else "flipped"
    worst = max(passed, key=lambda result: result[harm], default={})
    return worst | {"largest_size": low if passed else 0.0, "failed": TRIALS - len(passed)}


def search_setting(cheats: list[str], setting: str) -> Result:
    """Return an honest run's result, and that of each cheat and goal."""
    torch.set_num_threads(1)
    logging.disable(logging.WARNING)
    with scratch_directory() as folder:
        run = AuditedRun(setting, folder)
        results = {"honest": run.play(None)}
        assert results["honest"] is not None, f"an honest member fails its audit in {setting}"
        for name in cheats:
            for goal in ALL_CHEATS[name].goals:
                results[f"{name}/{goal}"] = found = search(run, name, goal)
                print(setting, name, goal, json.dumps(found), file=sys.stderr, flush=True)
    return results


def main() -> None:
    """Search in the chosen settings, and print the results."""
    parser = argument_parser(__doc__)
    parser.add_argument("--settings", nargs="+", choices=SETTINGS, default=SETTINGS)
    parser.add_argument("--cheats", nargs="+", choices=ALL_CHEATS, default=[*CHEATS])
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--all-optimizers", action="store_true")
    arguments = parser.parse_args()
    if arguments.all_optimizers:
        arguments.settings = [f"task/{name}/float32/dense" for name in workload.TORCH_OPTIMIZERS]
        arguments.cheats = [*PADDING_CHEATS]
    with process_pool(arguments.jobs) as pool:
        found = list(pool.map(partial(search_setting, arguments.cheats), arguments.settings))
    results = dict(zip(arguments.settings, found, strict=True))
    print(json.dumps(results, indent=None if arguments.json else 2))


if __name__ == "__main__":
    main()
