"""Verify a chain that CometBFT produced, without running CometBFT.

The genesis is derived from the signed run file. Every header, commit, validator set, transaction
and piece of evidence is then checked against its predecessor
(``torchbft.cometbft.protocol.checks``). The hashes that depend on the application (its state,
results and validator updates) are compared with those of a local application that replays the same
blocks.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import ClassVar

from torchbft.cometbft.genesis import VOTING_POWER_SCALE, chain_genesis
from torchbft.cometbft.protocol.checks import (
    ExpectedHeader,
    Genesis,
    application_error,
    expected_after,
    expected_at_start,
    first_block_error,
    link_error,
    record_error,
)
from torchbft.cometbft.protocol.evidence import (
    duplicate_vote_error,
    find_fork_evidence,
    light_client_attack_error,
    misbehaviour_in,
)
from torchbft.cometbft.protocol.hashes import header_hash
from torchbft.cometbft.protocol.messages import (
    BlockEvidence,
    BlockIdFlag,
    ChainRecord,
    DuplicateVote,
    address_of,
    chain_id_of,
    decode_record,
)
from torchbft.cometbft.sync.block_follower import CHAIN_LOG
from torchbft.primitives.abci import FinalizeResult, Misbehaviour
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.ledger.application import RoundApplication
from torchbft.verify.findings import FORK, Findings
from torchbft.verify.logs import LogRecord


def with_cometbft_powers(result: FinalizeResult) -> FinalizeResult:
    """Return ``result`` with its validator updates scaled to CometBFT's voting power."""
    updates = [
        replace(update, power=update.power * VOTING_POWER_SCALE)
        for update in result.validator_updates
    ]
    return replace(result, validator_updates=tuple(updates))


@dataclass(slots=True)
class CometChain:
    """The ``MergedChain`` of a CometBFT run."""

    log_name: ClassVar[str] = CHAIN_LOG

    run: RunSpec
    findings: Findings
    blocks: dict[int, ChainRecord] = field(default_factory=dict)
    places: dict[int, str] = field(default_factory=dict)
    convicted: set[str] = field(default_factory=set)
    rivals: dict[int, list[tuple[ChainRecord, str]]] = field(default_factory=dict)
    """Conflicting blocks by height, with their location. Anyone can sign a block with a made-up
    validator set, so the first block seen is not necessarily the real one.
    """
    _application: RoundApplication | None = None
    _expected: ExpectedHeader | None = None
    _genesis: Genesis | None = None

    def head(self) -> str:
        """Return ``HEIGHT:HASH`` of the last block, or an empty string if there is none."""
        last = max(self.blocks, default=0)
        return f"{last}:{header_hash(self.blocks[last].header).hex()}" if last else ""

    def names(self, at: ChainRecord) -> Mapping[bytes, PeerId]:
        """Return the member name for each validator address of a block.

        A key that was added during the run gets a placeholder until its block has been replayed.
        """
        known = {bytes.fromhex(member.voting): member.name for member in self.run.members}
        if self._application is not None:
            known |= self._application.names
        return {
            validator.address: PeerId(
                known.get(validator.public, f"key-{validator.public.hex()[:28]}")
            )
            for validator in at.validators
        }

    def add(self, records: Sequence[LogRecord]) -> None:
        """Check and merge one peer's log. State sync can leave gaps, but heights must increase."""
        before: ChainRecord | None = None
        for entry in records:
            try:
                record = decode_record(entry.data)
            except DecodeError as error:
                self.findings.problem(entry.place, f"not a block record: {error.what}")
                return
            reason = self._record_error(record, before)
            if reason:
                self.findings.problem(entry.place, f"block {record.header.height}: {reason}")
                return
            self.findings.count("certificates")
            voted = sum(one.flag != BlockIdFlag.ABSENT for one in record.commit.signatures)
            self.findings.count("certificate signatures", voted)
            self._compare(record, entry.place)
            before = record

    def _record_error(self, record: ChainRecord, before: ChainRecord | None) -> str | None:
        height = record.header.height
        if before is not None and height <= before.header.height:
            return f"it comes after block {before.header.height}"
        reason = record_error(record, chain_id_of(self.run.run_id))
        if reason or before is None or height > before.header.height + 1:
            return reason
        return link_error(before, record)

    def _compare(self, record: ChainRecord, place: str) -> None:
        height = record.header.height
        known = self.blocks.setdefault(height, record)
        self.places.setdefault(height, place)
        if header_hash(known.header) == header_hash(record.header):
            return
        self.rivals.setdefault(height, []).append((record, place))
        guilty = sorted(
            {one.accused for one in find_fork_evidence(known, record, self.names(known))}
        )
        self.convicted.update(guilty)
        self.findings.problem(
            place,
            f"block {height} differs from the one in {self.places[height]}, both certified;"
            f" this convicts {', '.join(guilty) or 'nobody, as they are from different rounds'}",
            code=FORK,
        )

    def begin(self, application: RoundApplication) -> None:
        """Derive the genesis from the run file and the application's initial hash."""
        self._application = application
        self._genesis = chain_genesis(self.run, application.info().last_app_hash)
        self._expected = expected_at_start(self._genesis)

    def block_error(self, height: int) -> str | None:
        """Return why a block does not extend the chain, or None. A valid rival replaces it."""
        first = (self.blocks[height], self.places[height])
        reason = self._header_error(first[0], height)
        for record, place in self.rivals.get(height, ()) if reason else ():
            if self._header_error(record, height) is None:
                self.findings.problem(first[1], f"block {height}: {reason}")
                self.blocks[height], self.places[height] = record, place
                return None
        return reason

    def _header_error(self, record: ChainRecord, height: int) -> str | None:
        assert self._genesis is not None, "begin comes first"
        assert self._expected is not None, "begin comes first"
        if height == 1:
            reason = first_block_error(record, self._genesis)
        else:
            reason = link_error(self.blocks[height - 1], record)
        return reason or application_error(record, self._expected)

    def txs(self, height: int) -> Sequence[bytes]:
        """Return a block's transactions."""
        return self.blocks[height].txs

    def misbehaviour(self, height: int) -> Sequence[Misbehaviour]:
        """Return the double votes that CometBFT reported to the application with a block."""
        assert self._application is not None, "begin comes first"
        members = self._application.state.members
        keys = {address_of(member.voting): member.voting for member in members}
        return misbehaviour_in(self.blocks[height], keys)

    def on_applied(self, height: int, result: FinalizeResult) -> None:
        """Derive what the next header must contain, and check the block's evidence."""
        assert self._expected is not None, "begin comes first"
        self._expected = expected_after(self._expected, with_cometbft_powers(result))
        for one in self.blocks[height].evidence:
            self._check_evidence(one, height)

    def forget(self, height: int) -> None:
        """Release a block. The last one applied must stay."""
        del self.blocks[height], self.places[height]

    def _check_evidence(self, evidence: BlockEvidence, height: int) -> None:
        """Check a block's evidence. It convicts even if nobody submitted it to the application."""
        when = (
            evidence.first.height if isinstance(evidence, DuplicateVote) else evidence.common_height
        )
        at = self.blocks.get(when) if when < height else None
        if at is None:
            self._reject_evidence(height, "it refers to a future height")
        elif isinstance(evidence, DuplicateVote):
            if reason := duplicate_vote_error(evidence, at):
                self._reject_evidence(height, reason)
            else:
                self.findings.count("double votes")
                self.convicted.add(self.names(at)[evidence.first.address])
        elif reason := light_client_attack_error(evidence, at):
            self._reject_evidence(height, reason)
        else:
            self.findings.count("light client attacks")
            names = self.names(at)
            self.convicted.update(names[address_of(one.public)] for one in evidence.accused)

    def _reject_evidence(self, height: int, reason: str) -> None:
        self.findings.problem(self.places[height], f"evidence in block {height}: {reason}")
