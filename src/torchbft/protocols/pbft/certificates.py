"""Validator sets, certificates and double-vote evidence.

All checks are pure functions, so a third party can repeat them offline.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from torchbft.primitives.abci import ValidatorUpdate
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import DecodeError, PreconditionError
from torchbft.primitives.evidence import Evidence, Fault
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import Height, PeerId, View
from torchbft.primitives.wire import WIRE_VERSION, decode, encode
from torchbft.protocols.pbft.messages import (
    MAX_VALIDATORS,
    NO_DIGEST,
    Certificate,
    FinalizedBlock,
    PbftBlock,
    SignedVote,
    Timeout,
    TimeoutCertificate,
    Vote,
    VoteKind,
    block_digest,
    vote_is_signed,
)
from torchbft.protocols.pbft.safety import are_conflicting


@dataclass(frozen=True, slots=True, order=True)
class Validator:
    """A validator's name, 32-byte Ed25519 voting key and voting power (at least 1)."""

    name: PeerId
    public: bytes
    power: int = 1


class ValidatorSet:
    """The validators of a height, sorted by name. Quorums are counted in voting power.

    Args:
        validators: The members, with distinct names and keys.
        faults: Overrides the quorum rule, so that the simulator can show that a wrong quorum is
            detected. Only the default is safe.
    """

    def __init__(self, validators: Iterable[Validator], faults: FaultModel | None = None) -> None:
        self.validators = tuple(sorted(validators))
        self.names = tuple(v.name for v in self.validators)
        self.publics = {v.name: v.public for v in self.validators}
        self.powers = {v.name: v.power for v in self.validators}
        count = len(self.validators)
        if count != len(self.publics) or count != len(set(self.publics.values())):
            what = f"validator names and keys must be distinct, got {', '.join(self.names)}"
            raise PreconditionError(what, code="invalid-validator-set")
        if count > MAX_VALIDATORS or any(v.power < 1 for v in self.validators):
            what = f"expected 1 to {MAX_VALIDATORS} validators with power >= 1, got {self.powers}"
            raise PreconditionError(what, code="invalid-validator-set")
        self.faults = faults or FaultModel(sum(self.powers.values()))
        fields = [(v.name, v.public, v.power) for v in self.validators]
        self.digest = sha256("ledger/validators", encode(fields))

    def __repr__(self) -> str:
        return f"ValidatorSet({', '.join(self.names)}; quorum {self.faults.quorum})"

    def power_of(self, names: Iterable[str]) -> int:
        """Return the total voting power of these names. Unknown names have none."""
        return sum(self.powers.get(PeerId(name), 0) for name in names)

    def is_quorum(self, names: Iterable[str]) -> bool:
        """Return whether these validators together hold at least n−f of the voting power."""
        return self.power_of(names) >= self.faults.quorum

    def updated(
        self, updates: Sequence[ValidatorUpdate], names: Mapping[bytes, PeerId]
    ) -> ValidatorSet:
        """Return the set after an application's updates. ``names`` maps new keys to peer names."""
        if not updates:
            return self
        by_key = {v.public: v for v in self.validators}
        for update in updates:
            known = by_key.pop(update.public, None)
            if update.power > 0:
                fallback = PeerId("key-" + update.public.hex()[:28])
                name = known.name if known else names.get(update.public, fallback)
                by_key[update.public] = Validator(name, update.public, update.power)
        return ValidatorSet(by_key.values())


def make_certificate(votes: Mapping[PeerId, Vote], validators: ValidatorSet) -> Certificate:
    """Build a certificate from a quorum of verified, matching votes."""
    signers, ordered = _in_set_order(votes, validators)
    first, signatures = ordered[0], tuple(vote.signature for vote in ordered)
    return Certificate(first.kind, first.height, first.view, first.digest, signers, signatures)


def make_timeout_certificate(
    votes: Mapping[PeerId, Vote], validators: ValidatorSet, high: Certificate | None
) -> TimeoutCertificate:
    """Build a certificate from a quorum of verified timeouts.

    ``high`` must be a prepare certificate at least as high as any that the timeouts refer to.
    """
    signers, ordered = _in_set_order(votes, validators)
    highs, signatures = tuple(v.high for v in ordered), tuple(v.signature for v in ordered)
    return TimeoutCertificate(ordered[0].height, ordered[0].view, signers, highs, signatures, high)


def _in_set_order(
    votes: Mapping[PeerId, Vote], validators: ValidatorSet
) -> tuple[tuple[int, ...], list[Vote]]:
    signers = tuple(i for i, name in enumerate(validators.names) if name in votes)
    return signers, [votes[validators.names[i]] for i in signers]


def _signers_error(signers: Sequence[int], validators: ValidatorSet) -> str | None:
    if any(a >= b for a, b in pairwise(signers)):
        return "signers are not in increasing order"
    if signers and signers[-1] >= len(validators.names):
        return "a signer is not a validator"
    if not validators.is_quorum(validators.names[i] for i in signers):
        return "signers hold less than a quorum"
    return None


def _signature_error(votes: Iterable[Vote], validators: ValidatorSet, run_id: bytes) -> str | None:
    for vote in votes:
        if not vote_is_signed(validators.publics[PeerId(vote.author)], run_id, vote):
            return f"invalid signature from {vote.author}"
    return None


def certificate_error(
    certificate: Certificate, kind: VoteKind, validators: ValidatorSet, run_id: bytes
) -> str | None:
    """Return why this is not a valid certificate of the given kind, or None."""
    if certificate.kind is not kind:
        return f"expected a {kind.name} certificate"
    if len(certificate.signers) != len(certificate.signatures):
        return "signers and signatures differ in number"
    error = _signers_error(certificate.signers, validators)
    return error or _signature_error(votes_of(certificate, validators), validators, run_id)


def votes_of(certificate: Certificate, validators: ValidatorSet) -> list[Vote]:
    """Return the votes in a certificate."""
    c = certificate
    return [
        Vote(c.kind, c.height, c.view, View(0), c.digest, validators.names[i], signature)
        for i, signature in zip(c.signers, c.signatures, strict=True)
    ]


def timeouts_of(certificate: TimeoutCertificate, validators: ValidatorSet) -> list[Vote]:
    """Return the timeout votes in a timeout certificate."""
    c = certificate
    return [
        Vote(VoteKind.TIME_OUT, c.height, c.view, high, NO_DIGEST, validators.names[i], signature)
        for i, high, signature in zip(c.signers, c.highs, c.signatures, strict=True)
    ]


def lock_error(
    message: Timeout | TimeoutCertificate, validators: ValidatorSet, run_id: bytes
) -> str | None:
    """Return why a message lacks a valid prepare certificate as high as it claims, or None."""
    timeout = message.vote if isinstance(message, Timeout) else message
    high = timeout.high if isinstance(timeout, Vote) else max(timeout.highs)
    if (prepared := message.prepared) is None:
        return None if high == 0 else "the prepare certificate that it refers to is missing"
    if prepared.height != timeout.height or not high <= prepared.view + 1 <= timeout.view + 1:
        return "its prepare certificate is for the wrong view or height"
    return certificate_error(prepared, VoteKind.PREPARE, validators, run_id)


def timeout_certificate_error(
    certificate: TimeoutCertificate, validators: ValidatorSet, run_id: bytes
) -> str | None:
    """Return why a timeout certificate, or the prepare certificate in it, is invalid, or None."""
    c = certificate
    if not len(c.signers) == len(c.signatures) == len(c.highs):
        return "signers, highs and signatures differ in number"
    error = _signers_error(c.signers, validators) or lock_error(c, validators, run_id)
    return error or _signature_error(timeouts_of(c, validators), validators, run_id)


def block_error(block: PbftBlock, run_id: bytes, height: Height) -> str | None:
    """Return why a block does not belong to this run and height, or None."""
    if block.version != WIRE_VERSION or block.run_id != run_id:
        return "wrong run id or wire version"
    return None if block.height == height else f"expected height {height}, got {block.height}"


def finalized_block_error(
    finalized: FinalizedBlock, validators: ValidatorSet, run_id: bytes
) -> str | None:
    """Return why a block's certificate does not prove it final, or None.

    ``validators`` must be the set of the block's height. Checking ``previous`` and ``app_hash``
    requires the preceding blocks and is left to the caller.
    """
    block, certificate = finalized.block, finalized.certificate
    if error := block_error(block, run_id, certificate.height):
        return error
    if certificate.digest != block_digest(block):
        return "the certificate is for another block"
    return certificate_error(certificate, VoteKind.FINALIZE, validators, run_id)


def double_vote_evidence(run_id: bytes, first: Vote, second: Vote) -> Evidence:
    """Build evidence from two conflicting votes. The result does not depend on their order."""
    statements = sorted(encode(SignedVote(run_id, vote)) for vote in (first, second))
    return Evidence(Fault.DOUBLE_VOTE, first.author, first.height, tuple(statements))


def is_double_vote_proof(evidence: Evidence, public: bytes, run_id: bytes | None = None) -> bool:
    """Return whether the evidence proves that this key signed two conflicting votes. Never raises.

    If ``run_id`` is None, any run is accepted as long as both votes belong to it.
    """
    if evidence.fault != Fault.DOUBLE_VOTE or len(evidence.statements) != 2:
        return False
    try:
        first, second = (decode(data, SignedVote) for data in evidence.statements)
    except DecodeError:
        return False
    if first.run_id != second.run_id or run_id not in (None, first.run_id):
        return False
    named = first.vote.author == evidence.accused and first.vote.height == evidence.round
    return (
        named
        and are_conflicting(first.vote, second.vote)
        and all(vote_is_signed(public, s.run_id, s.vote) for s in (first, second))
    )


def find_fork_evidence(
    first: FinalizedBlock,
    second: FinalizedBlock,
    timeouts: Sequence[TimeoutCertificate],
    validators: ValidatorSet,
    run_id: bytes,
) -> list[Evidence]:
    """Extract evidence against at least f+1 voting power from two finalized blocks at one height.

    Two certificates from the same view suffice, because quorums intersect in f+1. For views v < w,
    ``timeouts`` must hold the timeout certificates from view v on, which the proposals in the
    ``votes`` log carry. They expose validators that voted to finalize in v and then hid the prepare
    certificate (Sheng, Wang, Nayak, Kannan and Viswanath 2021, on forensic support for PBFT).
    """
    votes = [v for f in (first, second) for v in votes_of(f.certificate, validators)]
    votes += [v for t in timeouts for v in timeouts_of(t, validators)]
    prepared = [t.prepared for t in timeouts if t.prepared is not None]
    votes += [v for certificate in prepared for v in votes_of(certificate, validators)]
    found: dict[str, Evidence] = {}
    for i, one in enumerate(votes):
        other = next((o for o in votes[i + 1 :] if are_conflicting(one, o)), None)
        if other is not None and one.author not in found:
            found[one.author] = double_vote_evidence(run_id, one, other)
    return [found[name] for name in sorted(found)]
