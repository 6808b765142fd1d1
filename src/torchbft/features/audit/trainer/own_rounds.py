"""A member's own audited training, and the files from which it can repeat each round."""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import torch

from torchbft.features.audit.storage import AuditFiles
from torchbft.features.audit.trainer import snapshots
from torchbft.features.audit.trainer.audited_round import AuditedRound
from torchbft.features.audit.trainer.bundle import BundleWriter, read_sections, read_snapshot
from torchbft.features.audit.trainer.carry import carry_root
from torchbft.features.audit.trainer.opening import (
    RoundNotes,
    Transcript,
    decode_notes,
    header_limit,
    with_decays,
)
from torchbft.features.audit.trainer.snapshots import TensorSnapshot
from torchbft.primitives import wire
from torchbft.primitives.errors import DecodeError, StorageError
from torchbft.primitives.filemap import map_file
from torchbft.primitives.wire import Count, Wire
from torchbft.pytorch.links.base import RoundStart
from torchbft.pytorch.round.local_round import Contribution, LocalRound
from torchbft.storage.fsync import replace_file
from torchbft.tensors.decays import Decay
from torchbft.tensors.state import AgreedState

_log = logging.getLogger(__name__)


class OwnRecord(Wire, frozen=True):
    """What a member needs to repeat one of its rounds.

    Attributes:
        previous: The trace root of the round whose carry it began with. Empty if there was none.
        threads: torch's thread count, on which the bits of native arithmetic depend.
    """

    transcript: Transcript
    previous: bytes
    threads: Count


@dataclass(frozen=True)
class OwnRound:
    """The file of one round: the carry that it left, its record and, from version 3 on, notes."""

    record: OwnRecord
    carry: TensorSnapshot
    notes: RoundNotes = RoundNotes()  # noqa: RUF009  (it is frozen)


class OwnRounds:
    """A member's stored rounds.

    Their states are not kept. They are computed again in a dispute, which gives the same bits on
    the same machine.
    """

    def __init__(self, files: AuditFiles, steps: int) -> None:
        self._files = files
        self._steps = steps

    def save(self, number: int, own: OwnRound) -> None:
        """Store a round durably. An earlier attempt at it was never submitted, and is deleted."""

        def fill(path: Path) -> None:
            with path.open("wb") as file:
                writer = BundleWriter(file)
                writer.add_snapshot(own.carry)
                writer.add([wire.encode(own.record)])
                if own.notes != RoundNotes():
                    writer.add([wire.encode(own.notes)])
                writer.close()

        self._files.prune_own(lambda earlier, _: earlier != number)
        replace_file(self._files.own_path(number, own.record.transcript.root()), fill)

    def root_of(self, number: int) -> bytes:
        """Return the trace root of a stored round, or nothing."""
        return dict(self._files.own()).get(number, b"")

    def load(self, root: bytes) -> OwnRound:
        """Return the round with a trace root. Raises StorageError without it."""
        for number, known in self._files.own():
            if known != root:
                continue
            with suppress(OSError, DecodeError, ValueError):
                own = self._read(self._files.own_path(number, root))
                if _is_committed(own, root):
                    return own
        raise StorageError(
            f"this member's transcript {root.hex()[:16]}… is missing or damaged",
            where=str(self._files.directory("own")),
            code="transcript-lost",
        )

    def _read(self, path: Path) -> OwnRound:
        limit = header_limit(self._steps)
        tensors, header, *rest = read_sections(map_file(path))
        record = wire.decode(header, OwnRecord, limit=limit)
        carry = read_snapshot(tensors)
        notes = decode_notes(rest[0]) if rest else RoundNotes()
        return OwnRound(record, carry, notes)


def _is_committed(own: OwnRound, root: bytes) -> bool:
    """Whether a round's transcript and carry are those that a trace root commits to."""
    transcript = own.record.transcript
    left = carry_root(snapshots.digest(own.carry), own.notes.sketch)
    return transcript.root() == root and transcript.carry_root == left


class MemberRound(AuditedRound):
    """The member's own training. It takes its carry from, and stores each round in, ``own``.

    Attributes:
        own: The stored rounds, which only rank 0 uses.
        carries: Whether the run has carries.
    """

    own: OwnRounds
    carries: bool
    _previous = b""
    """The trace root of the round whose carry this one began with, if any."""
    _latest = b""
    """The trace root of the round whose carry is in ``carry``, if any."""

    def resume(self, state: AgreedState) -> None:
        """Continue from an agreed state. Unlike without audits, a restart loses no local state."""
        self.load(state)
        self._inner.resume(state, is_restored=True)

    def begin(self, start: RoundStart) -> None:
        """Begin a round from the carry of the last accepted update, or go on with a head start."""
        if self.weights.is_ahead:
            self.start = start
            self.ahead = self.steps_done
            LocalRound.begin(self, start)
            return
        self._previous = self.collectives.decide(lambda: self.own.root_of(start.last_accepted))
        self.begin_with(start, self.carried())

    def run_ahead(self, start: RoundStart | None = None) -> None:
        """Begin the next round from the carry that the last one has left."""
        assert start is not None, "the steps are seeded by their round"
        self._previous = self._latest
        self.begin_ahead(start, self.carried())

    def keeps_head_start(self, start: RoundStart) -> bool:
        """Only the carry of an accepted update can be shown to an auditor."""
        return start.last_accepted == start.round - 1 and bool(self._previous)

    def carried(self) -> TensorSnapshot:
        """Return this rank's part of the carry that the open round begins with."""
        carry: TensorSnapshot = {}
        if self.carries and self._previous:
            carry = self.collectives.scatter(self.collectives.read(self._read_carry))
        if not carry:
            self._previous = b""
        self._latest = b""
        self.carry = {}
        return carry

    def _read_carry(self) -> TensorSnapshot:
        """On rank 0: return the carry that ``_previous`` left, or nothing if it is unusable."""
        # In version 2, ``carry`` is not a copy, so its tensors may have changed since.
        is_held = self._previous == self._latest and self.run.format.has_bfloat16_carries
        try:
            carry = self.carry if is_held else self.own.load(self._previous).carry
        except StorageError as error:
            _log.warning("%s, so its residual and kept optimizer state restart at zero", error)
            return {}
        return {} if snapshots.has_nan(carry) else carry

    def finish(self) -> Contribution:
        """Return the round's contribution, once the member could answer an audit of it."""
        contribution = super().finish()
        transcript = self.transcript
        if transcript is None:
            return contribution
        record = OwnRecord(transcript, self._previous, torch.get_num_threads())
        notes = RoundNotes(self.ahead)
        if self.sketch:
            notes = RoundNotes(
                self.ahead,
                steps_root=transcript.steps_root(),
                digest=self.carry_digest,
                sketch=self.sketch,
            )
        own = OwnRound(record, self.carry, with_decays(notes, self.decays))

        def save() -> str:
            try:
                self.own.save(self._round, own)
            except (OSError, StorageError) as error:
                return f"cannot store the round's transcript: {error}"
            return ""

        fault = self.collectives.decide(save)
        if fault:
            return replace(contribution, fault=fault)
        self._latest = transcript.root()
        return contribution

    def _take_decays(self) -> tuple[Decay, ...]:
        self.decays = self.averages.finish()
        return self.decays

    @property
    def state(self) -> AgreedState:
        """The latest agreed state."""
        return self._state
