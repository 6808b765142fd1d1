"""Forecast one member's memory, disk and traffic from the run file and the size of the model.

T is the bytes of the trainable parameters in float32, M those of the whole model, P those of one
payload, and n the number of contributors. ``docs/reference/member-directory.md`` has the formulas.
"""

from __future__ import annotations

from dataclasses import dataclass

from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.wording import format_bytes
from torchbft.storage.checkpoints import CHECKPOINTS_KEPT
from torchbft.storage.payloads import ROUNDS_NEEDED
from torchbft.storage.retention import KeepPolicy

RESIDUAL_T = 1.0
"""A lossy codec's residual, in units of T."""
JUDGING_T, OVERLAPPED_JUDGING_T = 3.0, 3.5
"""A judge sets the loop's weights and gradients aside, and the allocator keeps freed memory."""
DEVICE_BLOCK_VALUES = 1 << 22
"""A device works on so many values at a time, as in ``pytorch.sharding.box``."""
BLOCK_WORK_BYTES, FEEDBACK_BLOCK_WORK_BYTES = 24, 56
"""What it needs for each of them, and with the error feedback of a low-bit codec."""
WORKING_MEMORY_T = 0.25
"""What the trainer and the node each need besides whole vectors, in units of T."""
GOSSIP_NODE_MEMORY_T = 3
"""A gossip node steps whole vectors in memory."""
START_FILE_T = 1.0
"""The start file holds M and this many T."""
CHECKPOINT_T = 2.0
"""A checkpoint holds the parameters and the outer momentum."""
RESIDUAL_FILES_T = {"assigned": 2.0, "private": 3.0}
"""With a lossy codec: two residual files, and with private data one for the update."""
OPTIMIZER_FILES_T = 4.0
"""Two files of kept optimizer state, assuming Adam's two moments."""
CARRIES_KEPT = 6
"""An audited member's own carries: of its last rounds, and of those that are being audited."""
AUDIT_STATES = 3
"""The agreed states that open audits keep after their checkpoints are pruned."""
REPLAY_MEMORY_T = 4.0
"""A replay holds a second set of weights, gradients and Adam's two moments."""

FLOAT32_BYTES = 4


@dataclass(frozen=True, slots=True)
class ModelSize:
    """The size of a model. ``source`` describes where it was read from."""

    trainable_parameters: int
    model_bytes: int
    source: str


@dataclass(frozen=True, slots=True)
class Forecast:
    """Estimates for one member. Traffic is in each direction, and includes the mean for audits.

    Attributes:
        device_memory_bytes: With an accelerator, what a member needs there above the plain loop.
        audit_bytes: What an auditor fetches for one audit, assuming Adam's two moments.
    """

    source: str
    model_bytes: int
    trainable_bytes: int
    payload_bytes: int
    trainer_memory_bytes: int
    node_memory_bytes: int
    disk_bytes_per_round: int
    disk_bytes: int
    rounds_kept: int
    traffic_bytes_per_round: int
    traffic_bytes: int
    audit_bytes: int = 0
    device_memory_bytes: int = 0
    members: int = 1

    @property
    def host_memory_bytes(self) -> int:
        """What the trainer and the node together need above the plain loop and an idle node."""
        return self.trainer_memory_bytes + self.node_memory_bytes

    def __str__(self) -> str:
        return (
            f"beyond its own training, each of {self.members} members needs about"
            f" {format_bytes(self.host_memory_bytes)} of host memory,"
            f" {format_bytes(self.device_memory_bytes)} on an accelerator, and"
            f" {format_bytes(self.disk_bytes)} of disk"
        )


def forecast(
    run: RunSpec, size: ModelSize, *, votes: bool = True, save_every: int = 1, members: int = 0
) -> Forecast:
    """Return a member's forecast for a whole run. Raises PreconditionError for an unknown codec.

    ``members`` is the number of contributors that are expected, if the run file has fewer.
    """
    from torchbft.protocols.round.roles.aggregates import SERVED_ROUNDS
    from torchbft.tensors.compression import get_codec
    from torchbft.tensors.compression.lowbit import LowBitCodec
    from torchbft.tensors.layout import StateLayout, TensorSpec

    count = size.trainable_parameters
    if not run.format.has_partial_updates:  # frozen parameters are sent and stored like the others
        count = max(count, size.model_bytes // FLOAT32_BYTES)
    trained = TensorSpec("trained", (count,), "float32", "parameter")
    codec = get_codec(run.aggregation.codec)
    payload = codec.payload_bytes(StateLayout((trained,)))
    trainable = FLOAT32_BYTES * count
    is_light = bool(run.aggregation.aggregate_bits) and not votes
    held = 1 if is_light else max(len(run.contributors), members)
    trainer_memory, node_memory = _memory(run, trainable, payload, held)
    rounds, per_round = run.training.rounds, held * payload
    kept, payloads = rounds, rounds * per_round
    if run.payload_budget is not None:
        needed = max(ROUNDS_NEEDED, save_every) * per_round  # a restart replays that many rounds
        payloads = min(payloads, max(run.payload_budget, needed))
        kept = payloads // per_round
    has_best = CHECKPOINT_T * trainable <= KeepPolicy().budget(run)
    states = size.model_bytes + int(
        (START_FILE_T + min(CHECKPOINTS_KEPT + has_best, rounds) * CHECKPOINT_T) * trainable
    )
    traffic, carry = (max(len(run.members), members) - 1) * payload, _carry_bytes(run, trainable)
    aggregate = _aggregate_bytes(run, count)
    states += aggregate * (1 if is_light else SERVED_ROUNDS + 1)
    if is_light:  # it downloads the aggregate, and uploads its payload to the validators
        traffic = max(aggregate, len(run.validators) * payload)
    elif aggregate:  # it serves its share of the light members
        others = len(run.validators) - 1
        served = -(-(len(run.members) - len(run.validators)) // len(run.validators))
        traffic = max(traffic, others * payload + served * aggregate)
    has_feedback = isinstance(codec, LowBitCodec) and _keeps_residual(run)
    per_value = FEEDBACK_BLOCK_WORK_BYTES if has_feedback else BLOCK_WORK_BYTES
    device_memory = per_value * min(DEVICE_BLOCK_VALUES, count)
    if run.training.contribution != "pseudo_gradient":  # the gradient, and perhaps its average
        device_memory += trainable * (1 + 2 * (run.training.contribution == "momentum"))
    if run.audit:
        device_memory += int(REPLAY_MEMORY_T * trainable)
        states += CARRIES_KEPT * carry + int(AUDIT_STATES * CHECKPOINT_T * trainable)
        trainer_memory += carry + int(REPLAY_MEMORY_T * trainable)
        traffic += int(run.audit.rate * carry)
    if _keeps_residual(run) and save_every > 1:  # the host keeps what those files would hold
        trainer_memory += int((RESIDUAL_FILES_T[run.data.mode] - RESIDUAL_T) * trainable)
    elif _keeps_residual(run) and not run.audit:
        states += int(RESIDUAL_FILES_T[run.data.mode] * trainable)
    if run.format.saves_optimizer_state and run.training.inner_state == "keep" and not run.audit:
        states += int(OPTIMIZER_FILES_T * trainable)
    if run.is_gossip:  # only the closing round is stored, and it is not compressed
        from torchbft.features.gossip.protocol.topology import gossip_settings, topology_of

        degree = held - 1  # a run that still expects members has no graph yet
        if members <= len(run.members):
            degree = max(map(len, topology_of(run).neighbours.values()))
        traffic = degree * gossip_settings(run).steps * payload
        kept, per_round, payloads = 1, 0, len(run.members) * trainable
    return Forecast(
        source=size.source,
        model_bytes=size.model_bytes,
        trainable_bytes=trainable,
        payload_bytes=payload,
        trainer_memory_bytes=trainer_memory,
        node_memory_bytes=node_memory,
        disk_bytes_per_round=per_round,
        disk_bytes=states + payloads,
        rounds_kept=kept,
        traffic_bytes_per_round=traffic,
        traffic_bytes=rounds * traffic + _forced_audits(run) * carry,
        audit_bytes=carry,
        device_memory_bytes=device_memory,
        members=max(len(run.members), members),
    )


def _keeps_residual(run: RunSpec) -> bool:
    """A low-bit codec whose ``keep`` and ``decay`` are 0 never reads its residual again."""
    from torchbft.tensors.compression import get_codec
    from torchbft.tensors.compression.lowbit import LowBitCodec

    codec = get_codec(run.aggregation.codec)
    is_memoryless = isinstance(codec, LowBitCodec) and not (codec.decay or codec.keep)
    return run.has_error_feedback and (bool(run.audit) or not is_memoryless)


def _aggregate_bytes(run: RunSpec, count: int) -> int:
    """Return the size of a round's aggregate in a run with light members, or else 0."""
    from torchbft.tensors import aggregation
    from torchbft.tensors.compression import get_codec
    from torchbft.tensors.compression.mask import MaskCodec
    from torchbft.tensors.step import rounding

    bits, codec = run.aggregation.aggregate_bits, get_codec(run.aggregation.codec)
    groups = -(-count // (codec.parts if isinstance(codec, MaskCodec) else 1) // rounding.GROUP)
    vectors = 1 + len(aggregation.get(run.aggregation.rule).init(0))
    return vectors * groups * rounding.record_bytes(bits) if bits else 0


def _carry_bytes(run: RunSpec, trainable: int) -> int:
    """Return the size of the state that an audited member carries from round to round."""
    training = run.training
    vectors = run.has_error_feedback + (training.contribution == "momentum")
    vectors += 2 * (training.inner_state == "keep") + training.is_overlapped
    return vectors * trainable // (2 if run.format.has_bfloat16_carries else 1) if run.audit else 0


def _forced_audits(run: RunSpec) -> int:
    """A member's first updates, and its last, are all audited."""
    return min(run.audit.probation + 1, run.training.rounds) if run.audit else 0


def _memory(run: RunSpec, trainable: int, payload: int, held: int) -> tuple[int, int]:
    """Return the bytes that the trainer, with all its ranks, and the node need.

    The node holds ``held`` payloads of a round.
    """
    from torchbft.tensors import aggregation
    from torchbft.tensors.compression import get_codec
    from torchbft.tensors.compression.lowbit import LowBitCodec
    from torchbft.tensors.compression.mask import MaskCodec

    codec, working = get_codec(run.aggregation.codec), WORKING_MEMORY_T * trainable
    copies = RESIDUAL_T * _keeps_residual(run) + run.training.is_overlapped
    if run.screening:
        copies += OVERLAPPED_JUDGING_T if run.training.is_overlapped else JUDGING_T
    aggregate = trainable / (codec.parts if isinstance(codec, MaskCodec) else 1)
    vectors = 1 + 2 * len(aggregation.get(run.aggregation.rule).init(0))
    if run.is_gossip:
        aggregate, vectors = trainable, GOSSIP_NODE_MEMORY_T
    parsed = 2 * held * payload * isinstance(codec, LowBitCodec)
    return int(copies * trainable + payload + working), int(vectors * aggregate + parsed + working)
