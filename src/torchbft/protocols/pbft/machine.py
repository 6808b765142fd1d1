"""PBFT state machine: agreement on one block per height, in three message delays without faults.

References:
    Castro and Liskov, "Practical Byzantine Fault Tolerance" (OSDI 1999), for the two voting phases
    (their *commit* is called *finalize* here) and the view change by signed proofs. Gelashvili et
    al., "Jolteon and Ditto" (FC 2022), for timeouts that carry certificates; their two-chain commit
    rule becomes two votes on the same block.

Protocol:
    There are n validators, at most f of them Byzantine. All counts are in voting power. At height
    h:

    1. *Propose.* Upon having pending transactions, the leader of view 0 signs a block as soon as
       the gate reports the pending set complete or ``proposal_wait`` has passed.
    2. *Prepare.* Upon a valid proposal for the current view, persist it and broadcast a prepare
       vote. n−f prepare votes form a prepare certificate.
    3. *Finalize.* Upon a prepare certificate for the current view, persist it and broadcast a
       finalize vote. Upon n−f finalize votes, persist the block, execute it and start height h+1.
    4. *Time out.* Upon expiry of the view timer, or upon f+1 timeouts from others, broadcast a
       timeout that carries the highest known prepare certificate. n−f timeouts form a timeout
       certificate, which starts the next view. Its leader re-proposes the block of the highest
       prepare certificate in it, or proposes a new block if there is none.
    5. *Catch up.* Upon learning of a greater height, request finalized blocks and verify their
       certificates. Until a height is finalized, periodically resend its messages unchanged.

Deviations from PBFT:
    - One instance per height, without pipelining. As in ABCI, block h+1 carries the application
      hash after block h, so h must be final before h+1 is proposed. No block is executed
      speculatively.
    - Per-block certificates replace checkpoints and watermarks.
    - Votes are broadcast instead of sent to the next leader. That takes three message delays
      instead of five and costs n² messages, which is cheap for n ≤ 64 at two blocks per second.
    - There are no empty blocks, and the view timer runs only while there is work: a pending
      transaction, a signed proposal from the leader, or messages from more than f validators. An
      idle validator sends only ``HeightStatus``, and a single Byzantine voter cannot force an idle
      network to change views.
    - A leader that fails is skipped for a while (``leaders.py``). So is one that is always slow
      (``slow_leaders.py``).
    - A finalize vote requires the certificate but not the block. More than f honest validators
      persisted the block before the certificate formed, and they serve it on ``BlockRequest``.

Guarantees:
    - *Safety* holds under arbitrary delay and loss, with up to f Byzantine validators and any
      number of crashes followed by restarts from disk. ``safety.py`` has the rules and the proof.
    - *Liveness*: once the network heals, a transaction that is pending at f+1 honest validators is
      finalized. View timeouts double until a view is long enough, and f+1 timeouts synchronize
      views.
    - *Accountability*: two conflicting votes seen by one honest validator prove their author
      faulty. To expose an equivocating leader, its proposal is forwarded to validators that
      prepared a different block.

Malformed or malicious messages never raise. Effects are ordered persist, send, apply.

``PbftMachine`` routes inputs and moves from height to height. It delegates voting and view changes
to ``Voter``, timers to ``Pacemaker``, catch-up to ``BlockSync``, new blocks to ``BlockBuilder`` and
execution to ``FinalizedChain``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from torchbft.primitives.effects import Effect, Received, Tick
from torchbft.primitives.errors import DecodeError, HaltError, MisuseError
from torchbft.primitives.ids import Height, PeerId, View
from torchbft.primitives.keys import KeyRing, SigningKey
from torchbft.protocols.pbft import messages as m
from torchbft.protocols.pbft.block_sync import BlockSync
from torchbft.protocols.pbft.certificates import ValidatorSet
from torchbft.protocols.pbft.chain import BlockApplication, FinalizedChain
from torchbft.protocols.pbft.mempool import BlockBuilder, Gate, Mempool
from torchbft.protocols.pbft.outbox import Outbox
from torchbft.protocols.pbft.pacemaker import Pacemaker
from torchbft.protocols.pbft.recovery import check_own_vote, read_record, read_votes, restore
from torchbft.protocols.pbft.safety import required_digest
from torchbft.protocols.pbft.signer import VoteSigner
from torchbft.protocols.pbft.slow_leaders import LeaderTimes
from torchbft.protocols.pbft.state import Finalized, PbftConfig, Tip
from torchbft.protocols.pbft.voter import Voter


class PbftMachine:
    """One sans-I/O PBFT validator.

    At heights whose validator set lists none of its keys under its name, it follows the chain
    without voting.

    Args:
        config: Identity and timeouts.
        key: The voting key, or a ring of keys from which each height's validator set selects one.
        validators: The validator set of height 1.
        application: The application, initialized and at height 0.
        gate: Returns whether the pending transactions are all that the application is waiting for,
            in which case the leader proposes without waiting for ``proposal_wait``.
        records: The ``votes`` and ``blocks`` logs from before a restart. The blocks are executed
            again. If ``blocks`` is a live view of the host's log, it is also used to serve peers
            that are far behind.
        suffices: Returns whether the application can go on with the pending transactions, in which
            case the leader waits only briefly for more.

    Raises:
        HaltError: If the logs are incomplete or belong to another run or key.
        StorageError: If a record cannot be decoded.
    """

    def __init__(
        self,
        config: PbftConfig,
        key: SigningKey | KeyRing,
        validators: ValidatorSet,
        application: BlockApplication,
        gate: Gate,
        records: Mapping[str, Sequence[bytes]],
        *,
        suffices: Gate = lambda pending: False,
    ) -> None:
        blocks, keys = records.get("blocks", ()), KeyRing.of(key)
        self._recorded, signers = read_votes(records.get("votes", ()), config, keys, len(blocks))
        self._config, self._out = config, Outbox()
        self._signer = VoteSigner(config, keys, signers, self._out)
        self._chain = FinalizedChain(config, validators, application)
        self._pacemaker = Pacemaker(config)
        self._sync = BlockSync(config.me, blocks, self._out)
        self._mempool = Mempool(application)
        self._builder = BlockBuilder(config, self._mempool, application, gate, suffices)
        self._leader_times = LeaderTimes(config)
        self._voter = Voter(self._chain, self._signer, self._pacemaker, self._out, self._advance)
        self._height_is_new = True  # messages buffered for this height have yet to be processed
        self._begin_height()
        self._replay(blocks)

    def start(self, now: float) -> list[Effect]:
        """Return the effects due after a start or restart. Call once, before ``handle``."""
        self._pacemaker.now = now
        self._signer.record_keys()
        self._restart_timers()  # replay ran without a clock
        self._resend()
        self._voter.tally_restored()
        return self._settle()

    def handle(self, event: Received | m.Transaction | Tick, now: float) -> list[Effect]:
        """Process one input and return its effects.

        Raises:
            HaltError: If a certificate contains a vote of this validator that its log lacks.
        """
        self._pacemaker.now = now
        if isinstance(event, Received):
            self._receive(event.sender, event.message)
        elif isinstance(event, m.Transaction):
            if self._mempool.add(event.tx, event.sender):
                self._await_block()
        elif not isinstance(event, Tick):
            raise MisuseError(f"{type(event).__name__} is not a valid input for PbftMachine")
        if self._pacemaker.pop_view_timeout():
            self._voter.time_out(self.view)
        self._builder.expire_wait(now)
        if self._pacemaker.is_resend_due:
            self._resend()
        return self._settle()

    def add_key(self, key: SigningKey) -> list[Effect]:
        """Add a voting key, to be used at future heights whose validator set lists it."""
        self._signer.add(key)
        return self._out.drain()

    def deadline(self) -> float | None:
        """Return the latest time at which the host must deliver a ``Tick``."""
        times = (self._pacemaker.view_ends, self._pacemaker.resend_at, self._builder.propose_at)
        return min(time for time in times if time is not None)

    @property
    def height(self) -> Height:
        """The height being decided."""
        return self._voter.state.height

    @property
    def view(self) -> View:
        """The current view of that height."""
        return self._voter.state.view

    @property
    def tip(self) -> Tip:
        """The last finalized block."""
        return self._chain.tip

    @property
    def validators(self) -> ValidatorSet:
        """The validator set of the height being decided."""
        return self._chain.validators

    @property
    def leader(self) -> PeerId:
        """The leader of the current view."""
        return self._chain.leader(self.view)

    @property
    def pending(self) -> int:
        """The number of transactions in the mempool."""
        return len(self._mempool)

    def _receive(self, sender: PeerId, data: bytes) -> None:
        try:
            message = m.decode_message(data)
        except DecodeError as error:
            self._out.suspect(sender, "malformed-message", str(error))
            return
        if isinstance(message, m.HeightStatus | m.BlockRequest):
            self._sync.on_request(sender, message, self._voter.state, self._pacemaker.now)
        elif isinstance(message, m.BlockBatch):
            self._on_batch(sender, message)
        elif isinstance(message, m.BlockResponse):
            self._voter.on_block(message.block)
        else:
            self._route_by_height(sender, message, data)

    def _route_by_height(self, sender: PeerId, message: m.ConsensusMessage, data: bytes) -> None:
        """Process a message of this height, buffer one of the next, or start catching up."""
        height = (message.vote if isinstance(message, m.Proposal | m.Timeout) else message).height
        if height == self.height and sender in self.validators.powers:
            self._voter.on_message(sender, message, data)
        elif height == self.height + 1 and sender in self._chain.next_validators.powers:
            self._sync.early.hold(sender, data)
        elif height > self.height:
            self._sync.request_blocks(sender, self.height, self._pacemaker.now)

    def _on_batch(self, sender: PeerId, batch: m.BlockBatch) -> None:
        for data in batch.blocks:
            if error := self._import_block(data):
                self._out.suspect(sender, "bad-block", error)
                return
        if batch.height > self.height and batch.blocks:
            self._out.send(sender, m.HeightStatus(self.height))

    def _import_block(self, data: bytes) -> str | None:
        """Execute a peer's finalized block if it is the next one. Return why it is invalid."""
        try:
            finalized = m.decode_finalized(data)
        except DecodeError as error:
            return str(error)
        if finalized.block.height != self.height:
            return None
        if invalid := self._chain.finalized_error(finalized):
            return invalid
        if self._signer.key(self.validators) is not None:
            check_own_vote(finalized.certificate, self._voter.state, self._config.me)
        self._advance(finalized, data)
        return None

    def _settle(self) -> list[Effect]:
        """Propose and replay buffered messages until neither is possible, then drain the outbox."""
        while True:
            if self._try_propose():
                continue
            if not self._height_is_new:
                return self._out.drain()
            self._height_is_new = False
            for sender, data in self._sync.early.release():
                self._receive(sender, data)

    def _try_propose(self) -> bool:
        """Propose if this validator leads the view and has a block. Return whether it did."""
        if not self._voter.may_propose():
            return False
        state = self._voter.state
        if (required := required_digest(state.justification)) is not None:
            block = state.bodies.get(required)
        else:
            block = self._builder.build(self.tip, state.view, self._pacemaker.now)
        if block is not None:
            self._builder.propose_at = None
            self._voter.propose(block)
        return block is not None

    def _advance(self, finalized: m.FinalizedBlock, encoded: bytes) -> None:
        """Persist and execute a finalized block, then start the next height."""
        block, view = finalized.block, finalized.certificate.view
        if (due_at := self._builder.due_at) is not None and due_at <= self._pacemaker.now:
            self._leader_times.record(self._chain.leader(View(0)), self._pacemaker.now - due_at)
        self._out.persist("blocks", encoded)
        result = self._chain.execute(finalized)
        self._out.apply(Finalized(block.height, view, block, result, self._pacemaker.elapsed))
        self._sync.history.append(block.height, encoded)
        self._mempool.remove(block.txs)
        self._mempool.recheck()
        self._begin_height()

    def _replay(self, blocks: Sequence[bytes]) -> None:
        """Re-execute the block log after a restart, checking that it forms a chain."""
        for index, data in enumerate(blocks):
            finalized = read_record(m.decode_finalized, data, "blocks", index)
            if error := self.tip.successor_error(finalized.block, self._config.run_id):
                raise HaltError(
                    f"cannot replay block {finalized.block.height}: {error}",
                    where="blocks",
                    hint="have the members rotate this peer's key, then join with the new key",
                    code="broken-block-chain",
                )
            self._signer.check_recorded(self.validators)
            self._advance(finalized, data)
        if blocks:
            self._signer.check_recorded(self.validators)
        self._out.drain()  # these effects were carried out before the restart

    def _begin_height(self) -> None:
        self._voter.state = self._chain.new_height()
        restore(self._voter.state, self._recorded, self._config.me)
        self._height_is_new = True
        self._builder.reset()
        self._restart_timers()
        if len(self._mempool):
            self._await_block()

    def _restart_timers(self) -> None:
        self._pacemaker.reset()
        if self._voter.state.signed.votes:
            self._pacemaker.activate(self.view)

    def _await_block(self) -> None:
        self._pacemaker.activate(self.view)
        if self._signer.key(self.validators) is None:
            return
        self._builder.on_transaction(self._pacemaker.now)
        if self.view == 0 and (due_at := self._builder.due_at) is not None:
            self._pacemaker.shorten_view(due_at + self._leader_times.limit(self.leader))

    def _resend(self) -> None:
        """Resend what this height still needs, and poll some peers for their height."""
        if self._pacemaker.is_active:
            self._voter.resend()
        self._sync.poll(self._voter.state, idle=self._pacemaker.is_idle)
        self._pacemaker.back_off()
