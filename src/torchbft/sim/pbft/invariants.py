"""Safety invariants of PBFT, one checker each, evaluated outside the code under test.

A checker observes what honest peers send and finalize. It implements quorums and conflicts
independently, sharing only the wire format and signature verification with the protocol. The
invariants of training rounds are in ``sim/round/invariants.py``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from torchbft.primitives.digests import sha256
from torchbft.primitives.effects import Effect
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.ids import Height, PeerId, View
from torchbft.primitives.wire import encode
from torchbft.protocols.pbft.messages import (
    BlockBatch,
    FinalizedBlock,
    Proposal,
    Timeout,
    Vote,
    VoteKind,
    decode_finalized,
    decode_message,
    vote_is_signed,
)
from torchbft.protocols.round.ledger.messages import ParsedTx
from torchbft.protocols.round.ledger.state import RoundMember
from torchbft.sim.runtime.validator_history import quorum_power, voting_power


class Checker:
    """Base class of the checkers. Subclasses override the hooks that they need.

    Attributes:
        violations: One line per violation, naming the peer and the broken invariant.
    """

    def __init__(self) -> None:
        self.violations: list[str] = []

    def on_effect(self, peer: PeerId, effect: Effect) -> None:
        """Observe an effect of an honest peer other than a write or a send."""

    def on_message(self, peer: PeerId, message: object) -> None:
        """Observe a decoded message that an honest peer sends."""

    def on_start(self, peer: PeerId) -> None:
        """Observe an honest peer starting or restarting."""

    def on_block(self, peer: PeerId, finalized: FinalizedBlock) -> None:
        """Observe a finalized block becoming durable at an honest peer.

        Before that, a crash can erase it together with the peer's own unsent vote for it. It then
        never had a quorum, and another block may take its height.
        """

    def on_statement(self, peer: PeerId, statement: ParsedTx) -> None:
        """Observe an honest peer persisting a round statement, its own or one that it relays."""

    def on_state(self, peer: PeerId, height: Height, digest: bytes) -> None:
        """Observe the digest of an honest peer's application state after a height."""

    def on_receive(self, peer: PeerId, message: object) -> None:
        """Observe a decoded message just before an honest peer receives it."""


class OneBlockPerHeight(Checker):
    """No two honest peers finalize different blocks at one height."""

    def __init__(self) -> None:
        super().__init__()
        self.blocks: dict[Height, bytes] = {}

    def on_block(self, peer: PeerId, finalized: FinalizedBlock) -> None:
        """Compare the block with the first one seen at its height."""
        height = finalized.block.height
        digest = sha256("checker/block", encode(finalized.block))
        if self.blocks.setdefault(height, digest) != digest:
            self.violations.append(f"{peer} finalized another block at height {height}")


class HeightsInOrder(Checker):
    """Between restarts, a peer finalizes each height once and in order."""

    def __init__(self) -> None:
        super().__init__()
        self._last: dict[PeerId, Height] = {}

    def on_start(self, peer: PeerId) -> None:
        """Forget the peer's last height, since a crash may have lost unsynced blocks."""
        self._last.pop(peer, None)

    def on_block(self, peer: PeerId, finalized: FinalizedBlock) -> None:
        """Check that the block follows the peer's previous one."""
        last, height = self._last.get(peer), finalized.block.height
        if last is not None and height != last + 1:
            self.violations.append(f"{peer} finalized {height} after {last}")
        self._last[peer] = height


class OneVotePerSlot(Checker):
    """An honest peer never signs two different votes for one slot, even across restarts.

    Nor does it sign a timeout that hides a prepare certificate on which it voted to finalize.
    """

    def __init__(self) -> None:
        super().__init__()
        self._signed: dict[tuple[PeerId, Height, VoteKind, int], tuple[bytes, int]] = {}
        self._finalized_in: dict[tuple[PeerId, Height], int] = {}

    def on_message(self, peer: PeerId, message: object) -> None:
        """Compare a peer's own vote with its earlier ones."""
        vote = message.vote if isinstance(message, Proposal | Timeout) else message
        if not isinstance(vote, Vote) or vote.author != peer:
            return
        slot = (peer, vote.height, vote.kind, vote.view)
        content = (vote.digest, vote.high)
        if self._signed.setdefault(slot, content) != content:
            self.violations.append(f"{peer} signed twice: {vote.kind.name} {slot[1]}/{slot[3]}")
        self._check_lock(peer, vote)

    def _check_lock(self, peer: PeerId, vote: Vote) -> None:
        key = (peer, vote.height)
        locked = self._finalized_in.get(key, -1)
        if vote.kind is VoteKind.FINALIZE:
            self._finalized_in[key] = max(locked, vote.view)
        elif vote.kind is VoteKind.TIME_OUT and locked >= 0 and vote.high <= min(locked, vote.view):
            self.violations.append(f"{peer} hid its certificate of {vote.height}/{locked}")


class CertificatesAreValid(Checker):
    """Every block that an honest peer serves is signed by n−f of its height's voting power.

    ``validators`` returns the validators of a height, sorted by name.
    """

    def __init__(self, run_id: bytes, validators: Callable[[int], Sequence[RoundMember]]) -> None:
        super().__init__()
        self._run_id, self._validators = run_id, validators

    def on_message(self, peer: PeerId, message: object) -> None:
        """Check each block of a catch-up response."""
        if isinstance(message, BlockBatch):
            for encoded in message.blocks:
                self.check(peer, decode_finalized(encoded))

    def check(self, peer: PeerId, finalized: FinalizedBlock) -> None:
        """Check a block that this peer has finalized."""
        certificate = finalized.certificate
        members, valid = self._validators(certificate.height), set()
        for index, signature in zip(certificate.signers, certificate.signatures, strict=True):
            slot = (VoteKind.FINALIZE, certificate.height, certificate.view)
            member = members[index] if index < len(members) else None
            name = member.name if member else ""
            vote = Vote(*slot, View(0), certificate.digest, name, signature)
            if member and vote_is_signed(member.voting, self._run_id, vote):
                valid.add(name)
        digest = sha256("ledger/block", encode(finalized.block))
        has_invalid = len(certificate.signers) > len(valid)
        has_quorum = voting_power(members, valid) >= quorum_power(members)
        if has_invalid or not has_quorum or digest != certificate.digest:
            height = finalized.block.height
            self.violations.append(f"{peer} holds a bad certificate at height {height}")


class OneApplicationState(Checker):
    """All honest applications are in the same state after each height."""

    def __init__(self) -> None:
        super().__init__()
        self._digests: dict[Height, bytes] = {}

    def on_state(self, peer: PeerId, height: Height, digest: bytes) -> None:
        """Compare the digest with the first one seen at its height."""
        if self._digests.setdefault(height, digest) != digest:
            self.violations.append(f"{peer} has another state after height {height}")


def try_decode_message(message: bytes) -> object:
    """Decode a PBFT message, or return None if it is malformed."""
    try:
        return decode_message(message)
    except DecodeError:
        return None
