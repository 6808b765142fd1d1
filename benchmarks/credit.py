"""How well credit tracks useful work, what attackers earn, and what scoring costs.

    python benchmarks/credit.py [--seeds 0-1] [--only ranking,attacks,...] [--json]

Seven members train the digits MLP. Training, aggregation and scoring are real; the peers and their
ledger run in the simulator, so pay and places are those that a run would compute.

- ``ranking``: credit of members with graded label noise, against leave-one-out retraining.
  Members score once with the correct labels of their shards, and once with the noisy ones.
- ``attacks``: what two attackers earn and when they lose their place, on shared and non-IID data.
- ``honest``: places lost without attackers, on Dirichlet(0.5) shards.
- ``audited``: with audits and light members, how equal the pay of identical members is, and what
  free riders earn that collude as scorers and auditors. The replays' verdicts are simulated.
- ``overhead``: CPU time of scoring against that of training, with 100 inner steps.
- ``gas``: gas per checkpoint. Needs the ``chain`` extra and ``make chain``.

In ``attacks``, a run has 15 rounds. A member loses its place when it is put on probation, and the
attackers are counted over all seeds. ``copycat`` trains honestly in its first round, when there is
nothing to copy. In ``ranking``, the members have 0 to 60 % label noise.
"""

from __future__ import annotations

import json
import statistics
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from attacks import parse_seeds
from msgspec.structs import replace
from support.arguments import argument_parser
from support.measuring import scratch_directory
from torch import Tensor, nn
from torch.utils.data import Subset, TensorDataset

from torchbft import attacks
from torchbft.attacks.adversary import Adversary
from torchbft.attacks.protocol.byzantine_peer import peer_builder
from torchbft.bench.baselines import simulate
from torchbft.bench.in_process import train_round
from torchbft.features.audit.simulator.part import Audits
from torchbft.features.credit.interface import ScoreUpdates
from torchbft.features.credit.jobs import ScoreRequest
from torchbft.features.credit.ledger.events import ProbationChanged
from torchbft.features.credit.ledger.summary import summarize_accounts
from torchbft.features.credit.simulator.part import Scores
from torchbft.features.credit.trainer.scorer import UpdateScorer, scoring_batches
from torchbft.features.scoring.ledger import decode_scores
from torchbft.node.model_store import ledger_fields
from torchbft.primitives.effects import Effect
from torchbft.primitives.ids import PeerId
from torchbft.primitives.incentives import Stake
from torchbft.primitives.runspec import (
    LATEST_VERSION,
    NEW_OUTER,
    Aggregation,
    Audit,
    Data,
    RunSpec,
    Training,
)
from torchbft.primitives.wire import encode
from torchbft.protocols.round.ledger.assignment import sample_indices
from torchbft.protocols.round.ledger.events import RoundDecided
from torchbft.protocols.round.ledger.state import PayloadRef
from torchbft.protocols.round.roles import interface as rounds
from torchbft.pytorch.data import Feed, MapStyle, own_positions, private_seed, round_samples
from torchbft.pytorch.extensions.base import task_loss
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.links.base import RoundOutcome, RoundStart
from torchbft.pytorch.loading.partition import dirichlet_shards
from torchbft.pytorch.round.attacker import intercept_updates
from torchbft.pytorch.round.local_round import LocalRound
from torchbft.pytorch.task import Task, TaskStep, build_model, evaluate
from torchbft.pytorch.tasks.digits import Digits
from torchbft.sim.round.harness import RoundHarness, simulated_run
from torchbft.tensors.advance import advance
from torchbft.tensors.pipeline import UpdatePipeline

NAMES = tuple(PeerId(f"peer-{number}") for number in range(1, 8))
ATTACKERS = NAMES[-2:]
ROUNDS = 15
LABEL_NOISE = (0.0, 0.1, 0.2, 0.3, 0.4, 0.5, 0.6)
MIN_SPEARMAN, MAX_PAY, MAX_ROUNDS, MAX_OVERHEAD = 0.8, 0.05, 10, 0.1


@dataclass(frozen=True)
class Scenario:
    """A gradient attack with its options, and whether the attackers also forge their scores."""

    attack: str
    options: dict[str, Any] = field(default_factory=dict)
    colludes: bool = False


SCENARIOS = {
    "free_rider (noise)": Scenario("free_rider"),
    "free_rider (zeros)": Scenario("free_rider", {"strength": 0.0}),
    "sign_flip": Scenario("sign_flip"),
    "free_rider, colluding scorers": Scenario("free_rider", colludes=True),
    "stale_copy": Scenario("stale_copy"),
    "copycat": Scenario("copycat", {"knowledge": "history"}),
    "copycat, leaked update": Scenario("copycat"),
    "backdoor": Scenario("backdoor"),
}
TARGETED = tuple(SCENARIOS)[:3]
"""The scenarios for which pay and time have a target. They also run on non-IID data."""


class DigitsCnn(Digits):
    """The digits task with a CNN, whose steps take long enough to outweigh fixed costs."""

    def build_model(self) -> nn.Module:
        convolutions = (nn.Conv2d(1, 32, 3, padding=1), nn.ReLU(), nn.Conv2d(32, 32, 3, padding=1))
        head = (nn.ReLU(), nn.Flatten(), nn.Linear(32 * 64, 10))
        return nn.Sequential(nn.Unflatten(1, (1, 8, 8)), *convolutions, *head)

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=0.05)


class HonestUpdates:
    """Takes the place of the oracle for omniscient attackers, who train last."""

    def __init__(self) -> None:
        self.rows: list[Tensor] = []

    def wait(self, round: int, size: int) -> Tensor:
        return torch.stack(self.rows)


class TrainedRun(RoundHarness):
    """A simulated run whose updates, aggregation and scores are real.

    Attributes:
        seconds: The CPU time of training and of scoring, summed over the members.
    """

    def __init__(
        self,
        task: Task,
        run: RunSpec,
        directory: Path,
        shards: Mapping[str, MapStyle] | None,
        scoring_data: Mapping[str, MapStyle] | None,
        scenario: Scenario | None,
    ) -> None:
        colluder = peer_builder(attacks.get("colluding_scorers"), seed=b"", attackers=ATTACKERS)
        colluders = ATTACKERS if scenario and scenario.colludes else ()
        super().__init__(run, byzantine=dict.fromkeys(colluders, colluder))
        self.part(Scores).score = self._score
        if run.audit and scenario:
            self.part(Audits).tricks = {name: {"cheat", "shield"} for name in ATTACKERS}
        self._directory, self._pipeline = directory, UpdatePipeline.from_run(run)
        self._task, self._model = task, build_model(task, run)
        self._agreed, self._trained_round = initial_state(self._model, run), -1
        self._oracle: Any = HonestUpdates()
        self._trainers, self._scorers = {}, {}
        self.seconds = {"training": 0.0, "scoring": 0.0}
        for name in NAMES:
            hook = None
            if scenario is not None and name in ATTACKERS:
                attack = attacks.get(scenario.attack)(**scenario.options)
                seed = bytes.fromhex(run.seed) + name.encode()
                hook = Adversary(attack, n=len(NAMES), f=2, seed=seed, oracle=self._oracle)
            model = build_model(task, run)
            optimizer = task.build_optimizer(model)
            feed = Feed(shards[name] if shards else task.train_set, run.training.batch_size)
            work = LocalRound(model, [optimizer], (), run, start=self._agreed)
            intercept_updates(work, hook, run)
            self._trainers[name] = work, TaskStep(task, model, optimizer, run, name), feed, hook
            values = self._agreed.initial_values
            feed = Feed(scoring_data[name], feed.batch_size) if scoring_data else feed
            self._scorers[name] = UpdateScorer(run, model, task_loss(task), feed, values)

    def accuracy(self) -> float:
        self._agreed.load_into(self._model)
        return 100 * evaluate(self._task, self._model)[1]

    def _on_effect(
        self, peer: PeerId, effect: Effect, now: float
    ) -> Iterable[tuple[float, object]]:
        if isinstance(effect, rounds.StartTraining) and effect.round > self._trained_round:
            self._trained_round = effect.round
            self._train_all(effect.round, dict(self.application(peer).state.current.assignments))
        elif isinstance(effect, rounds.Advance) and effect.round >= self._agreed.round:
            self._aggregate(effect)
        return super()._on_effect(peer, effect, now)

    def _train_all(self, number: int, assignments: Mapping[str, Any]) -> None:
        state, run = self._agreed, self.run
        state.save(self._directory / f"state-{number}")
        self._oracle.rows.clear()
        for name, (work, step, feed, hook) in self._trainers.items():
            positions = [i for part in assignments.get(name, ()) for i in sample_indices(part)]
            seed = private_seed(run, name)
            positions = positions or own_positions(feed.samples, number, round_samples(run), seed)
            began = time.process_time()
            start = RoundStart(number, positions, state)
            train_round(work, step, start, feed.batches(positions), hook)
            payload = work.finish().payload
            self.seconds["training"] += time.process_time() - began
            (self._directory / f"{number}-{name}").write_bytes(payload)
            if hook is None:
                update = self._pipeline.codec.read(payload, state.layout).update()
                self._oracle.rows.append(update.parameters_D)

    def _files(self, number: int, items: Sequence[PayloadRef]) -> tuple[tuple[str, str], ...]:
        return tuple((x.author, str(self._directory / f"{number}-{x.author}")) for x in items)

    def _aggregate(self, effect: rounds.Advance) -> None:
        pipeline, before = self._pipeline, self._agreed
        files = dict(self._files(effect.round, effect.accepted))
        updates = [(x, pipeline.codec.open(Path(file), before.layout)) for x, file in files.items()]
        ledger = ledger_fields(self.run, before, effect.round, effect.ledger)
        self._agreed, _ = advance(
            before,
            updates,
            rule=pipeline.rule,
            f=effect.f,
            outer=pipeline.outer,
            bounds_tensors=pipeline.bounds_tensors,
            ledger=ledger,
            rounding=pipeline.rounding,
        )
        for name, (work, *_) in self._trainers.items():
            work.settle(RoundOutcome(effect.round, name in files, False, "", self._agreed))

    def _score(self, peer: PeerId, effect: ScoreUpdates) -> tuple[int, ...] | None:
        number = effect.round
        files = self._files(number, effect.updates), self._files(number - 1, effect.previous)
        base = str(self._directory / f"state-{number}")
        reference = tuple(item.author for item in effect.reference)
        request = encode(ScoreRequest(base, *files, effect.trained, effect.seed, reference))
        began = time.process_time()
        try:
            next(self._scorers[peer].run_job(request))
        except StopIteration as done:
            self.seconds["scoring"] += time.process_time() - began
            return decode_scores(done.value) or None
        raise RuntimeError("a scoring job takes one step")


def train(
    task: Task,
    seed: int,
    *,
    shards: Mapping[str, MapStyle] | None = None,
    scoring_data: Mapping[str, MapStyle] | None = None,
    scenario: Scenario | None = None,
    length: int = ROUNDS,
    inner_steps: int = 20,
    is_audited: bool = False,
) -> TrainedRun:
    """Run seven members with stake to the end. One validator orders the blocks, to save time."""
    run = simulated_run(NAMES, rounds=length, version=LATEST_VERSION)
    run = replace(
        run,
        members=tuple(replace(x, validator=x.name == NAMES[0]) for x in run.members),
        seed=seed.to_bytes(32, "big").hex(),
        data=Data(mode="private") if shards else Data(samples=len(task.train_set)),
        training=Training(rounds=length, inner_steps=inner_steps, inner_state="keep"),
        outer=NEW_OUTER,
        stake=Stake(),
    )
    if is_audited:  # one attacker is among four validators, which score
        run = replace(
            run,
            members=tuple(replace(x, validator=x.name in NAMES[2:6]) for x in run.members),
            aggregation=Aggregation(aggregate_bits=8),
            audit=Audit(rate=0.1),
        )
    with scratch_directory() as directory:
        trained = TrainedRun(task, run, directory, shards, scoring_data, scenario)
        trained.start()
        has_finished = trained.cluster.run(3600.0, lambda: {*trained.honest} <= trained.finished)
    if not has_finished or trained.violations():
        raise RuntimeError(f"the simulated run failed: {trained.halted or trained.violations()}")
    return trained


def places_lost(trained: TrainedRun) -> dict[str, int]:
    """Return, for each member that lost its place, how many rounds had been decided by then."""
    lost: dict[str, int] = {}
    decided = 0
    for event in trained.events:
        decided += isinstance(event, RoundDecided)
        if isinstance(event, ProbationChanged) and event.on_probation:
            lost.setdefault(event.name, decided)
    return lost


def non_iid_shards(task: Digits, seed: int) -> dict[str, MapStyle]:
    shards = dirichlet_shards(task.train_set.tensors[1], len(NAMES), 0.5, seed=seed)
    return {name: Subset(task.train_set, shard) for name, shard in zip(NAMES, shards, strict=True)}


def noisy_shards(task: Digits, seed: int, rates: Sequence[float]) -> dict[str, MapStyle]:
    """Split the data at random, and give each shard its share of wrong labels."""
    generator, (images, labels) = torch.Generator().manual_seed(seed), task.train_set.tensors
    parts = torch.randperm(len(labels), generator=generator).tensor_split(len(NAMES))
    shards = {}
    for name, rows, noise in zip(NAMES, parts, rates, strict=True):
        own, wrong = labels[rows], round(noise * len(rows))
        own[:wrong] = (own[:wrong] + torch.randint(1, 10, (wrong,), generator=generator)) % 10
        shards[name] = TensorDataset(images[rows], own)
    return shards


def spearman(first: Sequence[float], second: Sequence[float]) -> float:
    ranks = torch.tensor([first, second]).argsort(dim=1).argsort(dim=1)
    return round(float(torch.corrcoef(ranks.double())[0, 1]), 3)


def measure_ranking(task: Digits, seeds: Sequence[int]) -> dict[str, Any]:
    """The value of a member is how much the final test loss of a plain mean rises without it."""
    found: dict[str, list[float]] = {"correct_labels": [], "noisy_labels": []}
    for seed in seeds:
        shards = noisy_shards(task, seed, LABEL_NOISE)
        correct = noisy_shards(task, seed, [0.0] * len(NAMES))
        runs = [train(task, seed, shards=shards, scoring_data=data) for data in (correct, shards)]
        others = ([other for other in NAMES if other != name] for name in NAMES)
        options = {"shards": shards, "evaluate_every": 0}
        losses = [simulate(task, runs[0].run, peers=rest, **options).losses[-1] for rest in others]
        for values, trained in zip(found.values(), runs, strict=True):
            credits = [row.credit for row in summarize_accounts(trained.state).accounts.values()]
            values.append(spearman(credits, losses))
    means = {name: round(statistics.mean(values), 3) for name, values in found.items()}
    return {
        "spearman": means,
        "by_seed": found,
        "met": means["correct_labels"] >= MIN_SPEARMAN,
        "met_with_noisy_labels": means["noisy_labels"] >= MIN_SPEARMAN,
    }


def attack_row(runs: Sequence[TrainedRun]) -> dict[str, Any]:
    """Return the worst case of the runs: the best paid attacker, and the last to lose its place."""
    pay, lost = [], [places_lost(trained) for trained in runs]
    for trained in runs:
        earned = {
            name: row.earned for name, row in summarize_accounts(trained.state).accounts.items()
        }
        honest = statistics.mean(units for name, units in earned.items() if name not in ATTACKERS)
        pay.append(max(earned[name] for name in ATTACKERS) / honest)
    when = [places.get(name) for places in lost for name in ATTACKERS]
    return {
        "pay": round(max(pay), 3),
        "lost_place_after": None if None in when else max(when),
        "attackers_that_lost_their_place": f"{sum(x is not None for x in when)}/{len(when)}",
        "honest_places_lost": sum(name not in ATTACKERS for places in lost for name in places),
        "accuracy": round(min(trained.accuracy() for trained in runs), 1),
    }


def measure_attacks(task: Digits, seeds: Sequence[int]) -> dict[str, Any]:
    shared, non_iid = {}, {}
    for name, scenario in SCENARIOS.items():
        print(f"  {name}", file=sys.stderr)
        shared[name] = attack_row([train(task, seed, scenario=scenario) for seed in seeds])
        if name in TARGETED:
            runs = (
                train(task, s, scenario=scenario, shards=non_iid_shards(task, s)) for s in seeds
            )
            non_iid[name] = attack_row(list(runs))

    def is_met(rows: Mapping[str, Any]) -> bool:
        return all(
            row["pay"] <= MAX_PAY and (row["lost_place_after"] or ROUNDS) <= MAX_ROUNDS
            for row in (rows[name] for name in TARGETED)
        )

    met = {"met": is_met(shared), "met_at_dirichlet_0.5": is_met(non_iid)}
    return {"shared_data": shared, "dirichlet_0.5": non_iid, **met}


def measure_honest(task: Digits, seeds: Sequence[int]) -> dict[str, Any]:
    runs = [train(task, s, shards=non_iid_shards(task, s), length=40) for s in seeds]
    rows = [list(summarize_accounts(trained.state).accounts.values()) for trained in runs]
    lost = sum(len(places_lost(trained)) for trained in runs)
    shares = (
        min(x.earned for x in each) / statistics.mean(x.earned for x in each) for each in rows
    )
    return {
        "places_lost": lost,
        "members": len(NAMES) * len(seeds),
        "lowest_final_reputation": min(row.reputation for each in rows for row in each),
        "lowest_pay_against_the_mean": round(min(shares), 2),
        "met": lost == 0,
    }


def measure_audited(task: Digits, seeds: Sequence[int]) -> dict[str, Any]:
    scenario, ratios = SCENARIOS["free_rider, colluding scorers"], []
    for seed in seeds:
        rows = summarize_accounts(train(task, seed, length=20, is_audited=True).state).accounts
        earned = [row.earned for row in rows.values()]
        ratios.append(round(max(earned) / min(earned), 3))
    runs = [train(task, seed, scenario=scenario, length=20, is_audited=True) for seed in seeds]
    return {"highest_over_lowest_pay": ratios, "colluding_free_riders": attack_row(runs)}


def measure_overhead(task: Digits, seeds: Sequence[int]) -> dict[str, Any]:
    rows: dict[str, Any] = {}
    for name, own, length in (("mlp", task, 10), ("cnn", DigitsCnn(), 2)):
        trained = train(own, seeds[0], length=length, inner_steps=100)
        each = {kind: 1e3 * total / length / len(NAMES) for kind, total in trained.seconds.items()}
        rows[name] = {
            "batches": scoring_batches(trained.run, len(NAMES)),
            **{f"{kind}_ms": round(value, 1) for kind, value in each.items()},
            "overhead": round(each["scoring"] / each["training"], 3),
        }
    return {**rows, "met": all(row["overhead"] <= MAX_OVERHEAD for row in rows.values())}


def measure_checkpoint_gas(task: Digits, seeds: Sequence[int]) -> dict[str, Any]:
    from chain_gas import measure_gas

    return measure_gas()


SECTIONS: dict[str, Callable[[Digits, Sequence[int]], dict[str, Any]]] = {
    "ranking": measure_ranking,
    "attacks": measure_attacks,
    "honest": measure_honest,
    "audited": measure_audited,
    "overhead": measure_overhead,
    "gas": measure_checkpoint_gas,
}


def text_lines(value: Mapping[str, Any], indent: str = "") -> Iterable[str]:
    for key, item in value.items():
        if isinstance(item, Mapping):
            yield f"{indent}{key}:"
            yield from text_lines(item, indent + "  ")
        else:
            yield f"{indent}{key}: {item}"


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--seeds", default="0-1")
    parser.add_argument("--only", default=",".join(SECTIONS), help="sections to run")
    args = parser.parse_args()
    if unknown := set(args.only.split(",")) - SECTIONS.keys():
        parser.error(f"--only: unknown {', '.join(unknown)}; choose from {', '.join(SECTIONS)}")
    torch.set_num_threads(1)
    task, seeds = Digits(), parse_seeds(args.seeds)
    report: dict[str, Any] = {"torch": torch.__version__, "seeds": seeds}
    for name in args.only.split(","):
        print(f"measuring {name}", file=sys.stderr)
        report[name] = SECTIONS[name](task, seeds)
        print(json.dumps(report[name]), file=sys.stderr)
    print(json.dumps(report, indent=2) if args.json else "\n".join(text_lines(report)))


if __name__ == "__main__":
    main()
