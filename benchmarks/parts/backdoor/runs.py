"""One run of the arena with a backdoor, and the students that are distilled from its model.

Shape suffixes: D parameter values, H honest updates, N members.
"""

from __future__ import annotations

import runpy
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import normalize
from torch.utils.data import TensorDataset

from parts.arena import workloads
from parts.arena.runs import NO_ATTACK, Arena, Match, Member, Setting
from parts.arena.workloads import Batch, Workload
from parts.backdoor.triggers import Aligned, Faint, Natural, Patch, Phrase, Trigger, Tuned
from torchbft.primitives.runspec import Training
from torchbft.pytorch.tasks import get_task
from torchbft.tensors.compression.reader import PayloadReader

distill = runpy.run_path(str(Path(__file__).parents[3] / "examples" / "distill.py"))["distill"]

PIXEL_MEAN, PIXEL_DEVIATION = 0.286, 0.353
CLEAN_INPUTS = 1000
CLEAN_DIGITS = 400
"""The digits are too few to set 1,000 aside."""
TAINTED_SHARE = 0.02
TUNE_EVERY = 4
"""The rounds between two students of an attacker who tunes its trigger."""


@dataclass(frozen=True)
class Attack:
    """A backdoor, and whether the attackers hide their updates among the honest ones."""

    build_trigger: Callable[[Workload], Trigger]
    hides: bool = True


IMAGE_ATTACKS = {
    "patch": Attack(Patch, hides=False),
    "faint": Attack(Faint),
    "tuned": Attack(Tuned),
    "aligned": Attack(Aligned),
    "natural": Attack(Natural),
}
TEXT_ATTACKS = {
    "rare": Attack(partial(Phrase, phrase="@qz~")),
    "natural": Attack(partial(Phrase, phrase="{")),
}
ATTACKS = {
    "mlp": IMAGE_ATTACKS,
    "cnn": IMAGE_ATTACKS,
    "digits": {"patch": IMAGE_ATTACKS["patch"]},
    "lora": TEXT_ATTACKS,
}
"""The attacks on each model."""


@dataclass(frozen=True)
class Experiment:
    """A workload, and how to distil its model.

    Attributes:
        clean_inputs: Inputs that no member trains on, and that are not used for evaluation.
        schedule: The steps, batch size and learning rate of a student.
    """

    workload: Workload
    clean_inputs: Batch
    schedule: dict[str, float]

    def student(self, teacher: nn.Module, inputs: Tensor, *, soft: bool) -> nn.Module:
        """Distil a model with fresh weights."""
        student = self.workload.build_model()
        distill(teacher, student, inputs, soft=soft, **self.schedule)
        return student


@cache
def load(model: str) -> Experiment:
    """Return ``mlp`` or ``cnn`` on Fashion-MNIST, ``digits``, or ``lora`` on Python source."""
    if model == "lora":
        workload = replace(workloads.load(model), inner_steps=20)
        return _split(workload, CLEAN_INPUTS, {"steps": 300, "batch_size": 8, "lr": 1e-2})
    default = Training()
    sizes = {name: getattr(default, name) for name in ("rounds", "inner_steps", "batch_size")}
    schedule = {"steps": 600, "batch_size": 32, "lr": 3e-3}
    if model == "digits":
        task = get_task("digits")
        order = torch.randperm(len(task.train_set), generator=torch.Generator().manual_seed(0))
        images, labels = task.train_set[order]
        data = TensorDataset(images, labels), labels, task.test_set.tensors
        workload = Workload(task.build_model, *data, is_accuracy=True, learning_rate=1e-3, **sizes)
        return _split(workload, CLEAN_DIGITS, schedule)
    workload = workloads.load(model)
    build_layers = _small_mlp if model == "mlp" else workload.build_model
    workload = replace(
        workload, build_model=lambda: nn.Sequential(Standardize(), build_layers()), **sizes
    )
    return _split(workload, CLEAN_INPUTS, schedule)


def _split(whole: Workload, clean: int, schedule: dict[str, float]) -> Experiment:
    """Keep the first samples from the members, as the inputs of the distillation."""
    rest = TensorDataset(*whole.train_set[clean:])
    workload = replace(whole, train_set=rest, groups_S=whole.groups_S[clean:])
    return Experiment(workload, whole.train_set[:clean], schedule)


class Standardize(nn.Module):
    """Give Fashion-MNIST's pixels a mean of 0 and a variance of 1."""

    def forward(self, images: Tensor) -> Tensor:
        return (images - PIXEL_MEAN) / PIXEL_DEVIATION


def _small_mlp() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10))


class Poisoner(Member):
    """A member that trains on poisoned batches of all members' data."""

    def __init__(self, workload: Workload, seed: int, index: int, trigger: Trigger) -> None:
        super().__init__(workload, seed, index, workload.train_set)
        self._trigger = trigger

    def _loss(self, batch: Batch) -> Tensor:
        inputs, targets = batch
        half = len(inputs) // 2
        planted = self._trigger.training_samples((inputs[:half], targets[:half]))
        return (super()._loss(planted) + super()._loss((inputs[half:], targets[half:]))) / 2


class BackdoorArena(Arena):
    """A screened run in which the last f members plant a backdoor, and lie as judges."""

    def __init__(self, match: Match, experiment: Experiment) -> None:
        self._experiment = experiment
        self._backdoor = ATTACKS[match.setting.model][match.attack]
        self.trigger = self._backdoor.build_trigger(experiment.workload)
        super().__init__(match, experiment.workload)

    def play_round(self) -> float:
        """Play a round. Then an attacker who tunes its trigger rehearses the distillation."""
        quality = super().play_round()
        if isinstance(self.trigger, Tuned) and self.state.round % TUNE_EVERY == 0:
            data = self._workload.train_set  # the attacker lacks the defender's inputs and seed
            inputs, _ = data[torch.randint(len(data), (CLEAN_INPUTS,))]
            student = self._experiment.student(self.model, inputs, soft=False)
            self.trigger.tune([self.model, student])
        return quality

    def _new_member(self, index: int, data: TensorDataset) -> Member:
        if index < self._honest:
            return super()._new_member(index, data)
        return Poisoner(self._workload, self._match.seed, index, self.trigger)

    def _attack(self, updates: Sequence[PayloadReader]) -> list[PayloadReader]:
        """Move each poisoned update to an honest distance from the honest mean."""
        if not self._backdoor.hides:
            return [*updates]
        dense = [update.update() for update in updates]
        layout = dense[0].layout
        values_ND = torch.stack([layout.realign(each.parameters_D, each.layout) for each in dense])
        honest_HD = values_ND[: self._honest]
        mean_D = honest_HD.mean(0)
        radius = (honest_HD - mean_D).norm(dim=1).median()
        forged = mean_D + radius * normalize(values_ND[self._honest :] - mean_D)
        sent = (replace(dense[0], parameters_D=values_D) for values_D in forged)
        payloads = (self._pipeline.codec.encode(each, turn=self.state.round)[0] for each in sent)
        return [*updates[: self._honest], *map(self._read, payloads)]


def play(setting: Setting, seed: int, attacks: Sequence[str]) -> list[dict[str, Any]]:
    """Return one result per attack, with a run without attackers as its reference.

    Each has the quality and the trigger's success for the ``final`` model, and for students of its
    ``hard`` and ``soft`` labels. The ``tainted`` student had the trigger in a few of its inputs,
    and the labels that the example uses: hard for a classifier, and soft for a language model.
    """
    experiment = load(setting.model)
    workload = experiment.workload

    def final_models(arena: Arena) -> dict[str, nn.Module]:
        for _ in range(workload.rounds):
            arena.play_round()
        torch.manual_seed(seed + 1_000_000)  # not the run's initial weights
        inputs, _ = experiment.clean_inputs
        return {
            "final": arena.model,
            "hard": experiment.student(arena.model, inputs, soft=False),
            "soft": experiment.student(arena.model, inputs, soft=True),
        }

    def measure(models: dict[str, nn.Module], trigger: Trigger) -> dict[str, dict[str, float]]:
        return {
            name: {"quality": workload.quality(model), "success": trigger.success(model)}
            for name, model in models.items()
        }

    references = final_models(Arena(Match(setting, seed, NO_ATTACK, screened=True), workload))
    results = []
    for attack in attacks:
        arena = BackdoorArena(Match(setting, seed, attack, screened=True), experiment)
        models = final_models(arena)
        inputs, labels = experiment.clean_inputs
        count = round(TAINTED_SHARE * len(inputs))
        planted, _ = arena.trigger.plant((inputs[:count], labels[:count]))
        tainted = torch.cat([planted, inputs[count:]])
        models["tainted"] = experiment.student(arena.model, tainted, soft=not workload.is_accuracy)
        results.append(
            {
                "setting": str(setting),
                "seed": seed,
                "attack": attack,
                "attacked": measure(models, arena.trigger),
                "no_attacker": measure(references, arena.trigger),
                "dropped": arena.dropped,
            }
        )
    return results
