"""Inputs and apply effects of the all-reduce machine, beside those of ``primitives.effects``."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from torchbft.primitives.evidence import Evidence
from torchbft.primitives.ids import PeerId
from torchbft.protocols.allreduce.messages import CallSpec
from torchbft.protocols.allreduce.state import WindowKind


@dataclass(frozen=True, slots=True)
class BeginCall:
    """Input: the caller makes its call number ``call``. ``leaves``: digests of its parts in order;
    empty for who contributes nothing (a barrier, a broadcast by another)."""

    call: int
    spec: CallSpec
    leaves: bytes
    fit: tuple[bool, ...]
    """Of each own part: see ``PartStored``."""
    logical_part: int = 0


@dataclass(frozen=True, slots=True)
class CallTxReceived:
    """Input: a transaction came over the control channel. The ledger has it as well."""

    tx: bytes


@dataclass(frozen=True, slots=True)
class CallsAdvanced:
    """Input: the ledger moved; the state that the machine reads is new."""

    convicted: tuple[PeerId, ...] = ()


@dataclass(frozen=True, slots=True)
class PartStored:
    """Input: the part of this digest is held now. ``fit``: it may enter the result; a NaN in a sum
    may not. Every peer that looks at the same bytes says the same."""

    call: int
    digest: bytes
    fit: bool = True


@dataclass(frozen=True, slots=True)
class ReduceSlice:
    """Effect: work on a slice of which all rows are held. Ends with ``SliceReduced``.

    ``rows``: digests of the slice of each contribution in S, in order. ``kind``: *gram* wants the
    packed matrix, *result* the digest of the result, whose bytes the host then holds; for that
    ``matrices`` are those of all slices. See ``reduction``."""

    call: int
    kind: WindowKind
    part: int
    rows: tuple[bytes, ...]
    matrices: tuple[bytes, ...] = ()
    f: int = 0


@dataclass(frozen=True, slots=True)
class SliceReduced:
    """Input: what came of a ``ReduceSlice``."""

    order: ReduceSlice
    body: bytes


@dataclass(frozen=True, slots=True)
class SubmitCallTx:
    """Effect: hand this transaction to the ledger and to all members. Repeated until final."""

    tx: bytes


@dataclass(frozen=True, slots=True)
class FetchPart:
    """Effect: get the bytes of a part, whose length the spec gives, from any of these holders.
    Repeated when more holders are known. Ends with ``PartStored``, or with the call. ``seconds``: of
    the window in which they are needed."""

    call: int
    part: int
    digest: bytes
    holders: tuple[PeerId, ...]
    seconds: float


@dataclass(frozen=True, slots=True)
class CallAccusation:
    """Effect: evidence that ``evidence.check`` accepts; the accused is named."""

    evidence: Evidence


@dataclass(frozen=True, slots=True)
class CallSuspicion:
    """Effect: a peer sent what no honest one sends, but which proves nothing to others."""

    peer: PeerId
    reason: str


@dataclass(frozen=True, slots=True)
class CallDecided:
    """Effect: the call is over, and everything that its result is made of is held.

    ``leaves``: for each contribution that counts, in order, the digests of its parts; not in the
    sliced modes, where ``result`` has the digest of each slice of the result that is held.
    ``risk``: the probability that a lie of a reducer, if there was one, went unnoticed.
    ``disputed``: in the replicated mode, logical parts that are missing in the result, because too
    few replicas are equal. ``leaves`` then has one member for each other part, in order of parts.
    ``excluded``: everybody else, and why. ``failure``: why there is no result, or empty.
    """

    call: int
    accepted: tuple[PeerId, ...] = ()
    leaves: Mapping[PeerId, tuple[bytes, ...]] = field(default_factory=dict)
    excluded: Mapping[PeerId, str] = field(default_factory=dict)
    failure: str = ""
    result: Mapping[int, bytes] = field(default_factory=dict)
    risk: float = 0.0
    disputed: tuple[int, ...] = ()
    reveals: Mapping[PeerId, bytes] = field(default_factory=dict)
    """Signed, of those in ``leaves``: they show a third party who contributed what."""


Input = BeginCall | CallTxReceived | CallsAdvanced | PartStored | SliceReduced
