"""Inputs and effects of ``CollectivePeer``, in addition to those in ``primitives.effects``."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from torchbft.distributed.allreduce.messages import CallSpec
from torchbft.distributed.allreduce.state import WindowKind
from torchbft.primitives.digests import Buffer
from torchbft.primitives.evidence import Evidence
from torchbft.primitives.ids import PeerId

# The unanimous path


class StartCall(NamedTuple):
    """Input: the local caller makes a collective call. Calls start in order.

    Attributes:
        data: The bytes of its tensor, if it contributes one. They must not change during the call.
        seconds: How long to wait for the others to make the call, which fails without a quorum by
            then. With None, wait for one window, and for a quorum without limit.
    """

    call: int
    spec: CallSpec
    data: Buffer | None
    seconds: float | None = None


DirectMessage = tuple[PeerId, bytes, Buffer]
"""The receiver, the label and the data."""


class Transmit(NamedTuple):
    """Effect: send messages over private, authenticated links."""

    messages: Sequence[DirectMessage]


class Delivered(NamedTuple):
    """Input: a message that another member has transmitted."""

    sender: PeerId
    label: bytes
    data: Buffer


class LinksChanged(NamedTuple):
    """Input: the members to which this one has no link, and those for which it no longer waits."""

    down: frozenset[PeerId]
    away: frozenset[PeerId] = frozenset()


class Compute(NamedTuple):
    """Effect: call a pure function, which takes too long to delay messages, and reply."""

    call: int
    function: Callable[[], object]


class Computed(NamedTuple):
    """Input: the host's answer to a ``Compute``."""

    call: int
    value: object


class CallAgreed(NamedTuple):
    """Effect: the call is over. ``parts`` are all tensors in order, or the result's slices."""

    call: int
    parts: Sequence[Buffer]


class Attempt(NamedTuple):
    """What a member has done on the unanimous path, before a call went to the ledger.

    Attributes:
        began_at: When the call was made, if that was earlier.
        seconds: As in ``StartCall``.
        vote: See ``CallCommitment``.
        echo: See ``CallCommitment``.
        has_returned: The caller has its result, so the member only reports its vote.
    """

    began_at: float | None = None
    seconds: float | None = None
    vote: bytes | None = None
    echo: bytes = b""
    has_returned: bool = False


@dataclass(frozen=True, slots=True)
class FallBack:
    """Effect: keep and serve these parts, by digest, and reply with ``BeginCall``, in order."""

    call: int
    attempt: Attempt
    parts: Mapping[bytes, Buffer] = field(default_factory=dict)


# The ledger's path


@dataclass(frozen=True, slots=True)
class BeginCall:
    """Input: the host is ready to serve its tensor for a call on the ledger.

    Attributes:
        call: The sequence number of the call.
        spec: The operation.
        leaves: The concatenated digests of the local parts. Empty if this member contributes
            nothing, as in a barrier or another member's broadcast.
        valid: For each local part, whether it may enter the result (see ``PartStored``).
        attempt: As in ``FallBack``.
    """

    call: int
    spec: CallSpec
    leaves: bytes
    valid: tuple[bool, ...]
    attempt: Attempt = field(default_factory=Attempt)


@dataclass(frozen=True, slots=True)
class CallTxReceived:
    """Input: another member gossiped a transaction. The mempool receives it too."""

    tx: bytes


@dataclass(frozen=True, slots=True)
class CallsAdvanced:
    """Input: a block was executed. ``convicted`` lists the members that it proved faulty."""

    convicted: tuple[PeerId, ...] = ()


@dataclass(frozen=True, slots=True)
class PartStored:
    """Input: the host now holds the part with this digest.

    ``is_valid`` is false if the part must not enter the result, such as a NaN in a sum. It depends
    only on the bytes and the operation, so all members agree on it.
    """

    call: int
    digest: bytes
    is_valid: bool = True


@dataclass(frozen=True, slots=True)
class ReduceSlice:
    """Effect: compute one slice with ``reduction.compute_slice`` and reply with ``SliceReduced``.

    Attributes:
        kind: ``GRAM`` asks for the packed Gram matrix. ``RESULT`` asks for the digest of the result
            slice, which the host must then keep and serve.
        rows: The digests of this slice of each accepted contribution, in order. All are stored.
        matrices: For ``RESULT``, the packed Gram matrices of all slices.
        f: For ``RESULT``, how many of the rows may be Byzantine.
    """

    call: int
    kind: WindowKind
    part: int
    rows: tuple[bytes, ...]
    matrices: tuple[bytes, ...] = ()
    f: int = 0


@dataclass(frozen=True, slots=True)
class SliceReduced:
    """Input: the host's answer to a ``ReduceSlice``."""

    order: ReduceSlice
    body: bytes


@dataclass(frozen=True, slots=True)
class SubmitCallTx:
    """Effect: give a transaction to the local mempool and all members. Repeated until final."""

    tx: bytes


@dataclass(frozen=True, slots=True)
class FetchPart:
    """Effect: fetch a part from any of these holders, then report ``PartStored``.

    The call's spec determines the part's length. The effect is repeated when more holders become
    known, and lapses when the call ends. ``seconds`` is the length of the window that needs the
    part.
    """

    call: int
    part: int
    digest: bytes
    holders: tuple[PeerId, ...]
    seconds: float


@dataclass(frozen=True, slots=True)
class CallAccusation:
    """Effect: evidence against a member, which anyone with the group's keys can verify."""

    evidence: Evidence


@dataclass(frozen=True, slots=True)
class CallSuspicion:
    """Effect: a peer sent something that no honest peer sends, but this cannot be proved."""

    peer: PeerId
    reason: str


@dataclass(frozen=True, slots=True)
class CallDecided:
    """Effect: the call is over, and the host holds everything that the result consists of.

    Attributes:
        accepted: The members whose contributions count.
        leaves: The part digests of each contribution to combine, in order. Empty in the sliced
            modes.
        excluded: The reason for each member whose contribution does not count.
        failure: Why there is no result, or empty on success.
        result: Sliced modes: the digest of each result slice that this member receives.
        risk: The probability that an incorrect slice, if there is one, went undetected.
        reveals: The signed reveals behind ``leaves``, which prove who contributed what.
    """

    call: int
    accepted: tuple[PeerId, ...] = ()
    leaves: Mapping[PeerId, tuple[bytes, ...]] = field(default_factory=dict)
    excluded: Mapping[PeerId, str] = field(default_factory=dict)
    failure: str = ""
    result: Mapping[int, bytes] = field(default_factory=dict)
    risk: float = 0.0
    reveals: Mapping[PeerId, bytes] = field(default_factory=dict)


Input = BeginCall | CallTxReceived | CallsAdvanced | PartStored | SliceReduced
