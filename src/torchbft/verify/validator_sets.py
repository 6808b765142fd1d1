"""Derive the validator set at each height of the PBFT ledger from its blocks."""

from __future__ import annotations

from torchbft.primitives.ids import Height
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.pbft.certificates import ValidatorSet
from torchbft.protocols.pbft.messages import PbftBlock
from torchbft.protocols.peer import create_application, genesis_validators


class ValidatorSets:
    """Validator sets by height: the run file's, then each block's updates two heights later."""

    def __init__(self, run: RunSpec) -> None:
        self._application = create_application(run)
        self._sets = [genesis_validators(run)] * 2

    def at(self, height: int) -> ValidatorSet:
        """Return the set at a height, or the newest known one if earlier blocks are missing."""
        return self._sets[min(height, len(self._sets)) - 1]

    def follow(self, block: PbftBlock) -> None:
        """Apply a block whose certificate has been checked. Ignores any block but the next one."""
        if block.height != self._application.info().last_height + 1:
            return
        result = self._application.finalize_block(Height(block.height), block.txs)
        self._application.commit()
        names = self._application.names
        self._sets.append(self._sets[-1].updated(result.validator_updates, names))
