"""Gossip among the sites, with the product's mixing and screening but without nodes.

Every site is a neighbour of every other. The closing round has the run's rule, and is not screened.

Shape suffixes: N sites, D parameter values.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor

from parts.arena.runs import Member
from parts.sites.job import SiteWorkload
from torchbft import robust
from torchbft.features.gossip.protocol import interface as io
from torchbft.features.gossip.protocol.replica import GossipReplica
from torchbft.features.gossip.protocol.screen import Losses, Measurement, NeighbourScreen, complete
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import Data, Gossip
from torchbft.pytorch.solo import local_run
from torchbft.runfile.new_run import NEW_GOSSIP_RULE, RunSettings
from torchbft.tensors.compression import get_codec
from torchbft.tensors.outer import OuterSGD
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update


def train(workload: SiteWorkload, members: Sequence[Member], seed: int, last_factor: float) -> None:
    """Give the first member the closing round's model. The last multiplies its updates."""
    names = local_run(len(members)).members
    settings = RunSettings(rounds=workload.rounds, gossip=Gossip("complete", rule=NEW_GOSSIP_RULE))
    run = settings.draft("sites", bytes(32), names, Data(mode="private"))
    config = io.GossipConfig.from_run(run)
    start = AgreedState.initial(members[0].model, version=run.version)
    sites = {
        each.name: _GossipSite(workload, member, config, start, PeerId(each.name), seed)
        for each, member in zip(run.members, members, strict=True)
    }
    factors = [1.0] * (len(sites) - 1) + [last_factor]
    for number in range(workload.rounds):
        trained = zip(sites.items(), factors, strict=True)
        public = {name: site.train(factor) for (name, site), factor in trained}
        for name, site in sites.items():
            others = config.topology.neighbours[name]
            models = {x: (config.topology.weight(name, x), public[x]) for x in others}
            site.mix(io.MixModels(models, False, number + 1))

    models_ND = torch.stack([site.replica.state.parameters_D for site in sites.values()])
    rule = robust.get(run.aggregation.rule)
    change_D = rule((start.parameters_D - models_ND).nan_to_num(), f=run.contributor_faults.f)
    closed = GossipReplica(config, start, get_codec("float32"), OuterSGD(1.0))
    closed.apply(_update(start, change_D))
    closed.state.load_into(members[0].model)


def _update(state: AgreedState, values_D: Tensor) -> Update:
    return Update(values_D, state.float_buffers_B, state.int_buffers_I)


class _GossipSite:
    def __init__(
        self,
        workload: SiteWorkload,
        member: Member,
        config: io.GossipConfig,
        start: AgreedState,
        name: PeerId,
        seed: int,
    ) -> None:
        self._workload = workload
        self._member = member
        self.replica = GossipReplica(config, start, get_codec("float32"), OuterSGD(1.0))
        self._screen = NeighbourScreen(config, name, self.replica, f"{seed}/{name}".encode())

    def train(self, factor: float) -> io.PublicModel:
        """Take a round's steps, and return the model that the neighbours get."""
        before = self.replica.state
        before.load_into(self._member.model)
        self._member.train(self._workload.inner_steps)
        after = AgreedState.initial(self._member.model, version=before.layout.format.version)
        self.replica.apply(_update(before, factor * (before.parameters_D - after.parameters_D)))
        sent = self.replica.publish(io.PublishModel(0, None))
        return io.PublicModel(sent.model, _update(before, self.replica.state.parameters_D))

    def mix(self, step: io.MixModels) -> None:
        complete(self._screen.mix(step), self._measure)

    @torch.no_grad()
    def _measure(self, asked: Measurement) -> Losses:
        data = self._member.data
        model = self._member.model
        random = torch.Generator().manual_seed(int.from_bytes(asked.seed[:7]))
        shape = asked.batches, self._workload.batch_size
        batches = [data[rows] for rows in torch.randint(len(data), shape, generator=random)]
        losses = []
        for state in asked.models:
            state.load_into(model)
            losses.append([*map(float, map(partial(self._workload.loss, model), batches))])
        return losses
