"""The finalized chain: validates the next block and executes it in the application."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from torchbft.primitives.abci import AppInfo, FinalizeResult, TxResult
from torchbft.primitives.errors import MisuseError
from torchbft.primitives.ids import Height, PeerId, View
from torchbft.protocols.pbft import certificates, safety
from torchbft.protocols.pbft.leaders import LeaderSchedule
from torchbft.protocols.pbft.messages import FinalizedBlock, Proposal, block_digest
from torchbft.protocols.pbft.state import GENESIS_DIGEST, HeightState, PbftConfig, Tip


class BlockApplication(Protocol):
    """The part of ``abci.Application`` that PBFT calls. It needs no snapshots and no queries."""

    def info(self) -> AppInfo:
        """Return the last committed height and application hash."""

    def check_tx(self, tx: bytes) -> TxResult:
        """Decide whether a transaction may enter the mempool."""

    def prepare_proposal(self, height: Height, txs: Sequence[bytes], max_bytes: int) -> list[bytes]:
        """Choose the transactions of a new block."""

    def process_proposal(self, height: Height, txs: Sequence[bytes]) -> bool:
        """Return whether a proposed block is valid."""

    def finalize_block(self, height: Height, txs: Sequence[bytes]) -> FinalizeResult:
        """Execute a finalized block."""

    def commit(self) -> Height:
        """Make the state after the last executed block visible."""


class FinalizedChain:
    """Everything that is a deterministic function of the finalized blocks.

    Attributes:
        tip: The last finalized block.
        validators: The validator set of the height after the tip.
        next_validators: The validator set of the height after that. As in ABCI, updates returned
            for block h take effect at h+2.
    """

    def __init__(
        self, config: PbftConfig, validators: certificates.ValidatorSet, app: BlockApplication
    ) -> None:
        info = app.info()
        if info.last_height != 0:
            raise MisuseError(f"the application must be at genesis, got height {info.last_height}")
        self.config, self._application = config, app
        self.tip = Tip(info.last_height, GENESIS_DIGEST, info.last_app_hash)
        self.validators = self.next_validators = validators
        self._schedule = LeaderSchedule(validators)

    def new_height(self) -> HeightState:
        """Return empty voting state for the height after the tip."""
        return HeightState(self.tip.next_height, self.validators)

    def leader(self, view: View) -> PeerId:
        """Return the leader of a view at the height after the tip."""
        return self._schedule.leader(self.tip.next_height, view)

    def proposal_error(self, proposal: Proposal) -> str | None:
        """Return why a proposal for the next height is invalid, or None."""
        block, vote, timeouts = proposal.block, proposal.vote, proposal.justification
        run_id = self.config.run_id
        if error := safety.justification_error(vote.view, vote.digest, timeouts):
            return error
        if timeouts is not None:
            if timeouts.height != vote.height:
                return f"timeout certificate is for height {timeouts.height}"
            if error := certificates.timeout_certificate_error(timeouts, self.validators, run_id):
                return error
        if block_digest(block) != vote.digest:
            return "block does not match the signed digest"
        error = self.tip.successor_error(block, run_id)
        if error or safety.required_digest(timeouts) is not None:
            return error  # a quorum has already validated the contents of a re-proposed block
        if block.proposer != vote.author:
            return f"block names {block.proposer} as its proposer"
        if sum(map(len, block.txs)) > self.config.max_block_bytes:
            return f"block exceeds {self.config.max_block_bytes} bytes"
        is_accepted = self._application.process_proposal(block.height, block.txs)
        return None if is_accepted else "block was rejected by the application"

    def finalized_error(self, finalized: FinalizedBlock) -> str | None:
        """Return why a peer's finalized block cannot be appended, or None."""
        run_id = self.config.run_id
        error = self.tip.successor_error(finalized.block, run_id)
        return error or certificates.finalized_block_error(finalized, self.validators, run_id)

    def execute(self, finalized: FinalizedBlock) -> FinalizeResult:
        """Execute the next block and make it the tip."""
        block = finalized.block
        result = self._application.finalize_block(block.height, block.txs)
        self._application.commit()
        self.tip = Tip(block.height, finalized.certificate.digest, result.app_hash)
        self.validators = self.next_validators
        self.next_validators = self.validators.updated(result.validator_updates, self.config.names)
        self._schedule.record(block.height, PeerId(block.proposer), self.validators)
        return result
