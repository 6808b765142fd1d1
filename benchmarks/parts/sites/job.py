"""A job: a model, and the training and held-out data of each site.

Shape suffixes: S samples, N sites, G groups.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from parts.arena.runs import Member
from parts.arena.workloads import Batch, Model, Workload
from torchbft import ClassPrior
from torchbft.pytorch.classes.hook import has_prior

NO_PRIOR = "none"
PRIOR = "prior"
BALANCED = "balanced"


@dataclass(frozen=True)
class Site:
    """One site's data.

    Attributes:
        groups_S: Each training sample's class, or whatever else an attacker may single out.
        population: Targets that are as common as the held-out ones, if the site's own are not.
            The site predicts with their prior.
    """

    inputs: Tensor
    targets: Tensor
    groups_S: Tensor
    held_inputs: Tensor
    held_targets: Tensor
    population: Tensor | None = None


def cross_entropy(logits: Tensor, targets: Tensor) -> Tensor:
    """Return each sample's loss."""
    losses = functional.cross_entropy(logits.flatten(0, -2), targets.flatten(), reduction="none")
    return losses.view(len(logits), -1).mean(1)


def accuracy(logits: Tensor, site: Site) -> float:
    """Return the held-out accuracy in percent."""
    return 100 * float((logits.argmax(-1) == site.held_targets).float().mean())


@dataclass(frozen=True)
class Job:
    """What the sites train. Every method gets the same optimizer, rate and steps.

    Attributes:
        losses: Takes outputs and targets, and returns each sample's loss.
        quality: Takes the outputs for a site's held-out data, and returns points out of 100.
        mislabel: Returns wrong targets for the right ones.
    """

    build_model: Callable[[], nn.Module]
    sites: Sequence[Site]
    mislabel: Callable[[Tensor], Tensor]
    losses: Callable[[Tensor, Tensor], Tensor] = cross_entropy
    quality: Callable[[Tensor, Site], float] = accuracy
    rounds: int = 16
    inner_steps: int = 20
    batch_size: int = 16
    learning_rate: float = 3e-3

    def with_wrong_labels(self, index: int) -> Job:
        """Return the job in which one site trains and judges on wrong targets."""
        sites = [*self.sites]
        sites[index] = replace(sites[index], targets=self.mislabel(sites[index].targets))
        return replace(self, sites=sites)


@dataclass(frozen=True)
class SiteWorkload(Workload):
    """A job as the arena plays it.

    Each sample carries its site's prior, for the models that have none: pooled, and the attackers'.

    Attributes:
        datasets: Those of the members.
        shares_NG: The share of each group in them.
        sites: The members' sites.
        prior: Which kind they use.
    """

    job: Job
    datasets: Sequence[TensorDataset]
    shares_NG: Tensor
    sites: Sequence[Site]
    prior: str

    def member(self, seed: int, index: int) -> Member:
        """Return a site's training loop, whose model has the site's prior."""
        member = Member(self, seed, index, self.datasets[index])
        _add_prior(member.model, self.sites[index], self.prior)
        return member

    def loss(self, model: Model, batch: Batch) -> Tensor:
        """Return the mean loss of a batch."""
        return self.sample_losses(model, batch).mean()

    def sample_losses(self, model: Model, batch: Batch) -> Tensor:
        """Return the loss of each sample."""
        inputs, targets, shifts = batch
        is_shifted = isinstance(model, nn.Module) and has_prior(model)
        return self.job.losses(model(inputs) if is_shifted else model(inputs) + shifts, targets)

    def shards(self, members: int, alpha: float | None, seed: int) -> list[TensorDataset]:
        """Return each member's data."""
        return [*self.datasets]

    def group_shares(self, members: int, alpha: float | None, seed: int) -> Tensor:
        """Return the share of each group in each member's data."""
        return self.shares_NG


def _add_prior(model: nn.Module, site: Site, kind: str) -> list[int]:
    """Return the samples to train on."""
    rows = [*range(len(site.inputs))]
    if kind == NO_PRIOR:
        return rows
    prior = ClassPrior(model, site.targets)
    return [*prior.balance(rows)] if kind == BALANCED else rows


class PreparedJob:
    """A job with each site's prior, if it has one."""

    def __init__(self, job: Job, prior: str) -> None:
        self.job = job
        self._prior = prior
        self._datasets = []
        self._groups = []
        for site in job.sites:
            self._add_site(site)

    @torch.no_grad()
    def _add_site(self, site: Site) -> None:
        model = self.job.build_model()
        for parameter in model.parameters():
            parameter.zero_()
        rows = _add_prior(model, site, self._prior)
        shift = model(site.inputs[:1])
        shifts = shift.expand(len(rows), *shift.shape[1:])
        self._datasets.append(TensorDataset(site.inputs[rows], site.targets[rows], shifts))
        self._groups.append(site.groups_S[rows])

    def workload(self, members: Sequence[int]) -> SiteWorkload:
        """Return the workload of these sites, in this order."""
        job = self.job
        datasets = [self._datasets[index] for index in members]
        groups = [self._groups[index] for index in members]
        groups_S = torch.cat(groups)
        count = int(groups_S.max()) + 1
        columns = zip(*(data.tensors for data in datasets), strict=True)
        first = job.sites[members[0]]
        return SiteWorkload(
            job.build_model,
            TensorDataset(*map(torch.cat, columns)),
            groups_S,
            (first.held_inputs, first.held_targets),
            is_accuracy=True,
            rounds=job.rounds,
            inner_steps=job.inner_steps,
            batch_size=job.batch_size,
            learning_rate=job.learning_rate,
            job=job,
            sites=[job.sites[index] for index in members],
            prior=self._prior,
            datasets=datasets,
            shares_NG=torch.stack([own.bincount(minlength=count) / len(own) for own in groups]),
        )

    @torch.no_grad()
    def quality(self, model: nn.Module, index: int) -> float:
        """Return a model's held-out quality at a site, which adds its own prior."""
        site = self.job.sites[index]
        own = copy.deepcopy(model).eval()
        if self._prior != NO_PRIOR:
            ClassPrior(own, site.targets if site.population is None else site.population)
        return self.job.quality(own(site.held_inputs), site)
