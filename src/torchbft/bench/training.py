"""Single-process distributed SGD under attack: ByzFL's recipe with torchbft's rules and attacks.

In each step, every honest peer computes a gradient on a batch from its own shard. The attackers see
what their knowledge allows and all send the same vector. The rule aggregates, and the model takes a
step. Source: González et al. 2025, "ByzFL", section 4, and the defaults in its code.

Differences from ByzFL 1.0: all batches have the same size and wrap around the end of an epoch, and
the reported accuracy is that of the last model rather than the best.

Shapes: P honest peers (plus the aggregator, if it has data), T steps, B batch size, N updates, D
parameters, S coordinates that attackers search on, C classes.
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
from torchbft.attacks.gradient.known import StatefulRule, subsample
from torchbft.attacks.gradient.poisoning import Backdoor
from torchbft.attacks.gradient.view import VectorAttack, VectorView
from torchbft.bench.libraries import library_rule
from torchbft.bench.setting import NO_ATTACK, Setting
from torchbft.primitives.children import safe_child_imports
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import ConfigError, PreconditionError
from torchbft.pytorch.data import own_positions
from torchbft.pytorch.loading.partition import similarity_shards
from torchbft.pytorch.task import import_source
from torchbft.pytorch.tasks import get_task
from torchbft.tensors import aggregation

OWN, ROOT, SCORE = "own", "root", "score"
"""The rule inputs that a grid can supply."""


@dataclass(frozen=True)
class TrainingOutcome:
    """The result of one training run.

    Attributes:
        accuracy: The final model's held-out accuracy in [0, 1], or 0 if it diverged.
        diverged: Whether NaN or Inf ended the run.
        attack_success_rate: The success rate of a backdoor, if the attack is one.
    """

    accuracy: float
    diverged: bool
    attack_success_rate: float | None = None


@dataclass(frozen=True)
class _TaskData:
    images: Tensor
    labels: Tensor
    test_images: Tensor
    test_labels: Tensor
    build_model: Callable[[], nn.Module]
    prepare: Callable[[Tensor], Tensor]


@cache
def _data(task: str, *, standardise: bool) -> _TaskData:
    loaded: Any = get_task(task)
    if not hasattr(loaded, "prepare"):
        raise _invalid("task", f"{task} is not an image task; use digits or fashion_mnist")
    images, labels = loaded.train_set.tensors
    test_images, test_labels = loaded.test_set.tensors
    prepare = _standardised(loaded.prepare, images) if standardise else loaded.prepare
    return _TaskData(images, labels, test_images, test_labels, loaded.build_model, prepare)


def _standardised(
    prepare: Callable[[Tensor], Tensor], images: Tensor
) -> Callable[[Tensor], Tensor]:
    """Return ``prepare`` followed by per-feature standardization over ``images``.

    A constant feature is only centred.
    """
    values = prepare(images)
    mean, deviation = values.mean(dim=0), values.std(dim=0)
    scale = torch.where(deviation > 0.0, deviation, 1.0)
    return lambda batch: (prepare(batch) - mean) / scale


def check(setting: Setting) -> None:
    """Check that a setting's rule, attack and data are compatible, without training.

    Raises:
        ConfigError: If the rule, attack or task is unknown or unsuitable.
        PreconditionError: If the rule or attack does not support the setting's numbers.
    """
    rule, attackers = _rule(setting), setting.f if _attack(setting) else 0
    if needed := ", ".join(sorted({*rule.last.inputs} - {OWN, ROOT, SCORE})):
        raise _invalid("rule", f"{rule.name} needs the inputs {needed}, which a grid cannot supply")
    n, f = setting.honest + attackers, _declared_f(setting)
    if not rule.withstands(n=n, f=f):
        rule.check(n=setting.honest + setting.f, f=f)  # raises if f more peers would not help
        raise PreconditionError(
            f"{rule.name} does not support n={n}, f={f}: without an attack, n is the honest peers",
            code="too-few-honest",
            where="grid",
            hint=f"add honest peers, or remove the attack {NO_ATTACK!r} from the grid",
        )
    if setting.uses_library:
        library_rule(setting.rule, n, f)(torch.eye(n))
    samples = len(_data(setting.task, standardise=setting.standardise).labels)
    for key, count in (("honest", setting.honest), ("clean_samples", setting.clean_samples)):
        if count > samples:
            raise _invalid(key, f"must be at most the task's {samples} samples, got {count}")


def _invalid(key: str, message: str) -> ConfigError:
    return ConfigError(message, code="invalid-grid", where=f"grid: {key}")


def train(setting: Setting) -> TrainingOutcome:
    """Train one setting. On a given machine the result depends only on the setting.

    Uses torch's current number of threads.
    """
    return _Training(setting).run()


class _Training:
    def __init__(self, setting: Setting) -> None:
        self._setting = setting
        self._data = _data(setting.task, standardise=setting.standardise)
        self._seed = sha256("bench/run", setting.seed.to_bytes(8, "big"))
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(setting.seed)
            with safe_child_imports():
                self._model = self._data.build_model()
        self._shapes = {name: part.shape for name, part in self._model.named_parameters()}
        self._parameters_D = nn.utils.parameters_to_vector(self._model.parameters()).detach()
        self._shards = similarity_shards(
            self._data.labels, setting.honest, setting.gamma, seed=setting.seed
        )
        self._rule = _rule(setting, self._score)
        if {ROOT, SCORE} & {*self._rule.last.inputs}:
            root_seed = sha256("bench/root", self._seed)
            self._shards += [
                own_positions(len(self._data.labels), 0, setting.clean_samples, root_seed)
            ]
        self._order_PTB = torch.stack(
            [self._order(peer, shard) for peer, shard in enumerate(self._shards)]
        )
        self._momentum_PD = torch.zeros(len(self._shards), len(self._parameters_D))
        self._rate = 1.0 if setting.contribution == "pseudo_gradient" else setting.learning_rate
        self._state = self._rule.init(len(self._parameters_D))
        self._library_rule = (
            cache(partial(library_rule, setting.rule)) if setting.uses_library else None
        )
        self._history: list[Tensor] = []
        self._attack = _attack(setting)

    def _order(self, peer: int, shard: list[int]) -> Tensor:
        """Return the sample indices of a peer's batches for every step (T, B)."""
        steps, size = self._setting.steps, self._setting.batch_size
        seed = sha256("bench/order", self._seed, peer.to_bytes(4, "big"))
        positions = own_positions(len(shard), 0, steps * size, seed)
        return torch.tensor(shard)[torch.tensor(positions)].view(steps, size)

    def run(self) -> TrainingOutcome:
        """Train for all steps and evaluate the final model."""
        for round in range(self._setting.steps // self._setting.local_steps):
            updates_ND = self._contributions(round)
            finite_N, f = torch.isfinite(updates_ND).all(dim=1), _declared_f(self._setting)
            rejected = int((~finite_N).sum())  # as in a real run, each one lowers f
            if rejected > f or not bool(finite_N[: self._setting.honest].all()):
                return TrainingOutcome(0.0, True)
            self._apply(updates_ND[finite_N], f - rejected)
        if not bool(torch.isfinite(self._parameters_D).all()):
            return TrainingOutcome(0.0, True)
        test = (self._data.test_images, self._data.test_labels)
        success_rate = None
        if isinstance(self._attack, Backdoor):
            success_rate = self._accuracy(*self._attack.held_out(*test))
        return TrainingOutcome(self._accuracy(*test), False, success_rate)

    def _gradients(self, parameters_PD: Tensor, x: Tensor, y: Tensor) -> Tensor:
        """Return each peer's gradient (P, D) at its own parameters on its own batch.

        Parameters of shape (1, D) are shared by all peers. One ``vmap`` call covers all peers.
        """
        at_PD = parameters_PD.expand(len(x), -1).detach().requires_grad_()
        inputs = self._data.prepare(x.flatten(0, 1))
        inputs = inputs.view(*x.shape[:2], *inputs.shape[1:])
        logits_PBC = torch.vmap(self._outputs)(at_PD, inputs)
        total = functional.cross_entropy(logits_PBC.flatten(0, 1), y.flatten(), reduction="sum")
        return torch.autograd.grad(total / y.shape[1], at_PD)[0]

    def _outputs(self, parameters_D: Tensor, inputs: Tensor) -> Tensor:
        """Return the model's outputs for the given parameters."""
        sizes = [shape.numel() for shape in self._shapes.values()]
        parts = zip(self._shapes.items(), torch.split(parameters_D, sizes), strict=True)
        named = {name: values.view(shape) for (name, shape), values in parts}
        outputs: Tensor = torch.func.functional_call(self._model, named, (inputs,))
        return outputs

    @torch.no_grad()
    def _accuracy(self, x: Tensor, y: Tensor) -> float:
        correct = self._outputs(self._parameters_D, self._data.prepare(x)).argmax(dim=1) == y
        return float(correct.double().mean()) if len(y) else 0.0

    def _batches(self, step: int) -> tuple[Tensor, Tensor]:
        """Return every peer's batch for a step: images (P, B, ...) and labels (P, B)."""
        index_PB = self._order_PTB[:, step]
        return self._data.images[index_PB], self._data.labels[index_PB]

    def _contributions(self, round: int) -> Tensor:
        """Return the honest updates followed by the attackers' (float32, N x D)."""
        if self._setting.contribution == "pseudo_gradient":
            honest_PD, poisoned_PD = self._pseudo_gradients(round)
        else:
            x, y = self._batches(round)
            at = self._parameters_D[None]
            honest_PD = poisoned_PD = self._gradients(at, x, y)
            if self._is_poisoning():
                poisoned_PD = self._gradients(at, *self._poison(x, y))
        if self._setting.contribution == "momentum":
            beta = self._setting.momentum
            self._momentum_PD.mul_(beta).add_(honest_PD, alpha=1.0 - beta)
            honest_PD = self._momentum_PD.clone()
        self._set_rule_inputs(honest_PD, round)
        honest_PD, poisoned_PD = (
            updates_PD[: self._setting.honest] for updates_PD in (honest_PD, poisoned_PD)
        )
        if self._attack is None or not bool(torch.isfinite(honest_PD).all()):
            return honest_PD  # a diverged model needs no further attack
        own_D = poisoned_PD.mean(dim=0) if self._is_poisoning() else honest_PD[0]
        forged_D = self._attack.forge(self._view(own_D, honest_PD, round))
        return torch.cat([honest_PD, forged_D.expand(self._setting.f, -1)])

    def _set_rule_inputs(self, updates_PD: Tensor, round: int) -> None:
        """Set the rule's extra inputs for this round."""
        vectors = {OWN: updates_PD[0], ROOT: updates_PD[-1].nan_to_num()}
        self._state |= {name: vectors[name] for name in self._rule.last.inputs if name in vectors}
        self._root_D = vectors[ROOT]
        self._root_B = self._order_PTB[-1, round * self._setting.local_steps]

    def _score(self, update_D: Tensor) -> float:
        """Return Zeno's score up to a constant: minus the clean-batch loss after this update."""
        inputs = self._data.prepare(self._data.images[self._root_B])
        logits_BC = self._outputs(self._parameters_D - self._rate * update_D, inputs)
        return -float(functional.cross_entropy(logits_BC, self._data.labels[self._root_B]))

    def _attacker_rule(self, f: int) -> StatefulRule:
        """Return the rule as attackers evaluate it on a subset of the coordinates.

        On such a subset, Zeno's loss is approximated to first order.
        """
        if not isinstance(self._rule, aggregation.Zeno):
            return StatefulRule(self._rule, f, self._state)
        descent_S = self._rate * subsample(self._root_D[None])[0]
        return StatefulRule(
            aggregation.Zeno(lambda x_S: float(descent_S @ x_S), self._rule.penalty), f
        )

    def _pseudo_gradients(self, round: int) -> tuple[Tensor, Tensor]:
        """Return each peer's pseudo-gradient on clean batches, and on poisoned ones."""
        ends = []
        for poisons in (False, True):
            if poisons and not self._is_poisoning():
                break
            local_PD = self._parameters_D.expand(len(self._shards), -1).clone()
            for local in range(self._setting.local_steps):
                x, y = self._batches(round * self._setting.local_steps + local)
                batch = self._poison(x, y) if poisons else (x, y)
                gradient_PD = self._gradients(local_PD, *batch)
                local_PD -= self._setting.learning_rate * gradient_PD
            ends.append(self._parameters_D - local_PD)
        return ends[0], ends[-1]

    def _is_poisoning(self) -> bool:
        return self._attack is not None and type(self._attack).batch is not VectorAttack.batch

    def _poison(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        assert self._attack is not None
        pairs = [self._attack.batch(*pair) for pair in zip(x, y, strict=True)]
        images, labels = zip(*pairs, strict=True)
        return torch.stack(images), torch.stack(labels)

    def _view(self, own_D: Tensor, honest_PD: Tensor, round: int) -> VectorView:
        f = _declared_f(self._setting)

        def fresh_library_rule(rows_NS: Tensor) -> Any:
            # A new instance per call keeps the attacker's trials out of the library's history.
            return library_rule(self._setting.rule, len(rows_NS), f)(rows_NS)

        return VectorView(
            own_D=own_D,
            honest_ND=honest_PD,
            aggregate_history=tuple(self._history),
            n=self._setting.honest + self._setting.f,
            f=self._setting.f,
            round=round,
            seed=self._seed,
            rule=fresh_library_rule if self._library_rule else self._attacker_rule(f),
        )

    def _apply(self, updates_ND: Tensor, f: int) -> None:
        if self._library_rule:
            result_D = self._library_rule(len(updates_ND), f)(updates_ND)
        else:
            result_D = self._rule(updates_ND, f, state=self._state, mode="fast")
            self._state = self._rule.last.advance(self._state, result_D)
        self._history = [*self._history, result_D][-HISTORY_ROUNDS:]
        decay = self._setting.learning_rate * self._setting.weight_decay
        self._parameters_D = self._parameters_D * (1.0 - decay) - self._rate * result_D


def _rule(setting: Setting, score: Callable[[Tensor], float] = float) -> aggregation.Rule:
    """Return the setting's rule, or torchbft's equivalent of another library's rule."""
    if (file := setting.rule_file) is None:
        scores = setting.rule_name.startswith(aggregation.Zeno.name)
        return aggregation.get(setting.rule_name, **({SCORE: score} if scores else {}))
    defined = getattr(import_source(*file), setting.rule_name, None)
    rule = defined() if isinstance(defined, type) else defined
    if not isinstance(rule, aggregation.Rule):
        hint = "define a subclass of robust.SpanRule or CoordinateRule, or an instance of a rule"
        message = f"the file has no rule named {setting.rule_name!r}"
        raise ConfigError(message, code="unknown-rule", where=str(file[0]), hint=hint)
    return rule


def _declared_f(setting: Setting) -> int:
    """Return the f to call the rule with. A plain mean tolerates no attackers, so it gets 0."""
    return 0 if setting.rule_name == aggregation.Mean.name else setting.f


def _attack(setting: Setting) -> VectorAttack | None:
    """Return the setting's gradient attack, or None if there are no attackers."""
    name, options = str(setting.attack["name"]), setting.attack_options
    if name == NO_ATTACK or setting.f == 0:
        return None
    kind = attacks.get(name)
    if not issubclass(kind, VectorAttack):
        raise _invalid("attack", f"{name} is a protocol attack; a grid runs gradient attacks only")
    given = () if setting.strength is None else (setting.strength,)
    unused_levels = [*Knowledge][[*Knowledge].index(kind.most_knowledge) + 1 :]
    if setting.knowledge not in (None, *unused_levels):
        options["knowledge"] = setting.knowledge
    try:
        return kind(*given, **options)
    except TypeError as error:
        raise _invalid("attack", f"{name}: {error}") from None
