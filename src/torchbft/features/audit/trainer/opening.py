"""What a member discloses for an audit, and how it is checked against the member's commitments.

An opening is a ``bundle`` of the state that the member carried into the round, the state after each
step if the tolerance tier checks every step, and last a header. In a bisection, a
state has an opening of its own, which ends with the transcript.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Annotated

import msgspec

from torchbft.features.audit.ledger import commitments
from torchbft.features.audit.ledger.records import Claim
from torchbft.features.audit.storage import max_opening_bytes, max_sketch_bytes
from torchbft.features.audit.trainer import snapshots
from torchbft.features.audit.trainer.bundle import read_sections, read_snapshot
from torchbft.features.audit.trainer.carry import carry_root
from torchbft.features.audit.trainer.sketches import is_sketch_of
from torchbft.features.audit.trainer.snapshots import TensorSnapshot
from torchbft.primitives import wire
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.formats import Format
from torchbft.primitives.wire import Bytes32, Count, Wire
from torchbft.tensors.decays import MAX_AVERAGES, Decay
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.state import AgreedState

_ENCODED_DIGEST_BYTES = 34
_FIXED_HEADER_BYTES = 1024
"""Enough for the fields of a header other than the step digests and the two sketches."""


class Transcript(Wire, frozen=True):
    """The preimage of a trace root.

    Attributes:
        states: The ``step_digest`` after each optimizer step. In the tolerance tier of version 3, a
            trace root commits only to the last.
        witness: See ``commitments.witness_batches``.
        carry_root: The commitment to the state that an accepted update leaves for the next round.
    """

    states: tuple[Bytes32, ...]
    witness: bytes
    carry_root: Bytes32

    def steps_root(self) -> bytes:
        """Return the commitment to the states and the witness."""
        return commitments.steps_root(commitments.states_root(self.states), self.witness)

    def root(self) -> bytes:
        """Return the trace root."""
        return commitments.trace_root(self.steps_root(), self.carry_root)

    def shortened(self) -> Transcript:
        """Return the transcript with only its last digest, which also hides the witness."""
        return Transcript(self.states[-1:], self.witness, self.carry_root)


class OpeningHeader(Wire, frozen=True):
    """The last section of an opening.

    Attributes:
        link: The ``steps_root`` of the round that left the carried state. Empty if none did.
        transcript: The audited round's transcript. None unless the round is disputed.
    """

    link: bytes
    transcript: Transcript | None


class RoundNotes(Wire, frozen=True):
    """What a version 3 opening says about the audited round, besides its carry.

    Attributes:
        ahead: The steps that the round took from the carried weights, or None without a head start.
        carried_sketch: The sketch of the carry that it began with.
        steps_root: With the next two, the preimage of its trace root. All are empty if it has none.
        digest: The digest of the carry that it leaves.
        sketch: The sketch of that carry.
    """

    ahead: Count | None = None
    carried_sketch: bytes = b""
    steps_root: bytes = b""
    digest: bytes = b""
    sketch: bytes = b""


class NotedHeader(Wire, frozen=True):
    """An ``OpeningHeader`` with notes."""

    link: bytes
    transcript: Transcript | None
    notes: RoundNotes


class AveragedNotes(RoundNotes, frozen=True):
    """The notes of a member that keeps moving averages.

    Attributes:
        decays: Those in its payload. They do not follow from the steps, so a replay repeats them.
    """

    decays: Annotated[tuple[Decay, ...], msgspec.Meta(min_length=1, max_length=MAX_AVERAGES)] = ()


class _AveragedHeader(NotedHeader, frozen=True):
    notes: AveragedNotes


def with_decays(notes: RoundNotes, decays: tuple[Decay, ...]) -> RoundNotes:
    """Return the notes of a round whose payload has these decays, which may be none."""
    return AveragedNotes(**msgspec.structs.asdict(notes), decays=decays) if decays else notes


def decode_notes(data: memoryview) -> RoundNotes:
    """Decode notes of either kind. Raises DecodeError."""
    with suppress(DecodeError):
        return wire.decode(data, RoundNotes, limit=data.nbytes)
    return wire.decode(data, AveragedNotes, limit=data.nbytes)


def decode_noted_header(data: bytes | memoryview, limit: int) -> NotedHeader:
    """Decode a header with notes of either kind. Raises DecodeError."""
    with suppress(DecodeError):
        return wire.decode(data, _AveragedHeader, limit=limit)
    return wire.decode(data, NotedHeader, limit=limit)


@dataclass(frozen=True)
class Opening:
    """What a member has opened, checked against its claim.

    Attributes:
        states: The state after some steps, by step. Read them with ``read_snapshot``.
    """

    carry: TensorSnapshot
    transcript: Transcript | None
    states: Mapping[int, memoryview]
    notes: RoundNotes = RoundNotes()  # noqa: RUF009  (it is frozen)


@dataclass(frozen=True)
class Subject:
    """Everything that determines an audited round.

    Attributes:
        carry: This rank's part of the carry.
        positions: The samples, if the claim has no assignment.
        whole_carry: All of another member's carry, on rank 0.
    """

    claim: Claim
    state: AgreedState
    carry: TensorSnapshot
    notes: RoundNotes = RoundNotes()  # noqa: RUF009  (it is frozen)
    positions: Sequence[int] = ()
    whole_carry: TensorSnapshot = field(default_factory=dict)

    @property
    def decays(self) -> tuple[Decay, ...]:
        """The decays that the member says its payload has."""
        return self.notes.decays if isinstance(self.notes, AveragedNotes) else ()

    def without_carry(self) -> Subject:
        """Return the same round, from the agreed state alone."""
        return Subject(self.claim, self.state, {}, positions=self.positions)


def header_limit(steps: int) -> int:
    """Return the size limit for a transcript or a header, apart from the header's sketches."""
    return _ENCODED_DIGEST_BYTES * steps + _FIXED_HEADER_BYTES


def read_opening(
    data: memoryview, claim: Claim, layout: StateLayout, *, is_full: bool, is_exact: bool
) -> Opening:
    """Decode an untrusted opening, and check all of it against the claim.

    Args:
        data: The opening.
        claim: What the ledger holds about the audited update.
        layout: The model's layout.
        is_full: Whether the transcript must be in it.
        is_exact: Whether the run uses exact arithmetic, which needs no states.

    Raises:
        DecodeError: With the code ``opening-oversized``, ``opening-malformed``,
            ``opening-wrong-length``, ``opening-not-finite``, ``opening-not-chained`` or
            ``opening-not-committed``.
    """
    state_count = claim.steps if is_full and not is_exact else 0
    digest_count = claim.steps if is_full else 0
    limit = max_opening_bytes(layout, claim.steps, has_states=state_count > 0)
    if data.nbytes > limit:
        raise DecodeError(
            f"the opening has {data.nbytes:,} bytes, but the limit is {limit:,}",
            code="opening-oversized",
        )
    try:
        *sections, last = read_sections(data)
        header = _read_header(last, claim, layout)
    except DecodeError as error:
        raise DecodeError(f"invalid opening: {error.what}", code="opening-malformed") from None
    transcript = header.transcript
    notes = header.notes
    found = (len(sections) - 1, len(transcript.states) if transcript else 0)
    expected = (state_count, digest_count)
    if found != expected:
        raise DecodeError(
            f"the opening has (states, digests) = {found}, but the round needs {expected}",
            code="opening-wrong-length",
        )
    carry = checked_snapshot(sections[0], "the carried state", layout)
    if carry and not _is_chained(carry, header, claim, layout.format, is_exact):
        raise DecodeError(
            "the carried state is not the one that the last accepted update committed to",
            code="opening-not-chained",
        )
    if transcript is not None:
        commits_only_last = layout.format.has_short_transcripts and not is_exact
        committed = transcript.shortened() if commits_only_last else transcript
        _check_root(committed.root(), claim)
    if notes.sketch:
        left = carry_root(notes.digest, notes.sketch)
        _check_root(commitments.trace_root(notes.steps_root, left), claim)
    states = dict(enumerate(sections[1:], start=1))
    for step, section in states.items():
        assert transcript is not None, "an opening with states is a full one"
        check_state(section, transcript, step, layout)
    return Opening(carry, transcript, states, notes)


def read_state(
    data: memoryview, claim: Claim, step: int, layout: StateLayout
) -> tuple[memoryview, Transcript]:
    """Decode the untrusted opening of one state of a bisection, and return it with the transcript.

    Only the last state is committed to. Raises DecodeError as ``read_opening`` does.
    """
    try:
        section, last = read_sections(data)
        transcript = wire.decode(last, Transcript, limit=header_limit(1))
        (committed,) = transcript.states
    except DecodeError, ValueError:
        raise DecodeError(
            f"the opening of step {step} is not one state and the transcript",
            code="opening-malformed",
        ) from None
    _check_root(transcript.root(), claim)
    state = checked_snapshot(section, f"the state after step {step}", layout)
    if step == claim.steps and snapshots.step_digest(state) != committed:
        raise DecodeError(
            "the last state is not the one in the transcript",
            code="opening-not-committed",
        )
    return section, transcript


def _read_header(section: memoryview, claim: Claim, layout: StateLayout) -> NotedHeader:
    limit = header_limit(claim.steps) + 2 * max_sketch_bytes(layout)
    with suppress(DecodeError):
        plain = wire.decode(section, OpeningHeader, limit=limit)
        return NotedHeader(plain.link, plain.transcript, RoundNotes())
    header = decode_noted_header(section, limit)
    is_averaged = isinstance(header.notes, AveragedNotes)
    is_known = layout.format.has_averages if is_averaged else layout.format.has_round_notes
    if not is_known or (header.notes.ahead or 0) > claim.steps:
        raise DecodeError("its notes do not fit the round")
    return header


def _is_chained(
    carry: TensorSnapshot, header: NotedHeader, claim: Claim, flags: Format, is_exact: bool
) -> bool:
    """An auditor of the earlier round has seen only the sketch, so it must be this carry's."""
    digest = snapshots.digest(carry)
    sketch = header.notes.carried_sketch
    if commitments.trace_root(header.link, carry_root(digest, sketch)) not in claim.links:
        return False
    if is_exact or not flags.has_carry_sketches:
        return not sketch
    return is_sketch_of(sketch, carry, digest, flags)


def _check_root(root: bytes, claim: Claim) -> None:
    if root != claim.trace_root:
        raise DecodeError(
            "the transcript does not have the trace root that is on the ledger",
            code="opening-not-committed",
        )


def check_state(
    section: memoryview, transcript: Transcript, step: int, layout: StateLayout | None = None
) -> TensorSnapshot:
    """Return the state after a step. Raises DecodeError unless the transcript has its digest."""
    state = checked_snapshot(section, f"the state after step {step}", layout)
    if snapshots.step_digest(state) != transcript.states[step - 1]:
        raise DecodeError(
            f"the state after step {step} is not the one in the transcript",
            code="opening-not-committed",
        )
    return state


def checked_snapshot(section: memoryview, name: str, layout: StateLayout | None) -> TensorSnapshot:
    """Return untrusted tensors. Raises DecodeError unless they fit the model and have no NaN."""
    try:
        snapshot = read_snapshot(section)
    except DecodeError as error:
        raise DecodeError(f"{name} is malformed: {error.what}", code="opening-malformed") from None
    misfit = None if layout is None else snapshots.misfit(snapshot, layout)
    if misfit is not None:
        raise DecodeError(
            f"{name} has a tensor {misfit[:80]!r} that does not fit the model",
            code="opening-malformed",
        )
    if snapshots.has_nan(snapshot):
        raise DecodeError(f"{name} contains NaN", code="opening-not-finite")
    return snapshot
