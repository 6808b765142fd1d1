"""What the planner knows about each codec: its size, its work, and its cost in learning."""

from __future__ import annotations

from dataclasses import dataclass, replace

from msgspec import structs

from torchbft.primitives.runspec import NEW_OUTER, Outer

_SAMPLE_PARAMETERS = 1 << 24
_DENSE_BITS = 8
LEAST_TURNS = 6
"""How often a codec with parts must send each before the law of learning holds."""


@dataclass(frozen=True)
class CodecProfile:
    """One codec. Its work is in nanoseconds per trained parameter and round, on two threads.

    Attributes:
        name: The value of ``--codec``.
        bits: Per parameter, in a payload.
        encode_ns: The trainer encodes its update, and loads the next model.
        receive_ns: The node stores and validates one update.
        aggregate_ns: The rule reads one update.
        judge_ns: A judge multiplies one update by its gradient.
        round_worth: The learning in one round, as a share of that with exact updates.
        stale_weight: The share of overlap's usual cost. A codec that sends each value only every
            few rounds has most of that delay anyway.
        least_rounds: With fewer, each value is sent so seldom that the learning falls in
            proportion, to far below one machine's.
        outer_rate: The outer learning rate of a planned run, or None for the codec's own preset.
    """

    name: str
    bits: float
    encode_ns: float
    receive_ns: float
    aggregate_ns: float
    judge_ns: float
    round_worth: float = 1.0
    stale_weight: float = 1.0
    least_rounds: int = 1
    outer_rate: float | None = 1.0

    def outer(self, momentum: float) -> Outer | None:
        """Return the outer optimizer with this momentum, or None for the codec's preset."""
        if self.outer_rate is None:
            return None
        return structs.replace(NEW_OUTER, learning_rate=self.outer_rate, momentum=momentum)


FLOAT32 = CodecProfile(
    "float32", 32.0, encode_ns=22.0, receive_ns=17.0, aggregate_ns=6.0, judge_ns=3.0
)
COMPACT = CodecProfile(
    "compact", 8.06, encode_ns=10.0, receive_ns=3.2, aggregate_ns=6.0, judge_ns=1.7
)
TWO_BITS = CodecProfile(
    "mask:parts=1,bits=2,keep=0.0,decay=0.0,dense=256",
    bits=2.06,
    encode_ns=8.0,
    receive_ns=0.9,
    aggregate_ns=2.7,
    judge_ns=0.8,
    round_worth=0.95,
    outer_rate=1.15,
)
"""Every value with two bits. Quantising shrinks an update by an eighth, which the rate makes up."""
MASK = CodecProfile(
    "mask",
    0.27,
    encode_ns=17.0,
    receive_ns=0.2,
    aggregate_ns=0.2,
    judge_ns=0.2,
    round_worth=0.23,
    stale_weight=0.52,
    least_rounds=4 * LEAST_TURNS,
    outer_rate=None,
)
FIFTHS = replace(
    MASK,
    name="mask:parts=5,bits=1,keep=0.8,decay=0.8,dense=256",
    bits=0.2125,
    least_rounds=60,  # with Muon, 30 can teach less than one machine learns
    outer_rate=2.2,
)
"""A fifth of the values with one bit each, which is 150 times less than float32.

Muon learns better if members keep more of their residual than ``mask`` does. ``MASK``'s
constants of learning were measured with this codec.
"""

PLANNED = (COMPACT, TWO_BITS, FIFTHS)
"""The planner chooses among these. ``benchmarks/arena.py`` attacks each, with overlap."""


def planned_codecs(*, is_audited: bool) -> tuple[CodecProfile, ...]:
    """Return those for a run. With audits, ``compact`` would need a residual."""
    return tuple(FLOAT32 if is_audited and codec is COMPACT else codec for codec in PLANNED)


def profile_of(name: str) -> CodecProfile:
    """Return a codec's profile. One that was not measured borrows from the nearest in size.

    Raises:
        PreconditionError: The name is not that of a codec.
    """
    for known in (FLOAT32, MASK, *PLANNED):
        if name == known.name:
            return known
    from torchbft.tensors.compression import get_codec
    from torchbft.tensors.compression.mask import MaskCodec
    from torchbft.tensors.layout import StateLayout, TensorSpec

    codec = get_codec(name)
    for known in (TWO_BITS, FIFTHS):
        if codec.name == known.name:
            return known
    layout = StateLayout((TensorSpec("sample", (_SAMPLE_PARAMETERS,), "float32", "parameter"),))
    bits = 8 * codec.payload_bytes(layout) / _SAMPLE_PARAMETERS
    nearest = FLOAT32 if bits >= _DENSE_BITS else TWO_BITS if bits >= 2 else MASK
    if isinstance(codec, MaskCodec):
        worth = min(nearest.round_worth, 1 / codec.parts)
        nearest = replace(nearest, round_worth=worth, least_rounds=LEAST_TURNS * codec.parts)
    return replace(nearest, name=name, bits=bits, outer_rate=None)
