"""Merge the block logs of a run's members into one chain, checking every certificate."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar, Protocol

from torchbft.primitives.abci import FinalizeResult, Misbehaviour
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.ids import Height
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.pbft.certificates import (
    finalized_block_error,
    find_fork_evidence,
    timeout_certificate_error,
)
from torchbft.protocols.pbft.messages import (
    FinalizedBlock,
    TimeoutCertificate,
    block_digest,
    decode_finalized,
)
from torchbft.protocols.pbft.state import GENESIS_DIGEST
from torchbft.protocols.round.ledger.application import RoundApplication
from torchbft.verify.findings import (
    FORK,
    Findings,
)
from torchbft.verify.logs import LogRecord, log_records
from torchbft.verify.validator_sets import ValidatorSets


class MergedChain(Protocol):
    """The blocks of all peers' logs merged into one chain, for either consensus engine.

    Call ``add`` for each log, then ``begin``, then the other methods in order of height.

    Attributes:
        log_name: The file of a peer directory that holds its blocks.
        convicted: The members that the chain proves to have double-signed.
        places: For each height that some log holds, where its block was found.
    """

    log_name: ClassVar[str]
    convicted: set[str]
    places: dict[int, str]

    def add(self, records: Sequence[LogRecord]) -> None:
        """Check one peer's block log and merge it, reporting conflicts with the others."""

    def begin(self, application: RoundApplication) -> None:
        """Start the replay with an application at genesis."""

    def block_error(self, height: int) -> str | None:
        """Return why a block does not follow from the previous one and its result, or None."""

    def txs(self, height: int) -> Sequence[bytes]:
        """Return a block's transactions."""

    def misbehaviour(self, height: int) -> Sequence[Misbehaviour]:
        """Return the double votes that the engine reported to the application with a block."""

    def on_applied(self, height: int, result: FinalizeResult) -> None:
        """Take note of the application's result for a block."""

    def forget(self, height: int) -> None:
        """Release a block. The last one applied must stay."""

    def head(self) -> str:
        """Return the value of ``--head`` for the last block, or an empty string."""


@dataclass(slots=True)
class PbftChain:
    """The ``MergedChain`` of the embedded PBFT ledger."""

    log_name: ClassVar[str] = "blocks.log"

    run_id: bytes
    sets: ValidatorSets
    findings: Findings
    blocks: dict[int, FinalizedBlock] = field(default_factory=dict)
    places: dict[int, str] = field(default_factory=dict)
    conflicts: list[tuple[FinalizedBlock, FinalizedBlock, str]] = field(default_factory=list)
    convicted: set[str] = field(default_factory=set)
    app_hash: bytes = b""
    _checked_with: dict[int, bytes] = field(default_factory=dict)
    """By height, the digest of the validator set that its certificate was checked with. A log that
    lacks its first blocks is checked with the newest known set, and again during the replay.
    """

    def head(self) -> str:
        """Return an empty string: this ledger has no state sync from a trusted block."""
        return ""

    def add(self, records: Sequence[LogRecord]) -> None:
        """Check one peer's log up to its first invalid block, and merge it."""
        before: FinalizedBlock | None = None
        for record in records:
            try:
                finalized = decode_finalized(record.data)
            except DecodeError as error:
                self.findings.problem(record.place, f"not a finalized block: {error.what}")
                return
            reason = self._record_error(finalized, before)
            if reason:
                self.findings.problem(record.place, reason)
                return
            self.findings.count("certificates")
            self.findings.count("certificate signatures", len(finalized.certificate.signers))
            self._compare(finalized, record.place)
            before = finalized

    def _record_error(self, finalized: FinalizedBlock, before: FinalizedBlock | None) -> str | None:
        reason = finalized_block_error(finalized, self.sets.at(finalized.block.height), self.run_id)
        if reason:
            return f"block {finalized.block.height}: {reason}"
        if before is None:
            return None
        if finalized.block.height != before.block.height + 1:
            return f"block {finalized.block.height} comes after block {before.block.height}"
        follows = finalized.block.previous == block_digest(before.block)
        return (
            None if follows else f"block {finalized.block.height} does not follow the previous one"
        )

    def _compare(self, finalized: FinalizedBlock, place: str) -> None:
        height = finalized.block.height
        known = self.blocks.setdefault(height, finalized)
        self.places.setdefault(height, place)
        if known is finalized:
            self._checked_with[height] = self.sets.at(height).digest
            self.sets.follow(finalized.block)
        elif block_digest(known.block) != block_digest(finalized.block):
            self.conflicts.append((known, finalized, place))

    def convict(self, timeouts: Sequence[TimeoutCertificate]) -> None:
        """Report every fork, and convict the validators that the certificates prove to be guilty.

        Args:
            timeouts: Timeout certificates from the vote logs, which link conflicting views.
        """
        for known, other, place in self.conflicts:
            height = known.block.height
            validators = self.sets.at(height)
            held = [  # a Byzantine peer's log may hold forged certificates
                certificate
                for certificate in timeouts
                if certificate.height == height
                and timeout_certificate_error(certificate, validators, self.run_id) is None
            ]
            proof = find_fork_evidence(known, other, held, validators, self.run_id)
            guilty = sorted({evidence.accused for evidence in proof})
            self.convicted.update(guilty)
            self.findings.problem(
                place,
                f"block {height} differs from the one in {self.places[height]}, both certified;"
                f" this convicts {', '.join(guilty) or 'nobody, for lack of timeout certificates'}",
                code=FORK,
            )

    def begin(self, application: RoundApplication) -> None:
        """Take the application's initial hash."""
        self.app_hash = application.info().last_app_hash

    def block_error(self, height: int) -> str | None:
        """Return why a block does not extend the chain, or None."""
        finalized, before = self.blocks[height], self.blocks.get(height - 1)
        previous = block_digest(before.block) if before else GENESIS_DIGEST
        if finalized.block.previous != previous:
            return "it does not follow the previous block"
        if finalized.block.app_hash != self.app_hash:
            return "wrong application hash"
        validators = self.sets.at(height)
        if validators.digest == self._checked_with[height]:
            return None
        return finalized_block_error(finalized, validators, self.run_id)

    def txs(self, height: int) -> Sequence[bytes]:
        """Return a block's transactions."""
        return self.blocks[height].block.txs

    def misbehaviour(self, height: int) -> Sequence[Misbehaviour]:
        """Return nothing: under PBFT, double votes reach the application as transactions."""
        return ()

    def on_applied(self, height: int, result: FinalizeResult) -> None:
        """Take the application hash and the validator updates that a block produced."""
        self.app_hash = result.app_hash
        self.sets.on_applied(self.blocks[height].block, result)

    def forget(self, height: int) -> None:
        """Release a block. The last one applied must stay."""
        del self.blocks[height], self.places[height], self._checked_with[height]


def apply_block(chain: MergedChain, application: RoundApplication, height: int) -> FinalizeResult:
    """Apply and commit the next block, for which ``chain.block_error`` has found nothing."""
    txs, misbehaviour = chain.txs(height), chain.misbehaviour(height)
    result = application.finalize_block(Height(height), txs, misbehaviour)
    application.commit()
    chain.on_applied(height, result)
    return result


def load_chain(
    run: RunSpec,
    folders: Sequence[Path],
    findings: Findings,
    replayed: RoundApplication | None = None,
) -> MergedChain:
    """Read, check and merge the block logs of these peer directories.

    ``replayed`` is as in ``ValidatorSets``.
    """
    chain: MergedChain
    if run.ledger.kind == "cometbft":
        from torchbft.cometbft.verifier import CometChain  # other runs load nothing of CometBFT

        chain = CometChain(run, findings)
    else:
        chain = PbftChain(run.run_id, ValidatorSets(run, replayed), findings)
    for folder in folders:
        chain.add(list(log_records(folder / chain.log_name, findings)))
    return chain
