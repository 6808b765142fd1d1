"""The checkpoints that a member keeps for anchoring, and the validators' signatures on them.

Checkpoints are cumulative, so only the newest matters, with one exception: the contract must be
led through changes of the validators, since it trusts only those that it knows. A member therefore
keeps the newest few checkpoints and every one that changes the validators.

Signatures arrive over authenticated connections and are filed under their sender, so a Byzantine
member can spoil only its own. They are verified when they are needed, off the node's event loop.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Annotated

from eth_keys.datatypes import PrivateKey
from msgspec import Meta
from msgspec.structs import replace

from torchbft.features.chain.contract.encoding import (
    Checkpoint,
    Deployment,
    Header,
    recover,
    sign,
    split_signatures,
)
from torchbft.features.credit.ledger.bridge import Settlement
from torchbft.primitives.errors import DecodeError, StorageError
from torchbft.primitives.wire import Count, Name, Wire, decode, encode
from torchbft.storage.atomic_file import MAX_VALUE_BYTES, load_value, save_value

CHECKPOINTS_FILE = "anchors.state"
RECENT = 8
"""How many of the newest checkpoints are kept, so that validators at different speeds overlap."""
MAX_VOTES = 64
"""Signatures per message."""

Signature65 = Annotated[bytes, Meta(min_length=65, max_length=65)]


class CheckpointVotes(Wire, frozen=True):
    """Control message: the sender's signatures, each with the number of its checkpoint."""

    votes: Annotated[tuple[tuple[Count, Signature65], ...], Meta(max_length=MAX_VOTES)]


class SignedSettlement(Wire, frozen=True):
    """A settlement and the unverified signatures on its checkpoint, by sender.

    Attributes:
        is_handover: Whether its validators differ from those of the settlement before it.
    """

    settlement: Settlement
    is_handover: bool
    signatures: tuple[tuple[Name, Signature65], ...] = ()

    def signers(self, deployment: Deployment) -> Iterator[tuple[bytes, bytes]]:
        """Yield the address and signature of each signer, verifying one at a time."""
        digest = deployment.digest(Checkpoint.of(self.settlement).header)
        for _, signature in self.signatures:
            if (address := recover(digest, signature)) is not None:
                yield address, signature


class SignaturePool:
    """Signs this member's checkpoints and collects the signatures of the others. Does no I/O.

    Args:
        deployment: The run's contract.
        me: This member's name.
        key: Its chain key, if any. It signs from the time at which it becomes a validator.
        saved: The value of ``kept`` before a restart.
    """

    def __init__(
        self,
        deployment: Deployment,
        me: str,
        key: PrivateKey | None,
        saved: Iterable[SignedSettlement],
    ) -> None:
        self._deployment, self._me, self._key = deployment, me, key
        self._kept = {one.settlement.number: one for one in saved}
        self._early: dict[str, dict[int, bytes]] = {}

    @property
    def kept(self) -> tuple[SignedSettlement, ...]:
        """The checkpoints, oldest first."""
        return tuple(self._kept.values())

    def add(self, settlement: Settlement) -> bool:
        """Keep and sign a settlement of the ledger, and return whether it was new.

        Numbers only increase, so two settlements with one number are never both signed.
        """
        number, newest = settlement.number, max(self._kept, default=0)
        if number <= newest:
            return False
        checkpoint = Checkpoint.of(settlement)
        before = self._deployment.validators
        if newest:
            before = sorted((s.address, s.power) for s in self._kept[newest].settlement.validators)
        has_signed = any(self._me in dict(one.signatures) for one in self._kept.values())
        self._kept[number] = SignedSettlement(settlement, checkpoint.validators != before)
        signers, key = dict((*before, *checkpoint.validators)), self._key
        if key is not None and (has_signed or key.public_key.to_canonical_address() in signers):
            digest = self._deployment.digest(checkpoint.header)
            self._file(self._me, number, sign(digest, key))
        for sender, votes in self._early.items():
            if number in votes:
                self._file(sender, number, votes.pop(number))
        for old in list(self._kept)[:-RECENT]:
            if not self._kept[old].is_handover:
                del self._kept[old]
        return True

    def receive(self, sender: str, message: bytes) -> None:
        """File a member's signatures. Raises DecodeError if the message is malformed."""
        newest, early = max(self._kept, default=0), self._early.pop(sender, {})
        for number, signature in decode(message, CheckpointVotes, limit=80 * MAX_VOTES).votes:
            if number in self._kept:
                self._file(sender, number, signature)
            elif number > newest:
                early[number] = signature
        waiting = [vote for vote in early.items() if vote[0] > newest]
        self._early[sender] = dict(waiting[-MAX_VOTES:])

    def messages(self, after: int = 0) -> list[bytes]:
        """Return this member's signatures on the checkpoints with a higher number, to send."""
        votes = [
            (number, signature)
            for number, one in self._kept.items()
            if number > after and (signature := dict(one.signatures).get(self._me))
        ]
        starts = range(0, len(votes), MAX_VOTES)
        return [encode(CheckpointVotes(tuple(votes[i : i + MAX_VOTES]))) for i in starts]

    def _file(self, sender: str, number: int, signature: bytes) -> None:
        one = self._kept[number]
        if sender not in dict(one.signatures):
            self._kept[number] = replace(one, signatures=(*one.signatures, (sender, signature)))


def newest_certified(
    deployment: Deployment,
    kept: Iterable[SignedSettlement],
    after: int,
    power: Mapping[bytes, int],
    quorum: int,
) -> tuple[Checkpoint, list[bytes]] | None:
    """Return the newest checkpoint that the contract would accept, or None.

    Args:
        deployment: The run's contract.
        kept: The candidates.
        after: The number of the checkpoint that is anchored.
        power: The contract's validators.
        quorum: The power that must have signed.

    Returns:
        The checkpoint, and the signatures of a quorum in order of address.
    """
    for one in sorted(kept, key=lambda one: -one.settlement.number):
        if one.settlement.number <= after:
            break
        valid: dict[bytes, bytes] = {}
        for address, signature in one.signers(deployment):
            if address in power:
                valid[address] = signature
            if sum(power[signer] for signer in valid) >= quorum:
                return Checkpoint.of(one.settlement), [valid[signer] for signer in sorted(valid)]
    return None


def find_conflicts(
    deployment: Deployment, kept: Iterable[SignedSettlement]
) -> dict[bytes, tuple[object, ...]]:
    """Return the arguments of the contract's ``slash`` for each address that signed twice."""
    seen: dict[tuple[bytes, int], tuple[Header, object]] = {}
    proofs: dict[bytes, tuple[object, ...]] = {}
    for one in kept:
        header = Checkpoint.of(one.settlement).header
        for address, signature in one.signers(deployment):
            signed = (header, split_signatures([signature])[0])
            first = seen.setdefault((address, header.number), signed)
            if first[0] != header:
                proofs[address] = (*first, *signed)
    return proofs


def save_checkpoints(folder: Path, run_id: bytes, kept: tuple[SignedSettlement, ...]) -> None:
    """Store checkpoints durably in a peer directory. Raises StorageError."""
    save_value(folder / CHECKPOINTS_FILE, encode((run_id, kept)))


def load_checkpoints(folder: Path, run_id: bytes) -> tuple[SignedSettlement, ...]:
    """Return the checkpoints of this run in a peer directory. Raises StorageError."""
    path, hint = folder / CHECKPOINTS_FILE, "remove it; the validators send their signatures again"
    if (saved := load_value(path, hint)) is None:
        return ()
    try:
        run, kept = decode(saved, tuple[bytes, tuple[SignedSettlement, ...]], limit=MAX_VALUE_BYTES)
    except DecodeError as error:
        raise StorageError(error.what, where=str(path), hint=hint, code="corrupt-file") from None
    return kept if run == run_id else ()
