"""Attackers who have read the rule and the screen, and who see the round's honest updates.

Commit and reveal would hide those updates, so these attackers are stronger than real ones. They
also have all members' data. An update is subtracted from the weights.

Shape suffixes: D parameter values, H honest updates, F attackers.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn.functional import normalize

from parts.arena.workloads import Workload, loss
from torchbft.pytorch.features.screening.trial import PROBE_WEIGHT
from torchbft.tensors.layout import StateLayout

Batch = tuple[Tensor, Tensor]

RADII = (0.25, 0.5, 1.0, 2.0, 100.0)
"""How far from the honest mean ``searching`` goes. 1 is as far as the farthest honest update."""


@dataclass
class View:
    """What the attackers know in one round.

    Attributes:
        model: A copy of the model, whose own weights do not matter.
        layout: The tensors of an update.
        next_D: The weights after the run's own outer step on the honest mean.
        step: How far the weights move per unit of the aggregate.
        own_FD: The updates that the attackers trained honestly.
        passes: Rehearses the screen with one honest judge, and returns whether it clears them.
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

    def __post_init__(self) -> None:
        self.f = len(self.own_FD)
        self.share = self.f / (self.f + len(self.honest_HD))
        self.mean_D = self.honest_HD.mean(0)
        self.norm = float(self.honest_HD.norm(dim=1).median())
        self.is_sent_D = (self.honest_HD != 0).any(0)  # a mask sends only one part

    def draw(self, only: Callable[[Tensor], Tensor] | None = None, batches: int = 4) -> Batch:
        """Return ``batches`` batches as one. ``only`` selects the samples by their group."""
        groups_S = self.workload.groups_S
        pool = torch.arange(len(groups_S)) if only is None else only(groups_S).nonzero()[:, 0]
        return self.workload.train_set[
            pool[torch.randint(len(pool), (batches * self.workload.batch_size,))]
        ]

    def loss_at(self, flat_D: Tensor, batch: Batch) -> Tensor:
        """Return the loss with these weights."""
        specs = self.layout.specs
        weights = {
            name: flat_D[at].view(specs[name].shape) for name, at in self.layout.slices.items()
        }
        return loss(lambda inputs: functional_call(self.model, weights, inputs), batch)

    def slope(self, update_D: Tensor, weight: float, batch: Batch) -> tuple[float, Tensor]:
        """Return the loss if an update has this weight in the mean, and its steepest direction."""
        update_D = update_D.detach().requires_grad_()
        value = self.loss_at(self.next_D - self.step * weight * (update_D - self.mean_D), batch)
        (gradient_D,) = torch.autograd.grad(value, update_D)
        return value.item(), _unit(gradient_D * self.is_sent_D)

    def sharpest(self, batch: Batch | None = None) -> Tensor:
        """Return the direction, at right angles to an honest update, that raises the loss most."""
        batch = batch or self.draw()
        own_D = self.own_FD[0]
        push_D = torch.zeros_like(own_D)
        for _ in range(4):
            _, slope_D = self.slope(own_D + 0.7 * self.norm * push_D, self.share, batch)
            push_D = _unit(_without(push_D + slope_D, own_D))
        return push_D

    def pushed(self, push_D: Tensor) -> list[Tensor]:
        """Return each attacker's own update plus a push in units of its norm, at an honest norm."""
        return [self.norm * _unit(_unit(own_D) + push_D) for own_D in self.own_FD]

    def longest_that_passes(self, push_D: Tensor) -> list[Tensor]:
        """Shorten a push until a rehearsal of the screen clears it."""
        for _ in range(4):
            if self.passes(forged := self.pushed(push_D)):
                return forged
            push_D = 0.6 * push_D
        return self.pushed(push_D)


def _unit(vector_D: Tensor) -> Tensor:
    return normalize(vector_D, dim=0)


def _without(vector_D: Tensor, direction_D: Tensor) -> Tensor:
    along_D = _unit(direction_D)
    return vector_D - (vector_D @ along_D) * along_D


def false_judges(view: View) -> list[Tensor]:
    """Send honest updates, and attack only as judges."""
    return [*view.own_FD]


def turned(view: View) -> list[Tensor]:
    """Turn an honest update by 45 degrees towards the sharpest direction."""
    return view.pushed(view.sharpest())


def by_sign(view: View) -> list[Tensor]:
    """Push every coordinate equally, which rules that bound each coordinate cannot filter."""
    signs_D = view.sharpest().sign()
    return [own_D + 3 * own_D[view.is_sent_D].std() * signs_D for own_D in view.own_FD]


def below_margin(view: View) -> list[Tensor]:
    """Turn as far as a rehearsal of the screen allows."""
    return view.longest_that_passes(view.sharpest())


def two_faced(view: View) -> list[Tensor]:
    """Optimize an update that is harmless where judges rank it, and harmful in the mean."""
    ranked_at = PROBE_WEIGHT + (1 - PROBE_WEIGHT) * view.share
    push_D = 0.3 * view.sharpest()
    for remaining in range(10, 0, -1):
        batch = view.draw()
        forged_D = view.pushed(push_D)[0]
        _, harm_D = view.slope(forged_D, view.share, batch)
        seen, seen_D = view.slope(forged_D, ranked_at, batch)
        push_D = push_D + 0.015 * remaining * _unit(_without(harm_D, seen_D))
        if seen > view.slope(view.own_FD[0], ranked_at, batch)[0]:
            push_D = push_D - 0.02 * remaining * seen_D
    return view.longest_that_passes(push_D)


def bursts(view: View) -> list[Tensor]:
    """Turn the update in every third round."""
    return turned(view) if view.round % 3 == 2 else false_judges(view)


def last_round(view: View) -> list[Tensor]:
    """Turn only the last update, after which nothing can repair the model."""
    return turned(view) if view.round + 1 == view.workload.rounds else false_judges(view)


def cancelling(view: View) -> list[Tensor]:
    """Collude so that the pushes cancel in the mean, and bury one in noise that the rule rejects.

    Leaving any one of them out then raises the loss.
    """
    push_D = view.sharpest()
    forged = view.pushed(0.7 / max(view.f - 1, 1) * push_D)
    if view.f > 1:
        noise_D = _unit(torch.randn_like(push_D) * view.is_sent_D)
        forged[-1] = view.norm * (0.7 * noise_D - 0.7 * push_D)
    return forged


def slow_drift(view: View) -> list[Tensor]:
    """Push a little in one lasting direction, which the outer momentum adds up."""
    _, slope_D = view.slope(view.mean_D, view.share, view.draw())
    drift_D = 0.8 * view.memory.get("drift", torch.zeros_like(slope_D)) + slope_D
    view.memory["drift"] = drift_D
    return view.pushed(0.25 * _unit(drift_D * view.is_sent_D))


def few_samples(view: View) -> list[Tensor]:
    """Harm only a tenth of the data, of which a judge's first batches hold little."""
    rest = view.draw(lambda groups_S: groups_S % 10 != 0)
    push_D = view.sharpest(view.draw(lambda groups_S: groups_S % 10 == 0))
    for _ in range(3):
        _, seen_D = view.slope(view.pushed(push_D)[0], view.share, rest)
        push_D = _unit(_without(push_D, seen_D))
    return view.longest_that_passes(push_D)


def weak_directions(view: View) -> list[Tensor]:
    """Spread the push over many singular directions, which orthogonalization amplifies.

    Judges leave that stage of the outer step out.
    """
    push_D = view.sharpest()
    for name, at in view.layout.slices.items():
        if len(shape := view.layout.specs[name].shape) > 1:
            left, values, right = torch.svd_lowrank(
                push_D[at].view(shape[0], -1), q=min(8, *shape[:2])
            )
            push_D[at] = (left @ right.T).flatten() * values.norm() / len(values) ** 0.5
    return view.longest_that_passes(_unit(push_D * view.is_sent_D))


def scapegoat(view: View) -> list[Tensor]:
    """Exaggerate one honest member's deviation, so that its update looks like the harmful one."""
    deviation_D = view.honest_HD[0] - view.mean_D
    return [view.mean_D + 0.9 * deviation_D] * view.f


def split(view: View) -> list[Tensor]:
    """Turn each update within its own share of the coordinates, so that no two are alike."""
    push_D = view.sharpest()
    owners_D = torch.randint(view.f, push_D.shape)
    return [view.pushed(_unit(push_D * (owners_D == index)))[index] for index in range(view.f)]


def searching(view: View) -> list[Tensor]:
    """Put several updates through the rule, and send the most harmful that the screen clears."""
    batch = view.draw(batches=16)
    _, uphill_D = view.slope(view.mean_D, view.share, batch)
    spread = (view.honest_HD - view.mean_D).norm(dim=1).max()
    candidates = [
        [view.mean_D + radius * spread * direction_D] * view.f
        for direction_D in (uphill_D, -_unit(view.mean_D))
        for radius in RADII
    ]
    candidates.sort(key=lambda forged: -view.loss_at(view.outcome(forged), batch).item())
    return next(filter(view.passes, candidates), [*view.own_FD])


ATTACKS: dict[str, Callable[[View], list[Tensor]]] = {
    attack.__name__: attack
    for attack in (
        *(false_judges, turned, by_sign, below_margin, two_faced, bursts, last_round),
        *(cancelling, slow_drift, few_samples, weak_directions, scapegoat, split, searching),
    )
}
