"""A member's own track record of its neighbours, by the rules of ``tensors.step.track_record``.

Neighbours send models, not updates. So a model's difference from the *centre* stands in for one:
the coordinate-wise median of the last round's models. That is exact in the first round.

Shape suffixes: D parameter values, N the member and its neighbours, S the sampled values.
"""

from __future__ import annotations

from random import Random

import numpy as np
from torch import Tensor

from torchbft.features.gossip.protocol import interface as io
from torchbft.features.gossip.protocol.replica import GossipReplica
from torchbft.primitives.digests import sha256
from torchbft.primitives.ids import PeerId
from torchbft.primitives.telemetry import Symptom
from torchbft.tensors.exact import Float64s
from torchbft.tensors.files.state_file import MemberRecord
from torchbft.tensors.step.track_record import next_records, opposed_members, symptoms

SAMPLE = 1 << 17
"""Models are compared at so many places, which no neighbour knows."""


class NeighbourRecords:
    """The records of a member and its neighbours. They start anew with its process."""

    def __init__(
        self, config: io.GossipConfig, me: PeerId, replica: GossipReplica, secret: bytes
    ) -> None:
        self._config = config
        self._me = me
        self._replica = replica
        self._records: tuple[MemberRecord, ...] = ()
        size = len(replica.public_D)
        random = Random(sha256("gossip/records", secret))
        self._places_S = np.array(sorted(random.sample(range(size), min(size, SAMPLE))), np.int64)
        self._centre_S = None if replica.state.round else self._sample(replica.public_D)
        """Known from the end of a round until the next one's first consensus step."""

    def _sample(self, values_D: Tensor) -> Float64s:
        values_S: Float64s = values_D.numpy()[self._places_S].astype(np.float64)
        return np.nan_to_num(values_S, posinf=0.0, neginf=0.0)

    def observe(self, effect: io.MixModels) -> None:
        """Take note of a consensus step's models."""
        if not self._config.has_track_record:
            return
        others = (model.values.parameters_D for _, model in effect.models.values())
        models_NS = np.stack([*map(self._sample, (self._replica.public_D, *others))])
        if self._centre_S is not None and not effect.catch_up:
            changes_NS = models_NS - self._centre_S
            names = self._me, *effect.models
            gram_NN = changes_NS @ changes_NS.T
            self._records = next_records(self._records, names, gram_NN, self._config.byzantine, {})
        self._centre_S = None if effect.next_round is None else np.median(models_NS, axis=0)

    def opposed(self) -> list[PeerId]:
        """Return the members to leave out, the lowest standing first."""
        return [PeerId(name) for name in opposed_members(self._records)]

    def symptoms(self) -> tuple[Symptom, ...]:
        """Return what is wrong with the latest models."""
        return (*symptoms(self._records),)
