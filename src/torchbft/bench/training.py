"""Distributed SGD under attack in one process: ByzFL's recipe on our rules and attacks.

Each step every honest peer computes a gradient on a batch of its own shard; the liars see what
their attack may see, and send one vector f times; the rule aggregates; the model takes a step.
Deviations from ByzFL 1.0: batches have one size and run over the ends of a pass; the accuracy is
that of the last model, not of the best. Source: González et al. 2025, "ByzFL", section 4 and the
defaults of its code.

Shapes: P honest peers (then the aggregator, where it has data), T steps, B samples of a batch,
D parameters, S of them that liars search on, C classes.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from torchbft import attacks
from torchbft.attacks.adversary import HISTORY_ROUNDS
from torchbft.attacks.declaration import Knowledge
from torchbft.attacks.gradient.known import StatefulRule, searched
from torchbft.attacks.gradient.poisoning import Backdoor
from torchbft.attacks.gradient.view import VectorAttack, VectorView
from torchbft.bench.libraries import of_library
from torchbft.bench.setting import NO_ATTACK, Setting
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import ConfigError, PreconditionError
from torchbft.pytorch.data import own_positions
from torchbft.pytorch.partition import similarity_shards
from torchbft.pytorch.task import import_source
from torchbft.pytorch.tasks import get_task
from torchbft.tensors import aggregation

OWN, ROOT, SCORE = "own", "root", "score"
"""The inputs of rules that a grid has."""


@dataclass(frozen=True)
class TrainingOutcome:
    """What came of one run. accuracy: of the last model on held-out data, 0 … 1; 0 if values that
    are no numbers ended it (``diverged``). attack_success_rate: of a backdoor."""

    accuracy: float
    diverged: bool
    attack_success_rate: float | None = None


@dataclass(frozen=True)
class _Data:
    images: Tensor
    labels: Tensor
    test_images: Tensor
    test_labels: Tensor
    build_model: Callable[[], nn.Module]
    prepare: Callable[[Tensor], Tensor]


@cache
def _data(task: str, *, standardise: bool) -> _Data:
    found: Any = get_task(task)
    if not hasattr(found, "prepare"):
        raise _invalid("task", f"{task} is not an image task; use digits or fashion_mnist")
    images, labels = found.train_set.tensors
    test_images, test_labels = found.test_set.tensors
    prepare = _standardised(found.prepare, images) if standardise else found.prepare
    return _Data(images, labels, test_images, test_labels, found.build_model, prepare)


def _standardised(
    prepare: Callable[[Tensor], Tensor], images: Tensor
) -> Callable[[Tensor], Tensor]:
    """``prepare``, then each value by its mean and deviation over these images; one that is the
    same in all of them is only centred."""
    values = prepare(images)
    mean, deviation = values.mean(dim=0), values.std(dim=0)
    scale = torch.where(deviation > 0.0, deviation, 1.0)
    return lambda batch: (prepare(batch) - mean) / scale


def check(setting: Setting) -> None:
    """Raise ConfigError or PreconditionError if rule, attack and data do not fit the setting."""
    rule, liars = _rule(setting), setting.f if _attack(setting) else 0
    if needed := ", ".join(sorted({*rule.last.inputs} - {OWN, ROOT, SCORE})):
        raise _invalid("rule", f"{rule.name} needs the inputs {needed}, which a grid cannot supply")
    n, f = setting.honest + liars, _declared(setting)
    if not rule.withstands(n=n, f=f):
        rule.check(n=setting.honest + setting.f, f=f)  # raises if f more peers would not help
        raise PreconditionError(
            f"{rule.name} does not support n={n}, f={f}: without an attack, n is the honest peers",
            code="too-few-honest",
            where="grid",
            hint=f"add honest peers, or remove the attack {NO_ATTACK!r} from the grid",
        )
    if setting.by_library:
        of_library(setting.rule, n, f)(torch.eye(n))
    samples = len(_data(setting.task, standardise=setting.standardise).labels)
    for key, count in (("honest", setting.honest), ("clean_samples", setting.clean_samples)):
        if count > samples:
            raise _invalid(key, f"must be at most the task's {samples} samples, got {count}")


def _invalid(key: str, message: str) -> ConfigError:
    return ConfigError(message, code="invalid-grid", where=f"grid: {key}")


def train(setting: Setting) -> TrainingOutcome:
    """Run one setting. Deterministic in the setting on one machine; uses torch's threads."""
    return _Training(setting).run()


class _Training:
    def __init__(self, setting: Setting) -> None:
        self._setting = setting
        self._data = _data(setting.task, standardise=setting.standardise)
        self._seed = sha256("bench/run", setting.seed.to_bytes(8, "big"))
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(setting.seed)
            self._model = self._data.build_model()
        self._shapes = {name: part.shape for name, part in self._model.named_parameters()}
        self._parameters_D = nn.utils.parameters_to_vector(self._model.parameters()).detach()
        self._shards = similarity_shards(
            self._data.labels, setting.honest, setting.gamma, seed=setting.seed
        )
        self._rule = _rule(setting, self._score)
        if {ROOT, SCORE} & {*self._rule.last.inputs}:
            drawn = sha256("bench/root", self._seed)
            self._shards += [own_positions(len(self._data.labels), 0, setting.clean_samples, drawn)]
        self._order_PTB = torch.stack(
            [self._order(peer, shard) for peer, shard in enumerate(self._shards)]
        )
        self._momentum_PD = torch.zeros(len(self._shards), len(self._parameters_D))
        self._rate = 1.0 if setting.contribution == "pseudo_gradient" else setting.learning_rate
        self._state = self._rule.init(len(self._parameters_D))
        self._theirs = cache(partial(of_library, setting.rule)) if setting.by_library else None
        self._history: list[Tensor] = []
        self._attack = _attack(setting)

    def _order(self, peer: int, shard: list[int]) -> Tensor:
        """The samples of a peer's batches, step by step (T, B)."""
        steps, size = self._setting.steps, self._setting.batch_size
        seed = sha256("bench/order", self._seed, peer.to_bytes(4, "big"))
        places = own_positions(len(shard), 0, steps * size, seed)
        return torch.tensor(shard)[torch.tensor(places)].view(steps, size)

    def run(self) -> TrainingOutcome:
        for round in range(self._setting.steps // self._setting.local_steps):
            updates_ND = self._contributions(round)
            finite_N, f = torch.isfinite(updates_ND).all(dim=1), _declared(self._setting)
            refused = int((~finite_N).sum())  # as in a run: each is one liar less
            if refused > f or not bool(finite_N[: self._setting.honest].all()):
                return TrainingOutcome(0.0, True)
            self._apply(updates_ND[finite_N], f - refused)
        if not bool(torch.isfinite(self._parameters_D).all()):
            return TrainingOutcome(0.0, True)
        test = (self._data.test_images, self._data.test_labels)
        opened = None
        if isinstance(self._attack, Backdoor):
            opened = self._accuracy(*self._attack.held_out(*test))
        return TrainingOutcome(self._accuracy(*test), False, opened)

    def _gradients(self, parameters_PD: Tensor, x: Tensor, y: Tensor) -> Tensor:
        """Each peer's gradient (P, D) at its own parameters on its own batch; parameters (1, D)
        are those of all. The batches pass together through one model for each peer."""
        at_PD = parameters_PD.expand(len(x), -1).detach().requires_grad_()
        inputs = self._data.prepare(x.flatten(0, 1))
        inputs = inputs.view(*x.shape[:2], *inputs.shape[1:])
        logits_PBC = torch.vmap(self._outputs)(at_PD, inputs)
        total = functional.cross_entropy(logits_PBC.flatten(0, 1), y.flatten(), reduction="sum")
        return torch.autograd.grad(total / y.shape[1], at_PD)[0]

    def _outputs(self, parameters_D: Tensor, inputs: Tensor) -> Tensor:
        """What the model says with these parameters."""
        sizes = [shape.numel() for shape in self._shapes.values()]
        parts = zip(self._shapes.items(), torch.split(parameters_D, sizes), strict=True)
        named = {name: values.view(shape) for (name, shape), values in parts}
        found: Tensor = torch.func.functional_call(self._model, named, (inputs,))
        return found

    @torch.no_grad()
    def _accuracy(self, x: Tensor, y: Tensor) -> float:
        found = self._outputs(self._parameters_D, self._data.prepare(x)).argmax(dim=1) == y
        return float(found.double().mean()) if len(y) else 0.0

    def _batches(self, step: int) -> tuple[Tensor, Tensor]:
        """A batch (P, B, ...) of images and (P, B) of labels, each from its peer's own shard."""
        index_PB = self._order_PTB[:, step]
        return self._data.images[index_PB], self._data.labels[index_PB]

    def _contributions(self, round: int) -> Tensor:
        """Honest updates, then the liars' (float32 N, D)."""
        if self._setting.contribution == "pseudo_gradient":
            honest_PD, poisoned_PD = self._walked(round)
        else:
            x, y = self._batches(round)
            at = self._parameters_D[None]
            honest_PD = poisoned_PD = self._gradients(at, x, y)
            if self._poisons():
                poisoned_PD = self._gradients(at, *self._poisoned(x, y))
        if self._setting.contribution == "momentum":
            beta = self._setting.momentum
            self._momentum_PD.mul_(beta).add_(honest_PD, alpha=1.0 - beta)
            honest_PD = self._momentum_PD.clone()
        self._supply(honest_PD, round)
        honest_PD, poisoned_PD = (each[: self._setting.honest] for each in (honest_PD, poisoned_PD))
        if self._attack is None or not bool(torch.isfinite(honest_PD).all()):
            return honest_PD  # a model that an attack has ruined needs no further lie
        own_D = poisoned_PD.mean(dim=0) if self._poisons() else honest_PD[0]
        lie_D = self._attack.forge(self._view(own_D, honest_PD, round))
        return torch.cat([honest_PD, lie_D.expand(self._setting.f, -1)])

    def _supply(self, updates_PD: Tensor, round: int) -> None:
        """Give the rule its inputs of this round."""
        vectors = {OWN: updates_PD[0], ROOT: updates_PD[-1].nan_to_num()}
        self._state |= {name: vectors[name] for name in self._rule.last.inputs if name in vectors}
        self._root_D = vectors[ROOT]
        self._root_B = self._order_PTB[-1, round * self._setting.local_steps]

    def _score(self, update_D: Tensor) -> float:
        """Zeno's, but for a constant: less the loss on the aggregator's batch after this step."""
        inputs = self._data.prepare(self._data.images[self._root_B])
        logits_BC = self._outputs(self._parameters_D - self._rate * update_D, inputs)
        return -float(functional.cross_entropy(logits_BC, self._data.labels[self._root_B]))

    def _known(self, f: int) -> StatefulRule:
        """The rule as liars try it on some coordinates; a loss there is known to first order."""
        if not isinstance(self._rule, aggregation.Zeno):
            return StatefulRule(self._rule, f, self._state)
        descent_S = self._rate * searched(self._root_D[None])[0]
        return StatefulRule(
            aggregation.Zeno(lambda x_S: float(descent_S @ x_S), self._rule.penalty), f
        )

    def _walked(self, round: int) -> tuple[Tensor, Tensor]:
        """Pseudo-gradients: how far each honest peer went in its local steps, and how far it would
        have gone on the attack's batches."""
        ends = []
        for poisons in (False, True):
            if poisons and not self._poisons():
                break
            walked_PD = self._parameters_D.expand(len(self._shards), -1).clone()
            for local in range(self._setting.local_steps):
                x, y = self._batches(round * self._setting.local_steps + local)
                batch = self._poisoned(x, y) if poisons else (x, y)
                gradient_PD = self._gradients(walked_PD, *batch)
                walked_PD -= self._setting.learning_rate * gradient_PD
            ends.append(self._parameters_D - walked_PD)
        return ends[0], ends[-1]

    def _poisons(self) -> bool:
        return self._attack is not None and type(self._attack).batch is not VectorAttack.batch

    def _poisoned(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        assert self._attack is not None
        pairs = [self._attack.batch(*pair) for pair in zip(x, y, strict=True)]
        images, labels = zip(*pairs, strict=True)
        return torch.stack(images), torch.stack(labels)

    def _view(self, own_D: Tensor, honest_PD: Tensor, round: int) -> VectorView:
        f = _declared(self._setting)

        def anew(rows_NS: Tensor) -> Any:  # or a liar's trials would enter the library's history
            return of_library(self._setting.rule, len(rows_NS), f)(rows_NS)

        return VectorView(
            own_D=own_D,
            honest_ND=honest_PD,
            aggregate_history=tuple(self._history),
            n=self._setting.honest + self._setting.f,
            f=self._setting.f,
            round=round,
            seed=self._seed,
            rule=anew if self._theirs else self._known(f),
        )

    def _apply(self, updates_ND: Tensor, f: int) -> None:
        if self._theirs:
            result_D = self._theirs(len(updates_ND), f)(updates_ND)
        else:
            result_D = self._rule(updates_ND, f, state=self._state, mode="fast")
            self._state = self._rule.last.advance(self._state, result_D)
        self._history = [*self._history, result_D][-HISTORY_ROUNDS:]
        decay = self._setting.learning_rate * self._setting.weight_decay
        self._parameters_D = self._parameters_D * (1.0 - decay) - self._rate * result_D


def _rule(setting: Setting, score: Callable[[Tensor], float] = float) -> aggregation.Rule:
    """The rule of a setting, ours for a library's. Raises ConfigError or PreconditionError."""
    if (file := setting.rule_file) is None:
        scores = setting.our_rule.startswith(aggregation.Zeno.name)
        return aggregation.get(setting.our_rule, **({SCORE: score} if scores else {}))
    found = getattr(import_source(*file), setting.our_rule, None)
    rule = found() if isinstance(found, type) else found
    if not isinstance(rule, aggregation.Rule):
        hint = "define a subclass of robust.SpanRule or CoordinateRule, or an instance of a rule"
        message = f"the file has no rule named {setting.our_rule!r}"
        raise ConfigError(message, code="unknown-rule", where=str(file[0]), hint=hint)
    return rule


def _declared(setting: Setting) -> int:
    """What the rule is told: f; a plain mean bears none, so it is told 0."""
    return 0 if setting.our_rule == aggregation.Mean.name else setting.f


def _attack(setting: Setting) -> VectorAttack | None:
    """The attack of a setting; None for none. Raises ConfigError for one that is no vector."""
    options = {k: v for k, v in setting.attack.items() if k not in ("name", "label")}
    name = str(setting.attack["name"])
    if name == NO_ATTACK or setting.f == 0:
        return None
    kind = attacks.get(name)
    if not issubclass(kind, VectorAttack):
        raise _invalid("attack", f"{name} is a protocol attack; a grid runs gradient attacks only")
    given = () if setting.strength is None else (setting.strength,)
    useless = [*Knowledge][[*Knowledge].index(kind.most_knowledge) + 1 :]
    if setting.knowledge not in (None, *useless):
        options["knowledge"] = setting.knowledge
    try:
        return kind(*given, **options)
    except TypeError as error:
        raise _invalid("attack", f"{name}: {error}") from None
