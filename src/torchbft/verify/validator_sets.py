"""Derive the validator set at each height of the PBFT ledger from its blocks."""

from __future__ import annotations

from torchbft.primitives.abci import FinalizeResult
from torchbft.primitives.ids import Height
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.pbft.certificates import ValidatorSet
from torchbft.protocols.pbft.messages import PbftBlock
from torchbft.protocols.peer import create_application, genesis_validators
from torchbft.protocols.round.ledger.application import RoundApplication


class ValidatorSets:
    """Validator sets by height: the run file's, then each block's updates two heights later.

    Args:
        run: The run.
        replayed: An application to which the caller applies each block before it checks the next.
            Without it, ``follow`` executes the blocks too, so that the sets are known in advance.
    """

    def __init__(self, run: RunSpec, replayed: RoundApplication | None = None) -> None:
        self._application = replayed or create_application(run)
        self._executes = replayed is None
        self._sets = [genesis_validators(run)] * 2

    def at(self, height: int) -> ValidatorSet:
        """Return the set at a height, or the newest known one if earlier blocks are missing."""
        return self._sets[min(height, len(self._sets)) - 1]

    def follow(self, block: PbftBlock) -> None:
        """Apply a block whose certificate has been checked. Ignores any block but the next one."""
        if not self._executes or block.height != self._application.info().last_height + 1:
            return
        result = self._application.finalize_block(Height(block.height), block.txs)
        self._application.commit()
        self._extend(result)

    def on_applied(self, block: PbftBlock, result: FinalizeResult) -> None:
        """Take note that the caller has applied a block."""
        if self._executes:
            self.follow(block)
        else:
            self._extend(result)

    def _extend(self, result: FinalizeResult) -> None:
        names = self._application.names
        self._sets.append(self._sets[-1].updated(result.validator_updates, names))
