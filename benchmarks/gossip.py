"""Gossip averaging: accuracy, compression, attacks, a slow member, and the rate of consensus.

    python benchmarks/gossip.py [--parts accuracy,slow,scale] [--data digits,fashion_mnist]
                                [--seeds 0-2] [--cases NAME,...] [--jobs 2] [--json]

``accuracy`` trains 16 members in one process, with their local steps batched. Encoding, mixing and
the closing round's rule are the product's own; the network and the signatures are left out, so the
dissensus attack is never convicted. Attackers of the arena see their honest neighbours' updates.
A case is named ATTACK_DEFENCE_DATA, as in ``climbing_screened_dirichlet_0.5``. Members that screen
use the product's check, which the attackers rehearse. The closing round is not screened here.
The reference takes the same batches in single SGD steps of 16 times the size. ``slow`` and
``scale`` run the whole protocol in the simulator, in virtual time.

Members have batches of 32, and take one mixing step per round on the exponential graph, unless a
case names the ring. Digits trains for 40 rounds of 20 steps. Fashion-MNIST has an MLP with 32
hidden units, and 50 rounds of 10 steps. The check was tuned on seed 100.

Shape suffixes: N members, H honest neighbours, B samples, D parameters.
"""

from __future__ import annotations

import copy
import json
import os
import statistics
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from random import Random
from typing import Any

import numpy as np
import torch
from attacks import parse_seeds
from parts.arena import attackers as arena
from parts.arena.workloads import Workload
from simulations.gossip_world import GossipWorld
from support.arguments import argument_parser
from support.results import process_pool
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from torchbft import attacks, robust
from torchbft.features.gossip.attacks import Dissensus
from torchbft.features.gossip.protocol import interface as io
from torchbft.features.gossip.protocol.messages import Announcement
from torchbft.features.gossip.protocol.mixing import distance, mixing_weight, pull, trust_factors
from torchbft.features.gossip.protocol.replica import GossipReplica
from torchbft.features.gossip.protocol.screen import Losses, Measurement, NeighbourScreen, complete
from torchbft.features.gossip.protocol.topology import Topology, build_topology
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import Aggregation, Gossip
from torchbft.primitives.screening import Screening
from torchbft.pytorch.loading.partition import dirichlet_shards
from torchbft.pytorch.tasks import get_task
from torchbft.tensors.compression import get_codec
from torchbft.tensors.outer import OuterSGD
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update

MEMBERS, BATCH = 16, 32
NAMES = [PeerId(f"m{index:02d}") for index in range(MEMBERS)]
F = FaultModel(MEMBERS).f
CODEC = "mask:parts=2,dense=0"


@dataclass(frozen=True)
class Problem:
    """A dataset and an MLP with one hidden layer, trained by plain SGD."""

    train: tuple[Tensor, Tensor]
    test: tuple[Tensor, Tensor]
    hidden: int
    lr: float
    smoothing: float
    rounds: int
    inner_steps: int


@cache
def load_problem(name: str) -> Problem:
    """Return the digits task as it is, or Fashion-MNIST with a model small enough to batch."""
    task: Any = get_task(name)
    train, test = (
        (task.prepare(s.tensors[0]).flatten(1), s.tensors[1])
        for s in (task.train_set, task.test_set)
    )
    if name == "digits":
        return Problem(train, test, hidden=64, lr=0.6, smoothing=0.1, rounds=40, inner_steps=20)
    return Problem(train, test, hidden=32, lr=0.2, smoothing=0.0, rounds=50, inner_steps=10)


@dataclass(frozen=True)
class Case:
    """One row of the table. ``byzantine`` −1 is the default bound; 0 also closes with a mean."""

    topology: str = "exponential"
    alpha: float = 0.0
    codec: str = "float32"
    compensated: bool = True
    attack: str = ""
    byzantine: int = -1
    rule: str = Gossip().rule
    screened: bool = False


ATTACKS = ("sign_flip", "ipm", "alie", "dissensus")
TARGETED_ATTACKS = ("dissensus", "climbing", "patient", "ambush", "queued")
"""These send each victim another model. ``climbing`` maximizes the loss of its mix, as far as a
rehearsal of its check allows. ``patient`` rehearses a trial. ``ambush`` waits, and does not hold
back. ``queued`` keeps so far away that ``nearest`` mixes one attacker, and the others are next."""
AMBUSH_ROUNDS = 3
ARENA_ATTACKS = (
    *("false_judges", "turned", "by_sign", "below_margin", "two_faced", "bursts", "last_round"),
    *("cancelling", "slow_drift", "few_samples", "weak_directions", "scapegoat", "split"),
    "searching",
)
DEFENCES = {
    "": Case(),
    "nearest": Case(rule="nearest"),
    "screened_clip": Case(screened=True),
    "screened": Case(rule="nearest", screened=True),
}
CASES = {
    "centralized": Case(topology=""),
    "exponential": Case(),
    "exponential_dirichlet_0.5": Case(alpha=0.5),
    "exponential_dirichlet_0.1": Case(alpha=0.1),
    "ring": Case("ring"),
    "ring_dirichlet_0.5": Case("ring", alpha=0.5),
    "compressed": Case(codec=CODEC),
    "compressed_uncompensated": Case(codec=CODEC, compensated=False),
    **{
        "_".join(filter(None, (attack, defence, data))): replace(case, attack=attack, alpha=alpha)
        for attack in ("", *ATTACKS, *TARGETED_ATTACKS, *ARENA_ATTACKS)
        for defence, case in DEFENCES.items()
        for data, alpha in (("", 0.0), ("dirichlet_0.5", 0.5))
        if attack or defence
    },
    **{f"{attack}_undefended": Case(attack=attack, byzantine=0) for attack in ATTACKS},
}
DEFAULT_CASES = [
    name
    for name, case in CASES.items()
    if not (case.screened or (case.attack and case.alpha) or case.attack in TARGETED_ATTACKS[1:])
]
"""The others are slow, and run only if they are named."""


class UncompensatedReplica(GossipReplica):
    """Compresses each step's change of the model, and forgets what the codec drops."""

    _before_D: Tensor | None = None

    def _unsent(self) -> Tensor:
        before_D, self._before_D = self._before_D, self.state.parameters_D
        return super()._unsent() if before_D is None else self.state.parameters_D - before_D


class Trainer:
    """Takes the local steps of all members at once."""

    def __init__(self, problem: Problem, alpha: float, seed: int) -> None:
        self._problem, self._random = problem, np.random.default_rng(seed)
        torch.manual_seed(seed)
        images, labels = problem.train
        sizes = images.shape[1], problem.hidden
        self.model = nn.Sequential(nn.Linear(*sizes), nn.ReLU(), nn.Linear(problem.hidden, 10))
        self.start = AgreedState.initial(self.model, version=2)
        shards = np.array_split(self._random.permutation(len(labels)), MEMBERS)
        self._shards = dirichlet_shards(labels, MEMBERS, alpha, seed=seed) if alpha else shards

    def _tensors(self, models_ND: Tensor) -> list[Tensor]:
        """Return views of the first bias and weight and of the second, batched over members."""
        places = self.start.layout.group("parameter")
        return [models_ND[:, place].unflatten(1, spec.shape) for spec, place in places]

    @staticmethod
    def _logits(tensors: Sequence[Tensor], images: Tensor) -> Tensor:
        bias_1, weight_1, bias_2, weight_2 = tensors
        hidden = torch.baddbmm(bias_1[:, :, None], weight_1, images.mT).relu()
        return torch.baddbmm(bias_2[:, :, None], weight_2, hidden)

    def train(self, models_ND: Tensor) -> Tensor:
        """Return the models after a round. A single model trains on all members' batches."""
        problem, count = self._problem, len(models_ND)
        size = (problem.inner_steps, BATCH)
        rows = np.stack([self._random.choice(shard, size) for shard in self._shards], axis=1)
        tensors = [each.clone().requires_grad_() for each in self._tensors(models_ND)]
        for rows_NB in torch.from_numpy(rows):
            images, labels = (each.index_select(0, rows_NB.flatten()) for each in problem.train)
            logits = self._logits(tensors, images.unflatten(0, (count, -1)))
            labels_NB, smoothing = labels.view(count, -1), problem.smoothing
            loss = count * functional.cross_entropy(logits, labels_NB, label_smoothing=smoothing)
            for tensor, gradient in zip(tensors, torch.autograd.grad(loss, tensors), strict=True):
                tensor.data.sub_(gradient, alpha=problem.lr)
        return torch.cat([each.detach().flatten(1) for each in tensors], dim=1)

    def losses(self, models_ND: Tensor, rows: np.ndarray) -> Tensor:
        """Return each model's loss on each batch of these training samples."""
        images, labels = (x.index_select(0, torch.from_numpy(rows)) for x in self._problem.train)
        count = len(models_ND)
        losses_NB = functional.cross_entropy(
            self._logits(self._tensors(models_ND), images.expand(count, -1, -1)),
            labels.expand(count, -1),
            label_smoothing=self._problem.smoothing,
            reduction="none",
        )
        return losses_NB.view(count, -1, BATCH).mean(dim=2)

    def measure(self, name: PeerId, asked: Measurement) -> Losses:
        """Answer a member's screen from that member's own data."""
        random = np.random.default_rng(int.from_bytes(asked.seed))
        shard = self._shards[NAMES.index(name)]
        batches = max(min(asked.batches, len(shard) // BATCH), 1)  # as a trainer draws them
        rows = random.choice(shard, batches * BATCH, replace=len(shard) < BATCH)
        return self.losses(torch.stack([x.parameters_D for x in asked.models]), rows).tolist()

    def uphill(self, model_D: Tensor) -> Tensor:
        """Return the unit direction in which the loss on all members' data rises fastest."""
        model_D = model_D.clone().requires_grad_()
        rows = torch.randint(len(self._problem.train[1]), (4 * BATCH,)).numpy()
        (gradient_D,) = torch.autograd.grad(self.losses(model_D[None], rows).sum(), model_D)
        return functional.normalize(gradient_D, dim=0)

    def accuracy(self, model_D: Tensor) -> float:
        """Return the held-out accuracy in percent, or 0 for a model that is not finite."""
        images, labels = self._problem.test
        logits = self._logits(self._tensors(model_D[None]), images[None])[0]
        correct = (logits.argmax(dim=0) == labels) & logits.isfinite().all(dim=0)
        return 100 * float(correct.float().mean())


class Attacker:
    """Forges one member's updates, with an attack of the product or of the arena."""

    def __init__(self, case: Case, byzantine: int, problem: Problem, trainer: Trainer) -> None:
        self._attack, self._rule, self._byzantine = case.attack, case.rule, byzantine
        self._trainer = trainer
        self._memory: dict[str, Tensor] = {}
        self._workload = Workload(
            lambda: trainer.model,
            TensorDataset(*problem.train),
            groups_S=problem.train[1],
            held_out=problem.test,
            is_accuracy=True,
            rounds=problem.rounds,
            inner_steps=problem.inner_steps,
            batch_size=BATCH,
            learning_rate=problem.lr,
        )

    def forge(
        self,
        round: int,
        model_D: Tensor,
        own_D: Tensor,
        seen_HD: Tensor,
        passes: Callable[[Tensor], bool],
    ) -> Tensor:
        """Return an update, given the member's model, its own update and its neighbours'.

        ``passes`` rehearses a neighbour's check of a model.
        """
        if self._attack in ATTACKS:
            known = attacks.VectorView(own_D, seen_HD, n=MEMBERS, f=F)
            return attacks.get(self._attack)().forge(known)
        view = arena.View(
            self._workload,
            self._trainer.model,
            self._trainer.start.layout,
            round,
            next_D=model_D - seen_HD.mean(0),
            step=1.0,
            honest_HD=seen_HD,
            own_FD=own_D[None],
            passes=lambda forged: passes(model_D - forged[0].detach()),
            outcome=lambda forged: model_D - self._mixed(seen_HD, forged[0]),
            memory=self._memory,
        )
        return arena.ATTACKS[self._attack](view)[0]

    def _mixed(self, seen_HD: Tensor, forged_D: Tensor) -> Tensor:
        """Estimate a neighbour's update after mixing, if all its attackers send ``forged_D``."""
        own_D, *others = *seen_HD, *[forged_D] * self._byzantine
        factors = trust_factors([distance(x, own_D) for x in others], self._byzantine, self._rule)
        return own_D + pull(own_D, others, factors) / (len(others) + 1)


def place_attackers(topology: Topology, seed: int) -> frozenset[PeerId]:
    """Draw f attackers such that no neighbourhood has more than the graph tolerates."""
    random = Random(seed)
    while True:
        chosen = frozenset(random.sample(NAMES, F))
        counts = (len(chosen.intersection(others)) for others in topology.neighbours.values())
        if max(counts) <= topology.tolerance:
            return chosen


class Members:
    """All members of one run, with the attackers among them.

    Attributes:
        counts: Sums over the honest members' steps.
        message_bytes: The size of the latest message.
    """

    def __init__(self, problem: Problem, case: Case, trainer: Trainer, seed: int) -> None:
        self._case = case
        self._trainer = trainer
        self._rounds = problem.rounds
        self._round = 0
        settings = Gossip(topology=case.topology, weight=mixing_weight(case.codec), rule=case.rule)
        self._graph = graph = build_topology(settings, NAMES)
        bound = graph.tolerance if case.byzantine < 0 else case.byzantine
        config = io.GossipConfig(bytes(32), settings, graph, {}, bound, problem.rounds, 0)
        config = replace(config, has_track_record=True)
        if case.screened:
            config = replace(config, screening_batches=Screening().batches)
        kind = GossipReplica if case.compensated else UncompensatedReplica
        codec = get_codec(case.codec)
        self._replicas = {x: kind(config, trainer.start, codec, OuterSGD(1.0)) for x in NAMES}
        self._public = {name: replica.info.initial for name, replica in self._replicas.items()}
        self.attackers = place_attackers(graph, seed) if case.attack else frozenset()
        self._screens = {
            name: NeighbourScreen(config, name, replica, f"{seed}/{name}".encode())
            for name, replica in self._replicas.items()
            if name not in self.attackers
        }
        self._forgers = {
            name: Attacker(case, bound, problem, trainer)
            for name in sorted(self.attackers)
            if case.attack not in TARGETED_ATTACKS
        }
        self.counts: Counter[str] = Counter()
        self.message_bytes = 0

    def models(self) -> Tensor:
        """Return all members' parameters (N, D)."""
        return torch.stack([replica.state.parameters_D for replica in self._replicas.values()])

    def play_round(self) -> None:
        """Train, attack and mix. The attackers wait for the honest members' models."""
        updates = dict(zip(NAMES, self.models() - self._trainer.train(self.models()), strict=True))
        for name in NAMES:
            if name not in self._forgers:
                self._publish(name, updates[name])
        for name, forger in self._forgers.items():
            honest = self._honest_neighbours(name)
            seen_HD = torch.stack([updates[other] for other in honest])
            model_D = self._replicas[name].state.parameters_D
            passes = partial(self._passes, honest[self._round % len(honest)])
            self._publish(name, forger.forge(self._round, model_D, updates[name], seen_HD, passes))
        for name in self.attackers:
            self._replicas[name].mix(self._step(name))
        for name, screen in self._screens.items():
            step = self._step(name, self._targeted(name))
            mixed = complete(screen.mix(step), partial(self._measure, name))
            self.counts["steps"] += 1
            self.counts["honest_models"] += len(self._honest_neighbours(name))
            self.counts["honest_excluded"] += len({*mixed.excluded} - self.attackers)
        self._round += 1

    def _honest_neighbours(self, name: PeerId) -> list[PeerId]:
        return [other for other in self._graph.neighbours[name] if other not in self.attackers]

    def _publish(self, name: PeerId, update_D: Tensor) -> None:
        replica, start = self._replicas[name], self._trainer.start
        replica.apply(Update(update_D, start.float_buffers_B, start.int_buffers_I))
        sent = replica.publish(io.PublishModel(self._round, None))
        root, base = (sent.delta.root, self._public[name]) if sent.delta else (sent.model, None)
        claim = Announcement(bytes(32), name, self._round, sent.model, None)
        payload = sent.payloads[root]
        fetched = replica.receive(io.FetchModel(claim, root, len(payload), base), payload)
        self._public[name] = fetched.model or self._public[name]
        self.message_bytes = len(payload)

    def _step(self, name: PeerId, forged_D: Tensor | None = None) -> io.MixModels:
        """Return a member's consensus step, in which all attackers may send ``forged_D``."""
        seen = dict(self._public)
        if forged_D is not None:
            forged = io.PublicModel(b"", replace(seen[name].values, parameters_D=forged_D))
            seen |= dict.fromkeys(self.attackers, forged)
        models = {x: (self._graph.weight(name, x), seen[x]) for x in self._graph.neighbours[name]}
        return io.MixModels(models, False, self._round + 1)

    def _measure(self, name: PeerId, asked: Measurement) -> Losses:
        losses = self._trainer.measure(name, asked)
        self.counts["forward_passes"] += sum(map(len, losses))
        return losses

    def _passes(self, victim: PeerId, forged_D: Tensor) -> bool:
        """Rehearse a member's check, with its data and its memory but without its secret."""
        if not self._case.screened:
            return True
        real = self._screens[victim]
        screen = copy.copy(real)
        vars(screen).update({key: copy.copy(value) for key, value in vars(real).items()})
        screen._secret = torch.rand(4).numpy().tobytes()
        step = self._step(victim, forged_D)
        if self._case.attack == "patient":
            step = replace(step, next_round=self._rounds)  # the last round always has a trial
        complete(screen.mix(step), partial(self._trainer.measure, victim))
        return all(screen._next_terms.get(x) == real._next_terms.get(x) for x in self.attackers)

    def _targeted(self, victim: PeerId) -> Tensor | None:
        """Return the model that the attackers make for this member alone, if they do."""
        attack = self._case.attack
        near = self.attackers.intersection(self._graph.neighbours[victim])
        is_lurking = attack == "ambush" and self._round < self._rounds - AMBUSH_ROUNDS
        if attack not in TARGETED_ATTACKS or not near or is_lurking:
            return None
        known = {name: model.values.parameters_D for name, model in self._public.items()}
        if attack == "dissensus":
            return Dissensus(None, self.attackers).forge(self._graph, victim, known)
        # Climb the loss of the victim's real mix, as far away as neither rule limits a model.
        own_D = known[victim]
        distances = sorted(distance(known[x], own_D) for x in self._honest_neighbours(victim))
        bound = self._graph.tolerance
        radius = 0.99 * distances[bound if attack == "queued" else -bound]
        push_D = torch.zeros_like(own_D)
        for _ in range(3):
            state, _ = self._replicas[victim].candidate(self._step(victim, own_D + push_D), ())
            push_D += radius * self._trainer.uphill(state.parameters_D)
            push_D = radius * functional.normalize(push_D, dim=0)
        if attack in ("ambush", "queued"):
            return own_D + push_D
        mean_D = torch.stack([known[x] for x in self._honest_neighbours(victim)]).mean(dim=0)
        tried = (mean_D.lerp(own_D + push_D, share) for share in (1.0, 0.4, 0.15))
        return next(filter(partial(self._passes, victim), tried), None)


def train_case(problem: Problem, case: Case, seed: int) -> dict[str, float]:
    """Return the final accuracy, and for gossip the consensus distance and compression ratio."""
    trainer = Trainer(problem, case.alpha, seed)
    start = trainer.start
    if not case.topology:
        model_1D = start.parameters_D[None]
        for _ in range(problem.rounds):
            model_1D = trainer.train(model_1D)
        return {"accuracy": trainer.accuracy(model_1D[0])}
    members = Members(problem, case, trainer, seed)
    for _ in range(problem.rounds):
        members.play_round()
    changes_ND = (start.parameters_D - members.models()).nan_to_num(0.0, 0.0, 0.0)
    closed_D = (
        robust.get(Aggregation().rule)(changes_ND, f=F) if case.byzantine else changes_ND.mean(0)
    )
    honest_ND = members.models()[[name not in members.attackers for name in NAMES]]
    counts = members.counts
    return {
        "accuracy": trainer.accuracy(start.parameters_D - closed_D),
        "consensus_distance": spread(honest_ND),
        "compression": 4 * len(closed_D) / members.message_bytes,
        "honest_excluded_percent": 100 * counts["honest_excluded"] / counts["honest_models"],
        "forward_passes_per_step": counts["forward_passes"] / counts["steps"],
    }


def spread(models_ND: Tensor) -> float:
    """Return the root mean square distance of the models from their mean."""
    centred_ND = models_ND.double() - models_ND.double().mean(dim=0)
    return float(centred_ND.square().sum(dim=1).mean().sqrt())


def measure_case(data: str, seeds: Sequence[int], name: str) -> dict[str, Any]:
    """Return a case's row, with means over the seeds."""
    runs = [train_case(load_problem(data), CASES[name], seed) for seed in seeds]
    means = {key: statistics.fmean(run[key] for run in runs) for key in runs[0]}
    row = {key: float(f"{mean:.4g}") if mean == mean else None for key, mean in means.items()}
    return {"data": data, "case": name, **row, "seeds": [round(r["accuracy"], 1) for r in runs]}


def measure_accuracy(
    datasets: Sequence[str], cases: Sequence[str], seeds: Sequence[int], jobs: int
) -> Iterator[dict]:
    """Yield one row per dataset and case. ``jobs`` cases train at once."""
    with process_pool(jobs) as pool:
        for data in datasets:
            yield from pool.map(partial(measure_case, data, seeds), cases)


def measure_slow_member(rounds: int = 40) -> Iterator[dict]:
    """Yield the rounds per second of all members together, with and without one slow member."""
    for staleness in (0, 16):
        rates, used = [], 0
        for slowdown in (1, 10):
            settings = Gossip(staleness=staleness, byzantine=3)
            world = GossipWorld(settings, MEMBERS, lambda _, __, x_D: x_D * 0, rounds=rounds)
            slow = world.names[0]
            world.seconds = {name: 0.15 * (slowdown if name == slow else 1) for name in world.names}
            assert world.run()
            mixes = [each for name in world.names for each in world.reports(name, io.RoundMixed)]
            rates.append(len(mixes) / world.cluster.clock.now)
            used = sum(slow in each.mixed.weights for each in mixes)
        yield {
            "staleness": staleness,
            "rounds_per_second": round(rates[0], 2),
            "with_slow_member": round(rates[1], 2),
            "loss_percent": round(100 * (1 - rates[1] / rates[0]), 1),
            "slow_models_mixed": used,
        }


def measure_rate(topology: str, members: int, rounds: int = 16) -> dict[str, Any]:
    """Average without training, from random values and, in coordinate 0, from the slowest mode."""
    history_RND = torch.zeros(rounds, members, 64)

    def record(name: PeerId, number: int, model_D: Tensor) -> Tensor:
        index = world.config.topology.index[name]
        history_RND[number, index] = model_D
        return -start_ND[index] * (number == 0)

    settings = Gossip(topology=topology)
    world = GossipWorld(settings, members, record, size=64, rounds=rounds, votes=False)
    graph = world.config.topology
    values, vectors = np.linalg.eigh(graph.matrix())
    start_ND = torch.randn(members, 64, generator=torch.Generator().manual_seed(0))
    start_ND[:, 0] = torch.from_numpy(vectors[:, np.argsort(np.abs(values))[-2]])
    assert world.run()
    before_ND, after_ND = history_RND[-2:]
    return {
        "topology": topology,
        "members": members,
        "predicted_rate": round(graph.rate(), 4),
        "rate": round(spread(after_ND[:, 1:]) / spread(before_ND[:, 1:]), 4),
        "slowest_mode_rate": round(spread(after_ND[:, :1]) / spread(before_ND[:, :1]), 4),
        "bytes_per_member_and_round": round(world.sent.total() / members / rounds),
    }


SCALES = {"ring": (16, 100), "torus": (25, 100), "exponential": (16, 64), "random": (16, 100, 1000)}


def main() -> None:
    """Run the parts, and print each row as soon as it is measured."""
    parser = argument_parser(__doc__)
    parser.add_argument("--parts", default="accuracy,slow,scale")
    parser.add_argument("--data", default="digits,fashion_mnist")
    parser.add_argument("--seeds", default="0-2")
    parser.add_argument("--cases", default=",".join(DEFAULT_CASES))
    parser.add_argument("--jobs", type=int, default=2)
    options = parser.parse_args()
    torch.set_num_threads(1)
    cases, seeds = options.cases.split(","), parse_seeds(options.seeds)
    parts = {
        "accuracy": measure_accuracy(options.data.split(","), cases, seeds, options.jobs),
        "slow": measure_slow_member(),
        "scale": (measure_rate(name, n) for name, sizes in SCALES.items() for n in sizes),
    }
    if unknown := {*cases, *options.parts.split(",")} - {*CASES, *parts}:
        parser.error(
            f"unknown {', '.join(sorted(unknown))}; choose from {', '.join([*parts, *CASES])}"
        )
    results: dict[str, Any] = {}
    for part in options.parts.split(","):
        for row in parts[part]:
            results.setdefault(part, []).append(row)
            line = "  ".join(f"{key} {value}" for key, value in row.items())
            print(line, file=sys.stderr if options.json else sys.stdout, flush=True)
    if options.json:
        print(json.dumps(results | {"cpu_seconds": round(sum(os.times()[:4]))}))


if __name__ == "__main__":
    main()
