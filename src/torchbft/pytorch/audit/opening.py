"""What a member discloses for an audit, and how it is checked against the member's commitments.

An opening is a ``bundle`` of the state that the member carried into the round, the state after each
step if the tolerance tier disputes the round, and last an ``OpeningHeader``.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from torchbft.primitives import wire
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.wire import Bytes32, Wire
from torchbft.protocols.round.features.audit import commitments
from torchbft.protocols.round.features.audit.records import Claim
from torchbft.pytorch.audit import snapshots
from torchbft.pytorch.audit.bundle import read_sections, read_snapshot
from torchbft.pytorch.audit.snapshots import Snapshot
from torchbft.storage.audit_files import max_opening_bytes
from torchbft.tensors.layout import StateLayout


class Transcript(Wire, frozen=True):
    """The preimage of a trace root.

    Attributes:
        states: The ``step_digest`` after each optimizer step. In the tolerance tier of version 3, a
            trace root commits only to the last. The member computes the others in a dispute.
        witness: See ``commitments.witness_batches``.
        carry_root: The digest of the state that an accepted update leaves for the next round.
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


@dataclass(frozen=True)
class Opening:
    """An opening that matches the claim. ``states`` are read with ``read_snapshot``."""

    carry: Snapshot
    transcript: Transcript | None
    states: Sequence[memoryview]


def header_limit(steps: int) -> int:
    """Return the size limit for a header that holds a transcript."""
    return 34 * steps + 1024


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
    count = claim.steps if is_full and not is_exact else 0
    if data.nbytes > (limit := max_opening_bytes(layout, claim.steps, has_states=count > 0)):
        what = f"the opening has {data.nbytes:,} bytes, but the limit is {limit:,}"
        raise DecodeError(what, code="opening-oversized")
    try:
        *sections, last = read_sections(data)
        header = wire.decode(last, OpeningHeader, limit=header_limit(claim.steps))
    except DecodeError as error:
        raise DecodeError(f"invalid opening: {error.what}", code="opening-malformed") from None
    transcript = header.transcript
    found = (len(sections) - 1, len(transcript.states) if transcript else 0)
    if found != (expected := (count, claim.steps * is_full)):
        what = f"the opening has (states, digests) = {found}, but the round needs {expected}"
        raise DecodeError(what, code="opening-wrong-length")
    carry = _checked_snapshot(sections[0], "the carried state", layout)
    if carry and commitments.trace_root(header.link, snapshots.digest(carry)) not in claim.links:
        what = "the carried state is not the one that the last accepted update committed to"
        raise DecodeError(what, code="opening-not-chained")
    if transcript is not None and not _is_committed(transcript, claim, layout.version):
        what = "the transcript does not have the trace root that is on the ledger"
        raise DecodeError(what, code="opening-not-committed")
    for step, section in enumerate(sections[1:], 1):
        assert transcript is not None, "an opening with states is a full one"
        check_state(section, transcript, step, layout)
    return Opening(carry, transcript, sections[1:])


def _is_committed(transcript: Transcript, claim: Claim, version: int) -> bool:
    is_short = version > 2 and transcript.shortened().root() == claim.trace_root
    return is_short or transcript.root() == claim.trace_root


def check_state(
    section: memoryview, transcript: Transcript, step: int, layout: StateLayout | None = None
) -> Snapshot:
    """Return the state after a step. Raises DecodeError unless the transcript has its digest."""
    state = _checked_snapshot(section, f"the state after step {step}", layout)
    if snapshots.step_digest(state) != transcript.states[step - 1]:
        what = f"the state after step {step} is not the one in the transcript"
        raise DecodeError(what, code="opening-not-committed")
    return state


def _checked_snapshot(section: memoryview, name: str, layout: StateLayout | None) -> Snapshot:
    try:
        snapshot = read_snapshot(section)
    except DecodeError as error:
        raise DecodeError(f"{name} is malformed: {error.what}", code="opening-malformed") from None
    if layout is not None and (odd := snapshots.misfit(snapshot, layout)) is not None:
        what = f"{name} has a tensor {odd[:80]!r} that does not fit the model"
        raise DecodeError(what, code="opening-malformed")
    if snapshots.has_nan(snapshot):
        raise DecodeError(f"{name} contains NaN", code="opening-not-finite")
    return snapshot
