"""One peer of a training run as a single sans-I/O machine: consensus, application and round.

``mux`` combines the machines. Authors broadcast their transactions, and every peer hands them to
its own consensus engine. That engine is either the embedded PBFT (``PbftPeer``) or a CometBFT
process (``CometBftPeer``); ``create_peer`` builds the one that a run file names. Everything except
the ordering of blocks is the same code. See ``docs/protocol/round.md``, "Consensus interface".
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torchbft.primitives.abci import CODE_OK
from torchbft.primitives.effects import Broadcast, Effect, Received
from torchbft.primitives.errors import DecodeError, StorageError
from torchbft.primitives.evidence import Evidence, Fault
from torchbft.primitives.ids import Height, PeerId
from torchbft.primitives.keys import KeyRing, SigningKey
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.wire import encode
from torchbft.protocols.mux import Multiplexer, Routed, TaggedMachine, tagged
from torchbft.protocols.pbft.certificates import Validator, ValidatorSet, is_double_vote_proof
from torchbft.protocols.pbft.machine import PbftMachine
from torchbft.protocols.pbft.messages import Transaction
from torchbft.protocols.pbft.state import Finalized, PbftAccusation, PbftConfig, PbftSuspicion
from torchbft.protocols.round.ledger.application import (
    RoundApplication,
    is_proposal_complete,
    is_proposal_sufficient,
)
from torchbft.protocols.round.ledger.membership.keys import spent_keys
from torchbft.protocols.round.ledger.rules import EvidenceChecks, dropped_updates
from torchbft.protocols.round.ledger.state import GenesisConfig, LedgerState
from torchbft.protocols.round.ledger.validation import ROUND_CHECKS
from torchbft.protocols.round.roles import interface as rounds
from torchbft.protocols.round.roles.machine import RoundMachine
from torchbft.protocols.round.roles.results import RoundResult

LEDGER, ROUND, TRANSACTION = b"\x00", b"\x01", b"\x02"
"""The first byte of a control message: for PBFT, for the round machine, or a transaction."""

Logs = Mapping[str, Sequence[bytes]]
"""The records that a peer persisted before a restart, by log name."""


@dataclass(frozen=True, slots=True)
class BlockCommitted:
    """Effect: a block was committed.

    Attributes:
        view: The view in which it was finalized. Always 0 under CometBFT, which reports the view
            later with the block's certificate.
        txs: The number of transactions.
        size: Their total size in bytes.
        seconds: The time since the first of them was seen.
        events: The application's events.
    """

    height: Height
    view: int
    txs: int
    size: int
    seconds: float
    events: tuple[object, ...]


@dataclass(frozen=True, slots=True)
class CommitBlock:
    """Input: CometBFT commits the block just finalized. The fields are as in ``BlockCommitted``."""

    txs: int
    size: int
    seconds: float
    events: tuple[object, ...]


@dataclass(frozen=True, slots=True)
class SnapshotRestored:
    """Input: CometBFT has restored the application from a snapshot."""


@dataclass(frozen=True, slots=True)
class EngineStarted:
    """Input: CometBFT is up, and its mempool may be empty."""


@dataclass(frozen=True, slots=True)
class SubmitToEngine:
    """Effect: submit a transaction to CometBFT.

    A duplicate is not an error. If CometBFT is down the transaction may be dropped, because
    ``EngineStarted`` submits it again.
    """

    tx: bytes


@dataclass(frozen=True, slots=True)
class SaveApplication:
    """Effect: durably replace the saved application state before carrying out any later effect.

    Emitted when a round ends. After a restart CometBFT replays the blocks since then.
    """

    record: bytes


@dataclass(frozen=True, slots=True)
class EraseKey:
    """Effect: erase one of this peer's voting keys, which was rotated and will not sign again."""

    public: bytes


@dataclass(frozen=True, slots=True)
class PeerSuspected:
    """Effect: a peer sent something that no honest peer sends, but there is no proof for others."""

    peer: PeerId
    fault: str
    reason: str


def genesis_validators(run: RunSpec) -> ValidatorSet:
    """Return the validators of the first epoch."""
    return ValidatorSet(
        Validator(PeerId(member.name), bytes.fromhex(member.voting), member.power)
        for member in run.validators
    )


def evidence_checks(run: RunSpec) -> EvidenceChecks:
    """Return the checks for all evidence that convicts, including the engine's double votes."""
    return {**ROUND_CHECKS, Fault.DOUBLE_VOTE: _double_vote_check(run)}


def _double_vote_check(run: RunSpec) -> Callable[[Evidence, bytes], bool]:
    run_id = run.run_id
    if run.ledger.kind == "embedded":
        return lambda evidence, public: is_double_vote_proof(evidence, public, run_id)
    # Imported here, so that a run on the embedded ledger loads nothing of CometBFT.
    from torchbft.cometbft.protocol import evidence as cometbft
    from torchbft.cometbft.protocol.messages import chain_id_of

    chain_id = chain_id_of(run_id)
    return lambda evidence, public: cometbft.is_double_vote_proof(evidence, public, chain_id)


def create_application(run: RunSpec) -> RoundApplication:
    """Create a run's application in its genesis state."""
    genesis = GenesisConfig.from_run(run)
    application = RoundApplication(genesis, evidence_checks(run), run.rounds_per_ledger_round - 1)
    application.init_chain(encode(genesis))
    return application


class BasePeer(Multiplexer):
    """The part of a peer that does not depend on the consensus engine.

    Its inputs are ``Received``, ``Tick`` and those of ``protocols.round.roles.interface``, except
    ``LedgerAdvanced`` and ``TxReceived``, which it produces itself. Its effects are those of
    ``primitives.effects``, that interface and the run's features, and ``BlockCommitted``,
    ``EraseKey`` and ``PeerSuspected``.

    Args:
        run: The run file.
        me: This peer.
        key: Its voting key, or all of its keys during a rotation.
        secret: 32 secret bytes from which salts and beacon secrets are derived.
        records: The ``statements`` log and the engine's logs.
    """

    _round_class = RoundMachine

    def __init__(
        self, run: RunSpec, me: PeerId, key: SigningKey | KeyRing, secret: bytes, records: Logs
    ) -> None:
        self._me, self._keys, self.application = me, KeyRing.of(key), create_application(run)
        self._keys_checked: LedgerState | None = None
        self._restore(run, records)
        self._round = self._round_class(
            me, run.timing, self._keys, secret, self.application, records.get("statements", ())
        )

    @property
    def height(self) -> Height:
        """The height of the last committed block."""
        return self.application.info().last_height

    def last_commitment(self, number: int) -> float | None:
        """Return when a round's latest commitment arrived, or None if none has."""
        return self._round.last_arrival(number, "commit")

    def awaits_until(self, name: str, number: int, phase: str) -> float:
        """See ``RoundMachine``."""
        return self._round.awaits_until(name, number, phase)

    def round_result(self, number: int) -> RoundResult:
        """Return how a round that has ended turned out for this peer."""
        dropped = dropped_updates(self.application.state, number)
        return dataclasses.replace(self._round.results.get(number), dropped=dropped)

    def _restore(self, run: RunSpec, records: Logs) -> None:
        """Bring the application to the state at which the engine's logs end."""
        raise NotImplementedError

    def _order(self, tx: bytes, sender: PeerId, now: float) -> list[Effect]:
        """Hand a transaction to this peer's consensus engine."""
        raise NotImplementedError

    def _machines(self) -> Mapping[bytes, TaggedMachine]:
        return {ROUND: self._round}

    def _on_input(self, event: object, now: float) -> list[Effect]:
        if not isinstance(event, Received):
            return self._feed(ROUND, event, now)
        if event.message[:1] != TRANSACTION:
            reason = "control message with an unknown tag"
            return [PeerSuspected(event.sender, "malformed-message", reason)]
        tx = event.message[1:]
        return self._feed(ROUND, rounds.TxReceived(tx), now) + self._order(tx, event.sender, now)

    def _on_effect(self, effect: Effect, now: float) -> Routed:
        if isinstance(effect, rounds.SubmitTx):
            return [Broadcast(TRANSACTION + effect.tx)], self._order(effect.tx, self._me, now)
        return [effect], []

    def _route(self, effects: list[Effect], now: float) -> list[Effect]:
        return super()._route(effects, now) + self._erase_spent_keys()

    def _on_block(self, height: Height, events: tuple[Any, ...], now: float) -> list[Effect]:
        return self._feed(ROUND, rounds.LedgerAdvanced(height, events), now)

    def _erase_spent_keys(self) -> list[Effect]:
        """Release the rotated keys that will not sign again. The ledger state must be durable."""
        state = self.application.state
        if state is self._keys_checked:
            return []
        self._keys_checked = state
        spent = [key for key in spent_keys(state, self._me) if self._keys.get(key) is not None]
        for public in spent:
            self._keys.forget(public)
        return [EraseKey(public) for public in spent]


class PbftPeer(BasePeer):
    """A peer with the embedded PBFT, whose logs are ``votes`` and ``blocks``."""

    def _restore(self, run: RunSpec, records: Logs) -> None:
        self._ledger = PbftMachine(
            PbftConfig(
                run_id=run.run_id,
                me=self._me,
                proposal_wait=run.ledger.proposal_wait,
                view_timeout=run.ledger.view_timeout,
                names=self.application.names,
            ),
            self._keys,
            genesis_validators(run),
            self.application,
            lambda pending: is_proposal_complete(self.application.state, pending),
            records,
            suffices=lambda pending: is_proposal_sufficient(self.application.state, pending),
        )

    @property
    def leader(self) -> PeerId:
        """The validator that this peer expects to propose the next block."""
        return self._ledger.leader

    def _order(self, tx: bytes, sender: PeerId, now: float) -> list[Effect]:
        return self._feed(LEDGER, Transaction(tx, sender), now)

    def _machines(self) -> Mapping[bytes, TaggedMachine]:
        return {LEDGER: self._ledger, ROUND: self._round}

    def _on_input(self, event: object, now: float) -> list[Effect]:
        effects = self._ledger.add_key(event.key) if isinstance(event, rounds.KeyAdded) else []
        return tagged(LEDGER, effects) + super()._on_input(event, now)

    def _on_effect(self, effect: Effect, now: float) -> Routed:
        match effect:
            case Finalized(height=height, view=view, seconds_pending=seconds):
                txs, events = effect.block.txs, effect.result.events
                block = BlockCommitted(height, view, len(txs), sum(map(len, txs)), seconds, events)
                return [block], self._on_block(height, events, now)
            case PbftAccusation():
                return [], self._feed(ROUND, rounds.EvidenceFound(effect.evidence), now)
            case PbftSuspicion():
                return [PeerSuspected(effect.peer, effect.fault, effect.reason)], []
        return super()._on_effect(effect, now)


class CometBftPeer(BasePeer):
    """A peer whose blocks are ordered by CometBFT, which calls ``application`` over ABCI.

    It also takes ``CommitBlock``, ``SnapshotRestored`` and ``EngineStarted``, and also emits
    ``SubmitToEngine`` and ``SaveApplication``. Its ``application`` log holds at most one record,
    that of the latest ``SaveApplication``.

    Raises:
        StorageError: If the saved application state is damaged or belongs to another run.
    """

    def _restore(self, run: RunSpec, records: Logs) -> None:
        self._is_saved = True
        for saved in records.get("application", ()):
            try:
                self.application.resume(saved)
            except DecodeError as error:
                raise StorageError(
                    error.what,
                    where="the saved ledger state",
                    hint="delete that file; CometBFT will replay its blocks",
                    code="bad-saved-application",
                ) from None

    def _order(self, tx: bytes, sender: PeerId, now: float) -> list[Effect]:
        return [SubmitToEngine(tx)] if self.application.check_tx(tx).code == CODE_OK else []

    def _on_input(self, event: object, now: float) -> list[Effect]:
        match event:
            case CommitBlock(txs, size, seconds, events):
                old_hash = self.application.info().last_app_hash
                block = BlockCommitted(self.application.commit(), 0, txs, size, seconds, events)
                ends_round = self.application.info().last_app_hash != old_hash
                return [
                    *self._save_if(ends_round),
                    block,
                    *self._on_block(self.height, events, now),
                ]
            case SnapshotRestored():
                return [*self._save_if(True), *self._on_block(self.height, (), now)]
            case EngineStarted():
                return [SubmitToEngine(tx) for tx in self.application.pending()]
        return super()._on_input(event, now)

    def _save_if(self, is_due: bool) -> list[Effect]:
        """Save the application, but not after every block.

        CometBFT has each block on disk before committing it and replays those that the saved state
        lacks, so two more fsyncs per block would add nothing.
        """
        self._is_saved = is_due
        return [SaveApplication(self.application.saved())] if is_due else []

    def _erase_spent_keys(self) -> list[Effect]:
        """Erasing a key is irreversible, so wait for a state that a restart cannot undo."""
        return super()._erase_spent_keys() if self._is_saved else []


def create_peer(
    run: RunSpec, me: PeerId, key: SigningKey | KeyRing, secret: bytes, records: Logs
) -> PbftPeer | CometBftPeer:
    """Create the peer for the consensus engine that the run file names. See ``BasePeer``."""
    peer_class = CometBftPeer if run.ledger.kind == "cometbft" else PbftPeer
    return peer_class(run, me, key, secret, records)
