"""Decide when a validator sends a checkpoint to the contract, and send it.

Each step starts from what the chain says now, and nothing that was sent counts as done. An outage
or a reorg therefore needs no recovery: the contract is simply found to be behind. The nonce is
always the next one to be mined, which fills a gap and replaces a transaction that is stuck.

A checkpoint is due ``anchor_interval`` after the last one, or at once if it is the first, is final
or changes the validators. Validators take turns to send it.
"""

from __future__ import annotations

from collections.abc import Sequence

from eth_keys.datatypes import PrivateKey

from torchbft.features.chain.contract.client import ChainError, Contract, ContractStatus
from torchbft.features.chain.contract.encoding import Checkpoint
from torchbft.features.chain.contract.signatures import SignedSettlement, newest_certified

TURN_SECONDS = 30.0
"""How long each validator leaves to the one before it, so that usually only one pays for gas."""
FINAL_TURN_SECONDS = 3.0
"""The same for the final checkpoint, after which the nodes are about to exit."""
RESEND_SECONDS = 60.0
"""How long a transaction may be pending before it is replaced."""
FEE_STEP, MAX_FEE_FACTOR = 1.25, 4.0
"""Each replacement offers this much more, up to this multiple of the current fee."""


class Anchorer:
    """Keeps the contract within one ``anchor_interval`` of the ledger.

    Args:
        contract: The run's contract.
        key: Pays for the gas.
    """

    def __init__(self, contract: Contract, key: PrivateKey) -> None:
        self._contract, self._key = contract, key
        self._target, self._due_at = 0, 0.0
        self._nonce, self._attempts, self._resend_at = -1, 0, 0.0

    def step(self, status: ContractStatus, kept: Sequence[SignedSettlement], now: float) -> None:
        """Send the newest certified checkpoint if one is due and it is this validator's turn.

        Args:
            status: The contract's present state.
            kept: This member's checkpoints, oldest first.
            now: The time in seconds since 1970.

        Raises:
            ChainError: A request failed, or the contract is closed or follows another history.
        """
        contract = self._contract
        self._check(status, kept)
        if status.is_final or not kept or kept[-1].settlement.number <= status.number:
            self._target = 0
            return
        self._schedule(status, kept, now)
        if now < self._due_at:
            return
        power = contract.validators()
        turn = FINAL_TURN_SECONDS if kept[-1].settlement.final else TURN_SECONDS
        if now < self._due_at + turn * self._rank(sorted(power), status.anchor_count):
            return
        nonce = contract.nonce(self._key, "latest")
        if nonce == self._nonce and now < self._resend_at:
            return
        found = newest_certified(contract.deployment, kept, status.number, power, status.quorum)
        if found is None:
            return
        self._attempts = self._attempts + 1 if nonce == self._nonce else 0
        self._nonce, self._resend_at = nonce, now + RESEND_SECONDS
        factor = min(FEE_STEP ** min(self._attempts, 16), MAX_FEE_FACTOR)
        contract.send(contract.prepare_anchor(*found), self._key, nonce, factor)

    def _check(self, status: ContractStatus, kept: Sequence[SignedSettlement]) -> None:
        if status.is_closed and not status.is_final:
            raise ChainError(
                "the contract has timed out, so nothing backs the ledger's stakes any more",
                hint="withdraw with torchbft chain withdraw, and start a new run",
                code="contract-closed",
            )
        roots = {one.settlement.number: one.settlement.model_root for one in kept}
        if roots.get(status.number, status.model_root) != status.model_root:
            raise ChainError(
                f"the anchored checkpoint {status.number} has another model than the ledger",
                hint="stop the run and check it with torchbft verify --anchor",
                code="anchor-mismatch",
            )

    def _schedule(
        self, status: ContractStatus, kept: Sequence[SignedSettlement], now: float
    ) -> None:
        """Set the time by which the contract should have the checkpoint that is newest now.

        Only reaching that target resets the time. Otherwise a Byzantine member could keep the
        contract far behind, by anchoring one old checkpoint per interval.
        """
        newest, settings = kept[-1].settlement, self._contract.deployment.settings
        if self._target <= status.number:
            age = max(now - (status.closes_at - settings.timeout), 0)
            wait = max(settings.anchor_interval - age, 0) if status.number else 0
            self._target, self._due_at = newest.number, now + wait
        if newest.final or Checkpoint.of(newest).header.validators_hash != status.validators_hash:
            self._due_at = min(self._due_at, now)

    def _rank(self, validators: list[bytes], anchors: int) -> int:
        """Return how many validators have their turn before this one."""
        me = self._key.public_key.to_canonical_address()
        if me not in validators:
            return len(validators)
        return (validators.index(me) - anchors) % len(validators)
