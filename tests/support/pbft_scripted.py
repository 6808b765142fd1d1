"""One real PBFT validator surrounded by scripted ones, for testing single protocol steps.

The test holds all keys and decides what the other validators send, and when.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from pbft_toy_app import ToyApplication
from torchbft.primitives.digests import sha256
from torchbft.primitives.effects import Broadcast, Effect, Persist, Received, Send, Tick
from torchbft.primitives.ids import Height, PeerId, View
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.wire import Wire, encode
from torchbft.protocols.pbft.certificates import (
    Validator,
    ValidatorSet,
    make_certificate,
    make_timeout_certificate,
)
from torchbft.protocols.pbft.machine import PbftMachine
from torchbft.protocols.pbft.messages import (
    NO_DIGEST,
    Certificate,
    FinalizedBlock,
    Message,
    PbftBlock,
    Proposal,
    Timeout,
    TimeoutCertificate,
    Transaction,
    Vote,
    VoteKind,
    block_digest,
    decode_message,
    sign_vote,
)
from torchbft.protocols.pbft.state import PbftConfig
from torchbft.sim.runtime.cluster import Records


class ScriptedValidators:
    """Validators ``p0`` to ``p{n-1}``, of which only ``p{me}`` runs a real machine.

    ``p{(h+v) % n}`` leads view v of height h, as long as no leader has failed.

    Attributes:
        effects: The effects of the last input.
        records: Everything that the real validator has persisted, by log.

    Example:
        >>> net = ScriptedValidators(me=1)
        >>> _ = net.give_tx(b"hello")
        >>> [proposal.block.txs for proposal in net.sent(Proposal)]
        [(b'hello',)]
    """

    def __init__(
        self,
        n: int = 4,
        *,
        me: int = 0,
        gate: Callable[[Sequence[bytes]], bool] = lambda pending: True,
        proposal_wait: float = 0.5,
    ) -> None:
        self.run_id = sha256("sim/puppets")
        self.names = tuple(PeerId(f"p{i}") for i in range(n))
        self.keys = {name: SigningKey.derive(bytes(32), name) for name in self.names}
        self.validators = ValidatorSet(Validator(n, k.public) for n, k in self.keys.items())
        self.me = self.names[me]
        self.others = tuple(name for name in self.names if name != self.me)
        self.quorum = self.validators.faults.quorum
        self.config = PbftConfig(self.run_id, self.me, proposal_wait=proposal_wait)
        self._gate = gate
        self.records: dict[str, list[bytes]] = {}
        self.now = 0.0
        self.effects: list[Effect] = []
        self.restart()

    def restart(self, records: Records | None = None) -> list[Effect]:
        """Restart the real validator from these records, by default from all that it persisted."""
        self.records = {log: list(kept) for log, kept in (records or self.records).items()}
        self.application = ToyApplication()
        key = self.keys[self.me]
        arguments = (self.config, key, self.validators, self.application, self._gate)
        self.machine = PbftMachine(*arguments, self.records)
        return self._keep(self.machine.start(self.now))

    def _keep(self, effects: list[Effect]) -> list[Effect]:
        self.effects = effects
        for effect in effects:
            if isinstance(effect, Persist):
                self.records.setdefault(effect.log, []).append(effect.record)
        return effects

    def give(self, sender: PeerId, message: Wire) -> list[Effect]:
        """Deliver a message to the real validator."""
        return self.give_bytes(sender, encode(message))

    def give_bytes(self, sender: PeerId, data: bytes) -> list[Effect]:
        """Deliver raw bytes to the real validator."""
        return self._keep(self.machine.handle(Received(sender, data), self.now))

    def give_tx(self, tx: bytes, sender: PeerId | None = None) -> list[Effect]:
        """Deliver a transaction to the real validator."""
        return self._keep(self.machine.handle(Transaction(tx, sender), self.now))

    def wait(self, seconds: float) -> list[Effect]:
        """Advance the clock, ticking at each deadline, and return all effects."""
        end, effects = self.now + seconds, list[Effect]()
        while (deadline := self.machine.deadline()) is not None and deadline <= end:
            self.now = max(self.now, deadline)
            effects += self._keep(self.machine.handle(Tick(), self.now))
        self.now, self.effects = end, effects
        return effects

    def leader(self, view: int = 0) -> PeerId:
        """Return the leader of a view at the current height, assuming that no leader has failed."""
        return self.names[(self.machine.height + view) % len(self.names)]

    def block(self, *txs: bytes, view: int = 0) -> PbftBlock:
        """Build a block on the real validator's tip, proposed by the leader of ``view``."""
        return self.machine.tip.make_block(self.run_id, self.leader(view), txs or (b"tx",))

    def vote(
        self,
        author: PeerId,
        kind: VoteKind,
        digest: bytes = NO_DIGEST,
        *,
        view: int = 0,
        height: int | None = None,
        high: int = 0,
    ) -> Vote:
        """Sign a vote as any validator."""
        at = Height(self.machine.height if height is None else height)
        slot = (kind, at, View(view))
        return sign_vote(self.keys[author], self.run_id, author, *slot, digest, View(high))

    def proposal(
        self, block: PbftBlock, *, view: int = 0, justification: TimeoutCertificate | None = None
    ) -> Proposal:
        """Sign a proposal as the leader of ``view``."""
        vote = self.vote(self.leader(view), VoteKind.PROPOSE, block_digest(block), view=view)
        return Proposal(vote, block, justification)

    def certificate(
        self,
        kind: VoteKind,
        digest: bytes,
        *,
        view: int = 0,
        signers: Sequence[PeerId] | None = None,
    ) -> Certificate:
        """Build a certificate signed by ``signers``, by default the first n−f other validators."""
        chosen = self.others[: self.quorum] if signers is None else signers
        votes = {name: self.vote(name, kind, digest, view=view) for name in chosen}
        return make_certificate(votes, self.validators)

    def timeout(
        self, author: PeerId, view: int = 0, prepared: Certificate | None = None
    ) -> Timeout:
        """Sign a timeout as any validator."""
        high = 0 if prepared is None else prepared.view + 1
        return Timeout(self.vote(author, VoteKind.TIME_OUT, view=view, high=high), prepared)

    def timeouts(self, view: int = 0, prepared: Certificate | None = None) -> TimeoutCertificate:
        """Build a timeout certificate signed by the first n−f other validators."""
        chosen = self.others[: self.quorum]
        votes = {name: self.timeout(name, view, prepared).vote for name in chosen}
        return make_timeout_certificate(votes, self.validators, prepared)

    def finalized(self, block: PbftBlock, *, view: int = 0) -> FinalizedBlock:
        """Attach a finalize certificate from the other validators to a block."""
        certificate = self.certificate(VoteKind.FINALIZE, block_digest(block), view=view)
        return FinalizedBlock(block, certificate)

    def sent[T](self, type_: type[T]) -> list[T]:
        """Return the messages of one type that the last input caused."""
        return [m for _, m in self.posts() if isinstance(m, type_)]

    def posts(self) -> Iterable[tuple[PeerId | None, Message]]:
        """Yield (recipient, message) for the last input. The recipient of a broadcast is None."""
        for effect in self.effects:
            if isinstance(effect, Send | Broadcast):
                to = effect.to if isinstance(effect, Send) else None
                yield to, decode_message(effect.message)

    def voted(self, kind: VoteKind) -> list[Vote]:
        """Return the real validator's own votes of one kind that the last input caused."""
        votes = self.sent(Vote)
        votes += [m.vote for m in self.sent(Proposal)] + [m.vote for m in self.sent(Timeout)]
        return [vote for vote in votes if vote.kind is kind and vote.author == self.me]

    def applied[T](self, type_: type[T]) -> list[T]:
        """Return the effects of one type that the last input caused."""
        return [effect for effect in self.effects if isinstance(effect, type_)]
