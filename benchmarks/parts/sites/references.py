"""The methods that torchbft is compared with. ``tuning`` chooses their variants.

Shape suffixes: N sites, D parameter values.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import torch
from torch import Tensor
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.optim.lr_scheduler import CosineAnnealingLR

from parts.arena.runs import Member
from parts.sites.job import SiteWorkload
from parts.sites.jobs import SITES
from torchbft import robust

REVERSE = "reverse"
REVERSAL = 3.0

SERVERS: dict[str, Callable[[list[Tensor], float], torch.optim.Optimizer]] = {
    "FedAvgM": lambda weights, momentum: torch.optim.SGD(weights, 1.0, momentum),
    "FedAdam": lambda weights, rate: torch.optim.Adam(weights, rate, (0.9, 0.99), 1e-9),
}
"""Flower's server optimizers, each with the one setting that is tuned."""
FEDAVG = "FedAvgM 0"


def new_members(workload: SiteWorkload, seed: int) -> list[Member]:
    """Return each site's training loop."""
    return [workload.member(seed, index) for index in range(len(workload.datasets))]


def alone(workload: SiteWorkload, seed: int, attack: str) -> list[Member]:
    """Each site trains on its own data."""
    members = new_members(workload, seed)
    for member in members:
        member.train(workload.rounds * workload.inner_steps)
    return members


def pooled(workload: SiteWorkload, seed: int, attack: str, variant: str) -> list[Member]:
    """One machine has all the data, a batch as large as all the sites', and a cosine schedule.

    It takes ``variant`` times a member's steps.
    """
    larger = replace(workload, batch_size=SITES * workload.batch_size)
    member = Member(larger, seed, 0, workload.train_set)
    steps = round(float(variant) * workload.rounds * workload.inner_steps)
    schedule = CosineAnnealingLR(member.optimizer, steps)
    for _ in range(steps):
        member.train(1)
        schedule.step()
    return [member]


def federated(
    workload: SiteWorkload, seed: int, attack: str, variant: str = FEDAVG, *, has_krum: bool = False
) -> list[Member]:
    """Weight the sites by their samples. Multi-Krum first drops one, as Flower's does.

    ``variant`` is one of ``SERVERS`` with its setting, such as ``FedAvgM 0.6``.
    """
    members = new_members(workload, seed)
    krum = robust.get("multi_krum(variant=allouah)")
    weights_D = parameters_to_vector(members[0].model.parameters()).detach()
    name, setting = variant.split()
    server = SERVERS[name]([weights_D], float(setting))
    for _ in range(workload.rounds):
        for member in members:
            member.train(workload.inner_steps)
        trained = [parameters_to_vector(each.model.parameters()).detach() for each in members]
        updates_ND = (weights_D - torch.stack(trained)).nan_to_num()
        if attack == REVERSE:
            updates_ND[-1] *= -REVERSAL
        sizes_N = torch.tensor([float(len(member.data)) for member in members])
        if has_krum:
            sizes_N *= torch.tensor(krum(updates_ND, f=1, return_info=True)[1].weights_N)
        weights_D.grad = sizes_N / sizes_N.sum() @ updates_ND
        server.step()
        for member in members:
            vector_to_parameters(weights_D.clone(), member.model.parameters())
    return members
