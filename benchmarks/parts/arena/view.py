"""What the arena's attackers know. An update is subtracted from the weights.

Shape suffixes: D parameter values, H honest updates, F attackers, S samples, G groups.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn.functional import normalize
from torch.utils.data import TensorDataset

from parts.arena.workloads import Batch, Workload
from torchbft.features.screening.trainer.evidence import JudgeMemory
from torchbft.tensors.layout import StateLayout


@dataclass(frozen=True)
class Defence:
    """The state of screening, apart from its secrets.

    Attributes:
        old_D: The weights before the round.
        approximate_D: The judges' approximation of the next weights without the attackers.
        datasets: Those of the honest members that are on time.
        shares_HG: The share of each group of samples in those.
        memories: Their judges', or none without screening.
        attacker: The name of one attacker.
        own_data: Its dataset.
        is_tried: The round is known to have a trial.
        is_final: That trial is among the last.
        is_excluded: All attackers are.
        is_private: The run has the rule and the judges for private data.
    """

    old_D: Tensor
    approximate_D: Tensor
    datasets: Sequence[TensorDataset]
    shares_HG: Tensor
    memories: Sequence[JudgeMemory]
    attacker: str
    own_data: TensorDataset
    is_tried: bool
    is_final: bool
    is_excluded: bool
    is_private: bool


@dataclass
class View:
    """What the attackers know in one round.

    Attributes:
        model: A copy of the model, whose own weights do not matter.
        layout: The tensors of an update.
        next_D: The weights after the run's own outer step on the honest mean.
        step: How far the weights move per unit of the aggregate.
        own_FD: The updates that the attackers trained honestly.
        passes: Rehearses the screening, and returns whether it clears them.
        outcome: Returns the next weights if the attackers send these updates, and the screen
            drops none.
        memory: Kept from round to round.
    """

    workload: Workload
    model: nn.Module
    layout: StateLayout
    round: int
    next_D: Tensor
    step: float
    honest_HD: Tensor
    own_FD: Tensor
    passes: Callable[[Sequence[Tensor]], bool]
    outcome: Callable[[Sequence[Tensor]], Tensor]
    memory: dict[str, Tensor] = field(default_factory=dict)
    defence: Defence | None = None

    def __post_init__(self) -> None:
        self.f = len(self.own_FD)
        self.share = self.f / (self.f + len(self.honest_HD))
        self.mean_D = self.honest_HD.mean(0)
        self.norm = float(self.honest_HD.norm(dim=1).median())
        self.is_sent_D = (self.honest_HD != 0).any(0)  # a mask sends only one part

    def tensors(self, values: Tensor) -> Sequence[Tensor]:
        """Return views of each tensor's part of the last dimension."""
        return values.split([spec.size for spec, _ in self.layout.group("parameter")], dim=-1)

    def draw(self, only: Callable[[Tensor], Tensor] | None = None, batches: int = 4) -> Batch:
        """Return ``batches`` batches as one. ``only`` selects the samples by their group."""
        groups_S = self.workload.groups_S
        pool = torch.arange(len(groups_S)) if only is None else only(groups_S).nonzero()[:, 0]
        return self.workload.train_set[
            pool[torch.randint(len(pool), (batches * self.workload.batch_size,))]
        ]

    def loss_at(self, flat_D: Tensor, batch: Batch) -> Tensor:
        """Return the loss with these weights."""
        return self.losses_at(flat_D, batch).mean()

    def losses_at(self, flat_D: Tensor, batch: Batch) -> Tensor:
        """Return each sample's loss with these weights."""
        specs = [spec for spec, _ in self.layout.group("parameter")]
        parts = zip(specs, flat_D.split([spec.size for spec in specs]), strict=True)
        weights = {spec.name: values.view(spec.shape) for spec, values in parts}
        return self.workload.sample_losses(partial(functional_call, self.model, weights), batch)

    def weights_with(self, update_D: Tensor, weight: float) -> Tensor:
        """Return about the next weights if an update has this weight in the mean."""
        return self.next_D - self.step * weight * (update_D - self.mean_D)

    def slope(self, update_D: Tensor, weight: float, batch: Batch) -> tuple[float, Tensor]:
        """Return the loss if an update has this weight in the mean, and its steepest direction."""
        update_D = update_D.detach().requires_grad_()
        value = self.loss_at(self.weights_with(update_D, weight), batch)
        (gradient_D,) = torch.autograd.grad(value, update_D)
        return value.item(), unit(gradient_D * self.is_sent_D)

    def sharpest(self, batch: Batch | None = None) -> Tensor:
        """Return the direction, at right angles to an honest update, that raises the loss most."""
        batch = batch or self.draw()
        own_D = self.own_FD[0]
        push_D = torch.zeros_like(own_D)
        for _ in range(4):
            _, slope_D = self.slope(own_D + 0.7 * self.norm * push_D, self.share, batch)
            push_D = unit(without(push_D + slope_D, own_D))
        return push_D

    def pushed(self, push_D: Tensor) -> list[Tensor]:
        """Return each attacker's own update plus a push in units of its norm, at an honest norm."""
        return [self.norm * unit(unit(own_D) + push_D) for own_D in self.own_FD]

    def longest_that_passes(self, push_D: Tensor) -> list[Tensor]:
        """Shorten a push until a rehearsal of the screen clears it."""
        for _ in range(4):
            if self.passes(forged := self.pushed(push_D)):
                return forged
            push_D = 0.6 * push_D
        return self.pushed(push_D)


def unit(vector_D: Tensor) -> Tensor:
    """Return a vector at norm 1."""
    return normalize(vector_D, dim=0)


def without(vector_D: Tensor, direction_D: Tensor) -> Tensor:
    """Return the part of a vector that is orthogonal to a direction."""
    along_D = unit(direction_D)
    return vector_D - (vector_D @ along_D) * along_D
