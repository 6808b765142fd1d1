"""Run ``GossipMachine`` and ``GossipReplica`` on the simulated network, up to the closing round.

Of that round, only the fact that its nodes send messages to all members is simulated.

Shape suffixes: N members, D parameter values.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from random import Random

import torch
from torch import Tensor

from torchbft.features.gossip.protocol import interface as io
from torchbft.features.gossip.protocol.machine import GossipMachine
from torchbft.features.gossip.protocol.messages import CLOSING, LOG
from torchbft.features.gossip.protocol.replica import FLOAT32, GossipReplica
from torchbft.features.gossip.protocol.screen import (
    Losses,
    Measurement,
    Measuring,
    NeighbourScreen,
    resume,
)
from torchbft.features.gossip.protocol.topology import build_topology
from torchbft.primitives.digests import sha256
from torchbft.primitives.effects import Effect, Received
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import Gossip
from torchbft.sim.runtime.cluster import Cluster, Records
from torchbft.sim.runtime.faults import HEALTHY
from torchbft.sim.runtime.network import Network
from torchbft.tensors.compression import get_codec
from torchbft.tensors.outer import OuterSGD
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update

RETRY_SECONDS = 0.5
"""Interval between attempts to fetch a payload."""

LocalSteps = Callable[[PeerId, int, Tensor], Tensor]
"""Takes a member, a round and its parameters, and returns its pseudo-gradient."""


class GossipWorld:
    """Members that gossip over a simulated network. Drive it through ``cluster`` or ``run``.

    Args:
        settings: The graph and the algorithm. A negative bound counts as 0.
        members: Their number. They are named ``m0000``, ``m0001`` and so on.
        train: Computes a round's update.
        size: The number of parameters, which start at zero.
        rounds: The length of the run.
        codec: The codec's name.
        seed: Determines the keys, the network and a random graph.
        votes: Start on a quorum of votes. Flooding them costs each edge one message per member.
        loss: Takes a member and parameters. If it is given, the run has screening.

    Attributes:
        seconds: How long each member's local steps take.
        measuring_seconds: How long each member's trainer takes for one batch of one model.
        machines: Replacements for ``GossipMachine``, by member.
        starts: Each member's initial state.
        effects: Each member's reports: rounds, faults, waits and the end of gossip.
        sent: The bytes of messages and payloads that each member has sent.
    """

    def __init__(
        self,
        settings: Gossip,
        members: int,
        train: LocalSteps,
        *,
        size: int = 8,
        rounds: int = 10,
        codec: str = "float32",
        seed: int = 0,
        votes: bool = True,
        loss: Callable[[PeerId, Tensor], float] | None = None,
    ) -> None:
        self.names = [PeerId(f"m{index:04d}") for index in range(members)]
        self.keys = {
            n: SigningKey(sha256("sim/gossip", f"{seed}/{n}".encode())) for n in self.names
        }
        quorum = FaultModel(members).quorum if votes else 0
        self.config = io.GossipConfig(
            run_id=sha256("sim/gossip", str(seed).encode()),
            settings=settings,
            topology=build_topology(settings, self.names, seed),
            keys={name: key.public for name, key in self.keys.items()},
            byzantine=max(settings.byzantine, 0),
            rounds=rounds,
            quorum=quorum,
            m_min=quorum,
            powers=dict.fromkeys(self.names if votes else (), 1),
            screening_batches=2 if loss else 0,
            has_track_record=not settings.staleness,
        )
        model = torch.nn.ParameterList([torch.zeros(size)])
        self.starts = dict.fromkeys(self.names, AgreedState.initial(model))
        self.seconds = dict.fromkeys(self.names, 0.1)
        self.measuring_seconds = dict.fromkeys(self.names, 0.001)
        self.machines: dict[PeerId, Callable[..., GossipMachine]] = {}
        self.replicas: dict[PeerId, GossipReplica] = {}
        self.effects: Mapping[PeerId, list[Effect]] = defaultdict(list)
        self.sent: Counter[PeerId] = Counter()
        self._train, self._codec = train, get_codec(codec)
        self._loss = loss
        self._screens: dict[PeerId, NeighbourScreen] = {}
        self._mixing: dict[PeerId, tuple[io.MixModels, Measuring[io.Mixed]]] = {}
        self._not_checking: set[PeerId] = set()
        self._saved: dict[PeerId, AgreedState] = {}
        self._served: dict[PeerId, dict[int, Mapping[bytes, bytes]]] = {}
        self._wanted: set[tuple[PeerId, str, int]] = set()
        random = Random(seed)
        self.cluster = Cluster(
            self.names,
            self._build,
            Network(random, HEALTHY),
            random,
            on_effect=self._execute,
            on_message=lambda name, message: self.sent.update({name: len(message)}),
        )

    def run(self, seconds: float = 600.0, names: Iterable[PeerId] | None = None) -> bool:
        """Start these members, by default all, and return whether they finished in time."""
        pending = list(self.names if names is None else names)
        self.cluster.start(*pending)

        def is_finished() -> bool:
            while pending and any(self.reports(pending[-1], io.GossipOver)):
                pending.pop()
            return not pending

        return self.cluster.run(seconds, is_finished)

    def reports[T](self, name: PeerId, kind: type[T]) -> list[T]:
        """Return a member's reports of one kind, in order."""
        return [effect for effect in self.effects[name] if isinstance(effect, kind)]

    def models(self, names: Iterable[PeerId] | None = None) -> Tensor:
        """Return the parameters (N, D) of these members, by default all."""
        return torch.stack([self.replicas[name].state.parameters_D for name in names or self.names])

    def _build(self, name: PeerId, records: Records) -> GossipMachine:
        saved, self._served[name] = self._saved.get(name), {}
        replica = GossipReplica(self.config, self.starts[name], self._codec, OuterSGD(1.0), saved)
        self.replicas[name], build = replica, self.machines.get(name, GossipMachine)
        self._screens[name] = NeighbourScreen(self.config, name, replica, self.keys[name].public)
        self._mixing.pop(name, None)
        self._not_checking.discard(name)
        number = saved.round if saved else 0
        return build(self.config, name, self.keys[name], replica.info, records.get(LOG, ()), number)

    def _execute(self, name: PeerId, effect: Effect, now: float) -> list[tuple[float, object]]:
        replica = self.replicas[name]
        match effect:
            case io.TrainRound():
                state = replica.state
                update_D = self._train(name, effect.round, state.parameters_D)
                update = Update(update_D, state.float_buffers_B, state.int_buffers_I, state.layout)
                done = io.LocalStepsDone(effect.round, FLOAT32.encode(update)[0])
                return [(self.seconds[name], done)]
            case io.PublishModel():
                return [(0.0, replica.publish(effect))]
            case io.MixModels():
                self._mixing[name] = effect, self._screens[name].mix(effect)
                self._resume_mix(name, None)
            case io.StopChecking():
                self._not_checking.add(name)
                self._resume_mix(name, "closing")
            case io.ServeModel():
                self._served[name][effect.step] = effect.payloads
            case io.ReleaseModel() if effect.author == name:
                self._served[name].pop(effect.step, None)
            case io.ReleaseModel():
                self._wanted.discard((name, effect.author, effect.step))
            case io.FetchModel():
                self._wanted.add((name, effect.announcement.author, effect.announcement.step))
                self._request(name, effect, 2 * self.cluster.network.conditions.latency)
            case _:
                self.effects[name].append(effect)
                if isinstance(effect, io.GossipOver) and self.config.quorum:
                    self._show_closing(name)
        return []

    def _resume_mix(self, name: PeerId, losses: Losses | None) -> None:
        if name not in self._mixing:
            return
        effect, steps = self._mixing[name]
        found = resume(steps, losses)
        if not isinstance(found, Measurement):
            del self._mixing[name]
            if effect.next_round is not None:
                self._saved[name] = replace(self.replicas[name].state, round=effect.next_round)
            self.cluster.feed(name, found)
        elif name in self._not_checking:
            self._resume_mix(name, "closing")
        else:
            rows = [[self._loss(name, x.parameters_D)] * found.batches for x in found.models]
            seconds = self.measuring_seconds[name] * found.batches * len(rows)
            self.cluster.call_later(name, seconds, lambda: self._resume_mix(name, rows))

    def _show_closing(self, name: PeerId) -> None:
        network = self.cluster.network
        for other in self.names:
            if not network.is_partitioned(name, other):
                self.cluster.feed(other, Received(name, CLOSING), RETRY_SECONDS)
        self.cluster.call_later(name, 2 * RETRY_SECONDS, lambda: self._show_closing(name))

    def _request(self, name: PeerId, effect: io.FetchModel, delay: float) -> None:
        """Deliver a payload after a delay if its author can serve it then, and otherwise retry."""
        cluster, author, step = self.cluster, effect.announcement.author, effect.announcement.step
        holder = PeerId(author)

        def attempt() -> None:
            if (name, author, step) not in self._wanted:
                return
            payload = self._served.get(holder, {}).get(step, {}).get(effect.root)
            is_reachable = cluster.is_up(holder) and not cluster.network.is_partitioned(
                holder, name
            )
            if payload is None or not is_reachable:
                cluster.feed(name, io.FetchFailed(effect))
                self._request(name, effect, RETRY_SECONDS)
            else:
                self.sent[holder] += len(payload)
                cluster.feed(name, self.replicas[name].receive(effect, payload))

        cluster.call_later(name, delay, attempt)
