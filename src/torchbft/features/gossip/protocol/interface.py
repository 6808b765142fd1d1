"""The settings, inputs and effects of ``GossipMachine``, besides those of ``primitives.effects``.

The machine never reads a tensor. It passes models between the effects as opaque values.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from torchbft.features.gossip.protocol.messages import Announcement, Delta
from torchbft.features.gossip.protocol.topology import (
    Topology,
    byzantine_bound,
    gossip_settings,
    topology_of,
)
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import Gossip, RunSpec, Timing

if TYPE_CHECKING:
    from torchbft.primitives.telemetry import Symptom
from torchbft.tensors.update import Update

ORIGIN = ("architecture", "set of trainable tensors", "set of initial weights", "graph")


@dataclass(frozen=True)
class GossipConfig:
    """What all members of a gossip run share.

    Attributes:
        keys: Each member's public voting key.
        byzantine: How many of a member's neighbours may be Byzantine.
        quorum: The votes that start or stop the run. With 0, each member starts at once,
            and hears only from its neighbours.
        m_min: How many members the closing round needs, by default n − f.
        powers: The voting power of each validator of the closing round.
        screening_batches: ``screening.batches``, or 0 in a run without screening.
        limits_transfers: The wait for a model follows from how long the others have taken.
        has_track_record: Members keep one of their neighbours. With staleness they cannot, since
            the model of a neighbour that is behind looks like a reversed update.
    """

    run_id: bytes
    settings: Gossip
    topology: Topology
    keys: Mapping[PeerId, bytes]
    byzantine: int
    rounds: int
    quorum: int
    timing: Timing = field(default_factory=Timing)
    m_min: int = 0
    powers: Mapping[PeerId, int] = field(default_factory=dict)
    screening_batches: int = 0
    limits_transfers: bool = False
    has_track_record: bool = False

    @staticmethod
    def from_run(run: RunSpec) -> GossipConfig:
        """Return the settings of a gossip run. Raises ConfigError if its graph is invalid."""
        return GossipConfig(
            run.run_id,
            gossip_settings(run),
            topology_of(run),
            {PeerId(member.name): bytes.fromhex(member.voting) for member in run.members},
            byzantine_bound(run),
            run.training.rounds,
            run.contributor_faults.quorum,
            run.timing,
            run.m_min,
            {PeerId(member.name): member.power for member in run.validators},
            run.screening.batches if run.screening else 0,
            run.format.limits_sizes,
            run.format.has_track_record and not gossip_settings(run).staleness,
        )


@dataclass(frozen=True, slots=True)
class PublicModel:
    """A member's model as its neighbours hold it, with its payload root as float32."""

    root: bytes
    values: Update = field(repr=False)


@dataclass(frozen=True, slots=True)
class ModelInfo:
    """What the machine knows of the model.

    Attributes:
        origin: What neighbours must have in common: 8 bytes of a digest for each of ``ORIGIN``.
        initial: The model before round 0, to which a neighbour's first delta applies.
        model_bytes: The size of a whole model's payload.
        max_delta_bytes: The size of the largest valid delta.
    """

    origin: bytes
    initial: PublicModel
    model_bytes: int
    max_delta_bytes: int


# Inputs


@dataclass(frozen=True, slots=True)
class LocalStepsDone:
    """The trainer has finished a round. ``update`` is its payload, or None if it abstains."""

    round: int
    update: bytes | memoryview | None = field(repr=False)


@dataclass(frozen=True, slots=True)
class StopWanted:
    """The user votes to end the run early."""


@dataclass(frozen=True, slots=True)
class Published:
    """The result of ``PublishModel``: what to announce, and the payloads to serve by root."""

    model: bytes
    delta: Delta | None
    payloads: Mapping[bytes, bytes] = field(repr=False)


@dataclass(frozen=True, slots=True)
class ModelFetched:
    """The result of ``FetchModel``. ``model`` is None if it is invalid, for ``reason``."""

    request: FetchModel
    model: PublicModel | None
    reason: str = ""


@dataclass(frozen=True, slots=True)
class FetchFailed:
    """An attempt at ``FetchModel`` has failed. The host keeps trying until ``ReleaseModel``."""

    request: FetchModel


@dataclass(frozen=True, slots=True)
class Mixed:
    """The result of ``MixModels``: each neighbour's distance, weight and trust factor.

    Attributes:
        excluded: The neighbours whose models screening or the track record left out.
        had_trial: Screening measured the mix without each neighbour.
        unchecked: Why a run with screening could not check the step, if so.
        symptoms: What the track record finds wrong, also with the member itself.
    """

    distances: Mapping[PeerId, float]
    weights: Mapping[PeerId, float]
    factors: Mapping[PeerId, float]
    excluded: tuple[PeerId, ...] = ()
    had_trial: bool = False
    unchecked: str = ""
    symptoms: tuple[Symptom, ...] = ()


# Effects


@dataclass(frozen=True, slots=True)
class TrainRound:
    """Take the local steps of a round, from the member's model. Answer with ``LocalStepsDone``."""

    round: int


@dataclass(frozen=True, slots=True)
class PublishModel:
    """Apply ``update``, if there is one, and encode the model. Answer with ``Published``."""

    step: int
    update: bytes | memoryview | None = field(repr=False)


@dataclass(frozen=True, slots=True)
class ServeModel:
    """Serve these payloads of this member's step, by root, until ``ReleaseModel``."""

    step: int
    payloads: Mapping[bytes, bytes] = field(repr=False)


@dataclass(frozen=True, slots=True)
class ReleaseModel:
    """Stop serving or fetching the payloads of an author's step."""

    author: PeerId
    step: int


@dataclass(frozen=True, slots=True)
class FetchModel:
    """Fetch a payload from the announcement's author. Answer with ``ModelFetched``.

    Attributes:
        base: The model that the payload is a delta to, or None if it is the whole model.
    """

    announcement: Announcement
    root: bytes
    length: int
    base: PublicModel | None


@dataclass(frozen=True, slots=True)
class MixModels:
    """Take a consensus step. Answer with ``Mixed``.

    Attributes:
        models: The neighbours that take part, with their weights.
        catch_up: This member is far behind, so its own model gets no weight.
        next_round: If the step ends a round, the round that follows. The model must then be durable
            before the answer. After the last round this is the number of rounds.
    """

    models: Mapping[PeerId, tuple[float, PublicModel]]
    catch_up: bool
    next_round: int | None


@dataclass(frozen=True, slots=True)
class StopChecking:
    """The closing round has begun. From now on, answer ``MixModels`` without the trainer."""


@dataclass(frozen=True, slots=True)
class RoundMixed:
    """A round in which this member took part is over. ``mixed`` is its last consensus step."""

    round: int
    mixed: Mixed


@dataclass(frozen=True, slots=True)
class NeighbourFault:
    """Report a member's fault. ``named`` means that the log holds evidence."""

    peer: PeerId
    fault: str
    round: int
    named: bool
    reason: str


@dataclass(frozen=True, slots=True)
class GossipWaiting:
    """Report a long wait. ``phase`` is ``ready``, ``gossip``, or after the last step ``drain``."""

    round: int
    phase: str
    for_whom: tuple[PeerId, ...]


@dataclass(frozen=True, slots=True)
class GossipOver:
    """Go on to the closing round.

    Attributes:
        early: The members voted to stop.
        has_mixed: This member has mixed until near the end. If not, it was *starved*, and its model
            is outdated or trained on its own data alone.
    """

    early: bool
    has_mixed: bool
