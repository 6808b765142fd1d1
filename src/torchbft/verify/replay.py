"""Replays a run from its logs: the chain, the rounds, and the model of every signed root.

Trusts nobody: blocks count by their certificates, statements by their signatures, payloads by the
roots on the ledger, and the model by aggregating it again from the start state.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from torchbft.node.model_store import START
from torchbft.primitives.abci import FinalizeResult, Misbehaviour
from torchbft.primitives.errors import DecodeError, TorchbftError
from torchbft.primitives.evidence import ContributionOutcome, Evidence, Fault
from torchbft.primitives.ids import Height, PeerId, Round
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
from torchbft.protocols.peer import create_application, evidence_checks
from torchbft.protocols.round.application import RoundApplication
from torchbft.protocols.round.events import (
    Convicted,
    MemberOutcome,
    RevealsClosed,
    RootSigned,
    RoundDecided,
    RoundVoid,
)
from torchbft.protocols.round.outcomes import (
    OBSERVATIONS,
    check_bad_opening,
    check_malformed,
    payload_holders,
)
from torchbft.protocols.round.queries import equivocators
from torchbft.protocols.round.state import PayloadRef, RoundState
from torchbft.protocols.round.validation import check_equivocation
from torchbft.storage.checkpoints import checkpoint_name
from torchbft.tensors.advance import LedgerFields, advance
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState
from torchbft.verify.findings import Findings, MemberResult, VerifiedRound
from torchbft.verify.logs import LogRecord, transaction_error
from torchbft.verify.pruning import PayloadListing
from torchbft.verify.validator_sets import ValidatorSets


class MergedChain(Protocol):
    """The blocks of all logs together, whatever ordered them: one per height, or a conflict."""

    convicted: set[str]
    places: dict[int, str]
    """Heights that some log holds, and where."""

    def add(self, records: Sequence[LogRecord]) -> None:
        """Check one peer's log of blocks and compare it with the others'."""

    def begin(self, application: RoundApplication) -> None:
        """What comes after is read in order of height, along with this application."""

    def fault(self, height: int) -> str | None:
        """Why the block does not follow from those before it and what the application made of
        them."""

    def txs(self, height: int) -> Sequence[bytes]: ...

    def misbehaviour(self, height: int) -> Sequence[Misbehaviour]:
        """Double votes that the engine reported to the application with the block."""

    def applied(self, height: int, result: FinalizeResult) -> None:
        """Take what the application made of the block."""


@dataclass(slots=True)
class PbftChain:
    """``MergedChain`` of the embedded ledger."""

    run_id: bytes
    sets: ValidatorSets
    findings: Findings
    blocks: dict[int, FinalizedBlock] = field(default_factory=dict)
    places: dict[int, str] = field(default_factory=dict)
    conflicts: list[tuple[FinalizedBlock, FinalizedBlock, str]] = field(default_factory=list)
    convicted: set[str] = field(default_factory=set)
    app_hash: bytes = b""
    _by: dict[int, bytes] = field(default_factory=dict)
    """Digest of the set by which a block's certificate was checked: the newest known then."""

    def add(self, records: Sequence[LogRecord]) -> None:
        before: FinalizedBlock | None = None
        for record in records:
            try:
                finalized = decode_finalized(record.data)
            except DecodeError as error:
                self.findings.problem(record.place, f"is no finalized block: {error.what}")
                return
            wrong = self._wrong(finalized, before)
            if wrong:
                self.findings.problem(record.place, wrong)
                return
            self.findings.count("certificates")
            self.findings.count("certificate signatures", len(finalized.certificate.signers))
            self._compare(finalized, record.place)
            before = finalized

    def _wrong(self, finalized: FinalizedBlock, before: FinalizedBlock | None) -> str | None:
        wrong = finalized_block_error(finalized, self.sets.at(finalized.block.height), self.run_id)
        if wrong:
            return f"block {finalized.block.height}: {wrong}"
        if before is None:
            return None
        if finalized.block.height != before.block.height + 1:
            return f"block {finalized.block.height} comes after block {before.block.height}"
        follows = finalized.block.previous == block_digest(before.block)
        return None if follows else f"block {finalized.block.height} does not follow the one before"

    def _compare(self, finalized: FinalizedBlock, place: str) -> None:
        height = finalized.block.height
        known = self.blocks.setdefault(height, finalized)
        self.places.setdefault(height, place)
        if known is finalized:
            self._by[height] = self.sets.at(height).digest
            self.sets.follow(finalized.block)
        elif block_digest(known.block) != block_digest(finalized.block):
            self.conflicts.append((known, finalized, place))

    def convict(self, timeouts: Sequence[TimeoutCertificate]) -> None:
        """Say who is to blame where two certified blocks of one height differ."""
        for known, other, place in self.conflicts:
            height = known.block.height
            validators = self.sets.at(height)
            held = [  # liars' logs may hold time-outs that nobody signed
                said
                for said in timeouts
                if said.height == height
                and timeout_certificate_error(said, validators, self.run_id) is None
            ]
            proof = find_fork_evidence(known, other, held, validators, self.run_id)
            guilty = sorted({evidence.accused for evidence in proof})
            self.convicted.update(guilty)
            self.findings.problem(
                place,
                f"block {height} differs from the one in {self.places[height]}, both certified;"
                f" this convicts {', '.join(guilty) or 'nobody with the time-outs at hand'}",
            )

    def begin(self, application: RoundApplication) -> None:
        self.app_hash = application.info().last_app_hash

    def fault(self, height: int) -> str | None:
        finalized, before = self.blocks[height], self.blocks.get(height - 1)
        previous = block_digest(before.block) if before else GENESIS_DIGEST
        if finalized.block.previous != previous:
            return "does not follow the one before"
        if finalized.block.app_hash != self.app_hash:
            return "carries a false application hash"
        validators = self.sets.at(height)
        if validators.digest == self._by[height]:
            return None
        return finalized_block_error(finalized, validators, self.run_id)

    def txs(self, height: int) -> Sequence[bytes]:
        return self.blocks[height].block.txs

    def misbehaviour(self, height: int) -> Sequence[Misbehaviour]:
        return ()

    def applied(self, height: int, result: FinalizeResult) -> None:
        self.app_hash = result.app_hash
        self.sets.follow(self.blocks[height].block)


@dataclass(frozen=True, slots=True)
class _Missing:
    """An accepted payload that some of its ``holders`` are ``lacking``; ``lost`` if no directory
    has an intact copy."""

    round: int
    author: str
    holders: Sequence[Path]
    lacking: Sequence[Path]
    lost: bool


@dataclass(slots=True)
class ModelReplay:
    """The agreed states, aggregated again from the start."""

    run: RunSpec
    recipe: UpdatePipeline
    payloads: dict[bytes, Path]
    folders: Sequence[Path]
    """Of the members at hand, each named after its member."""
    findings: Findings
    state: AgreedState | None = None
    """None where it cannot be told: until a saved state has the root that a quorum signed."""
    unchecked: set[Path] = field(default_factory=set)
    """Saved states that nothing on the ledger has been compared with yet."""
    layout: StateLayout | None = field(init=False, default=None)
    _listings: dict[Path, PayloadListing] = field(init=False)
    _missing: list[_Missing] = field(init=False, default_factory=list)

    def __post_init__(self) -> None:
        self._listings = {folder: PayloadListing(folder / "payloads") for folder in self.folders}
        if self.state is not None:
            self.layout = self.state.layout

    def begin(self, starts: Sequence[Path]) -> None:
        """Load the start state: one for all peers, and the one that the run file names."""
        self.unchecked.difference_update(starts)
        roots: dict[Path, str] = {}
        for path in starts:
            try:
                roots[path] = AgreedState.load(path).root().hex()
                self.findings.count("start states")
            except TorchbftError as error:
                self.findings.problem(str(path), error.what)
        if not starts:
            self.findings.problem(START, "no peer kept the start state, so nothing can be redone")
        if not roots:
            return
        named = self.run.task.start_root
        right = named or Counter(roots.values()).most_common(1)[0][0]
        what = "is not the start that the run file names" if named else "differs from most starts"
        for path in (path for path, root in roots.items() if root != right):
            self.findings.problem(str(path), what)
        chosen = next((path for path, root in roots.items() if root == right), None)
        self.state = AgreedState.load(chosen or next(iter(roots)))
        self.layout = self.state.layout

    def check_held(self, ended: RoundState, accepted: Sequence[PayloadRef]) -> None:
        """Note the accepted payloads that a member signed to hold, or wrote, and does not have.

        A member that was away signed nothing and owes none. ``check_missing`` reports the rest.
        """
        for item in accepted:
            owing = set(payload_holders(ended, item.author)) - equivocators(ended)
            at_hand = [folder for folder in self.folders if folder.name in owing]
            lacking = [f for f in at_hand if item.payload_root not in self._listings[f].roots]
            lost = bool(at_hand) and item.payload_root not in self.payloads
            if lacking or lost:
                self._missing.append(_Missing(ended.number, item.author, at_hand, lacking, lost))

    def check_missing(self, current: int, members: int, largest: int) -> None:
        """Report each missing payload as pruned if the disk budget explains it, else as a problem.

        Args:
            current: The last round that the logs opened.
            members: How many members the run has had.
            largest: The largest payload length that a member revealed.
        """
        if self.layout is not None:  # nodes do not store what is longer
            largest = min(largest, self.recipe.codec.max_bytes(self.layout))
        budget = self.run.payload_budget
        required = {
            folder: listing.first_required(budget, current, members, largest)
            for folder, listing in self._listings.items()
        }
        why = "" if budget is None else f"; a budget of {budget:,} bytes does not explain that"
        pruned = set()
        for missing in self._missing:
            number, author = missing.round, missing.author
            for folder in missing.lacking:
                if number >= required[folder]:
                    self.findings.problem(
                        str(folder / "payloads"),
                        f"lacks the payload of {author} in round {number}, which"
                        f" {folder.name} signed to hold{why}",
                    )
            if missing.lost and any(number < required[folder] for folder in missing.holders):
                pruned.add(number)
            elif missing.lost:
                self.findings.problem(f"round {number}", f"nobody kept the payload of {author}")
        self.findings.pruned = sorted(pruned.intersection(self.findings.not_replayed))
        if self.findings.pruned:
            self.findings.count("pruned rounds covered by signatures", len(self.findings.pruned))

    def redo(self, ended: RoundState, accepted: Sequence[PayloadRef], signed: bytes) -> None:
        """Aggregate a round again; its root must be the signed one. Where that cannot be done from
        the folders at hand, a saved state with the signed root is gone on from."""
        where, after = f"round {ended.number}", self._outcome(ended, accepted)
        if after is None:
            self.findings.not_replayed.append(ended.number)
            after = self._from_checkpoint(ended.number, signed)
        elif after.root() != signed:
            self.findings.problem(
                where,
                f"aggregating again gives root {after.root().hex()[:16]}…,"
                f" but a quorum signed {signed.hex()[:16]}…",
            )
        self.state = after
        self._check_saved(ended.number, signed, "does not have the root that a quorum signed")

    def _outcome(self, ended: RoundState, accepted: Sequence[PayloadRef]) -> AgreedState | None:
        """What a round makes of the state before it; None if the folders at hand do not tell."""
        if self.state is None or any(item.payload_root not in self.payloads for item in accepted):
            return None
        try:
            return self._advanced(self.state, ended, accepted)
        except (TorchbftError, OSError) as error:
            present = all(self.payloads[item.payload_root].exists() for item in accepted)
            if present or self.run.payload_budget is None:  # else a running node just pruned it
                what = f"cannot be aggregated again: {error}"
                self.findings.problem(f"round {ended.number}", what)
        return None

    def finish(self, unsigned: Iterable[tuple[RoundState, Sequence[PayloadRef]]]) -> None:
        """Check the saved states that are left: that of a round whose root is not on the ledger yet
        must be what comes out of it, and there can be no others. People take the newest one."""
        for ended, accepted in unsigned:
            after = self._outcome(ended, accepted)
            if after is not None:
                self._check_saved(ended.number, after.root(), "is not what its round leads to")
        for path in sorted(path for path in self.unchecked if path.exists()):
            self.findings.problem(str(path), "is a state that no quorum signed, by the logs here")

    def _check_saved(self, number: int, right: bytes, otherwise: str) -> None:
        """A state that a peer saved after a round is what people take as the result: it must have
        the right root."""
        for path in self._saved(number):
            self.unchecked.discard(path)
            if not path.exists():
                continue
            try:
                root = AgreedState.load(path).root()
            except TorchbftError as error:
                self.findings.problem(str(path), error.what)
                continue
            self.findings.count("saved states")
            if root != right:
                self.findings.problem(str(path), otherwise)

    def _saved(self, number: int) -> list[Path]:
        """Where the members at hand save the state after a round."""
        name = checkpoint_name(Round(number + 1))
        return [folder / "checkpoints" / name for folder in self.folders]

    def _advanced(
        self, before: AgreedState, ended: RoundState, accepted: Sequence[PayloadRef]
    ) -> AgreedState:
        updates = [(PeerId(item.author), self._payload(item, before.layout)) for item in accepted]
        after, _ = advance(
            before,
            updates,
            rule=self.recipe.rule,
            f=ended.f_accepted,
            outer=self.recipe.outer,
            ledger=fields_after(self.run, before, ended),
        )
        self.findings.count("rounds aggregated again")
        return after

    def why_malformed(self, item: PayloadRef) -> str | None:
        """What is wrong with a payload that f+1 attested as malformed; None if nothing is, and
        empty where nobody kept it."""
        path = self.payloads.get(item.payload_root)
        if self.layout is None:
            return ""
        most = self.recipe.codec.max_bytes(self.layout)
        if item.payload_length > most:
            return f"{item.payload_length} bytes where an update has at most {most}"
        if path is None:
            return ""
        if path.stat().st_size != item.payload_length:
            return f"{path.stat().st_size} bytes where {item.payload_length} were opened"
        try:
            self.recipe.codec.open(path, self.layout)
        except DecodeError as error:
            return error.what
        return None

    def _payload(self, item: PayloadRef, layout: StateLayout) -> PayloadReader:
        path = self.payloads[item.payload_root]
        if path.stat().st_size != item.payload_length:
            raise DecodeError(f"the payload of {item.author} has another length than it opened")
        return self.recipe.codec.open(path, layout)

    def _from_checkpoint(self, number: int, signed: bytes) -> AgreedState | None:
        """The state after a round as a member saved it, if it has the signed root."""
        for path in self._saved(number):
            try:
                state = AgreedState.load(path)
            except TorchbftError:
                continue
            if state.root() == signed:
                self.findings.count("rounds taken from a signed checkpoint")
                return state
        return None


def fields_after(run: RunSpec, before: AgreedState, ended: RoundState) -> LedgerFields:
    """The ledger's part of the agreed state after a fixed round."""
    agreed = ended.agreed
    assert agreed is not None, "a fixed round has its ledger fields"
    return LedgerFields(
        round=ended.number + 1,
        inner_step=before.inner_step + run.training.inner_steps,
        pass_index=agreed.pass_index,
        cursor=agreed.cursor,
        membership_digest=agreed.membership_digest,
        credit_digest=agreed.credit_digest,
    )


@dataclass(slots=True)
class LedgerReplay:
    """Feeds the chain to the application and checks what comes out."""

    run: RunSpec
    models: ModelReplay
    findings: Findings
    rounds: dict[int, VerifiedRound] = field(default_factory=dict)
    convicted: set[str] = field(default_factory=set)
    fixed: dict[int, tuple[RoundState, tuple[PayloadRef, ...]]] = field(default_factory=dict)
    application: RoundApplication = field(init=False)
    _largest: int = field(init=False, default=0)

    def __post_init__(self) -> None:
        self.application = create_application(self.run)

    def publics(self, name: str) -> tuple[bytes, ...]:
        """The voting keys that a member has or had by the block that was read last."""
        return tuple(public for public, _, _ in self.application.state.keys_of(name))

    def through(self, chain: MergedChain) -> None:
        """All blocks from the first on, as far as they go without a gap."""
        chain.begin(self.application)
        self._blocks(chain)
        state = self.application.state
        self.models.check_missing(state.current.number, len(state.members), self._largest)
        self.models.finish(self.fixed.values())

    def _blocks(self, chain: MergedChain) -> None:
        application = self.application
        for height in range(1, len(chain.places) + 1):
            if height not in chain.places:
                self.findings.problem(f"block {height}", "no log holds it, but later ones are here")
                return
            place, wrong = chain.places[height], chain.fault(height)
            if wrong:
                self.findings.problem(place, f"block {height} {wrong}")
                return
            txs = chain.txs(height)
            self._transactions(txs, place)
            result = application.finalize_block(Height(height), txs, chain.misbehaviour(height))
            application.commit()
            chain.applied(height, result)
            self.findings.count("blocks")
            for event in result.events:
                self._event(event, application.state.round_of, place)

    def _transactions(self, txs: Sequence[bytes], place: str) -> None:
        for index, tx in enumerate(txs):
            wrong = transaction_error(tx, self.run, self.publics)
            if wrong:
                self.findings.problem(place, f"transaction {index} {wrong}")
            else:
                self.findings.count("transactions")

    def _event(
        self, event: object, round_of: Callable[[int], RoundState | None], place: str
    ) -> None:
        match event:
            case RevealsClosed():
                self._largest = max([self._largest, *(i.payload_length for i in event.revealed)])
            case RoundDecided():
                ended = round_of(event.round)
                assert ended is not None, "a round that was just fixed is current or previous"
                self._round_fixed(event, ended, place)
            case RoundVoid():
                self.fixed.pop(event.round, None)
                results = self._results(event.outcomes, round_of(event.round), place)
                self.rounds[event.round] = VerifiedRound(
                    event.round, True, event.reason, (), results
                )
                self._evidence(event.outcomes, round_of(event.round), place)
            case RootSigned():
                self._root_signed(event, place)
            case Convicted():
                self.convicted.add(event.peer)
                self._convicted(event.evidence, place)

    def _round_fixed(self, event: RoundDecided, ended: RoundState, place: str) -> None:
        self.fixed[event.round] = (ended, event.accepted)
        accepted = tuple(item.author for item in event.accepted)
        results = self._results(event.outcomes, ended, place)
        self.rounds[event.round] = VerifiedRound(event.round, False, "", accepted, results)
        self.findings.count("rounds")
        self.models.check_held(ended, event.accepted)
        self._evidence(event.outcomes, ended, place)

    def _results(
        self, outcomes: Sequence[MemberOutcome], ended: RoundState | None, place: str
    ) -> tuple[MemberResult, ...]:
        """Outcomes for people; a payload called malformed is decoded, and must not decode."""
        if ended is None:  # a quorum said all of the next round before this one was over
            if outcomes:
                self.findings.problem(
                    place, "settles two rounds at once, which honest members never do"
                )
            return ()
        opened = {item.author: item for item in ended.revealed}
        results = []
        for told in outcomes:
            detail: str | None = ""
            if told.outcome == ContributionOutcome.MALFORMED and told.proof == OBSERVATIONS:
                detail = self.models.why_malformed(opened[told.peer])
                if detail is None:
                    self.findings.problem(place, f"the payload of {told.peer} is not malformed")
            results.append(
                MemberResult(told.peer, str(told.outcome), told.reason, told.proof, detail or "")
            )
        return tuple(results)

    def _root_signed(self, event: RootSigned, place: str) -> None:
        told, fixed = self.rounds.get(event.round), self.fixed.pop(event.round, None)
        if told is None or fixed is None:
            self.findings.problem(place, f"signs a root of round {event.round}, which is not fixed")
            return
        self.findings.count("signed roots")
        root = event.root.hex()
        self.rounds[event.round] = VerifiedRound(
            told.round, told.void, told.reason, told.accepted, told.results, root
        )
        self.models.redo(*fixed, event.root)

    def _evidence(
        self, outcomes: Sequence[MemberOutcome], ended: RoundState | None, place: str
    ) -> None:
        """Evidence that the ledger names must convince an outsider too."""
        for outcome in outcomes:
            evidence = outcome.evidence
            if evidence is None or ended is None:
                continue
            if self._convinces(evidence, ended):
                self.findings.count("evidence")
            else:
                self.findings.problem(place, f"evidence against {evidence.accused} does not hold")

    def _convinces(self, evidence: Evidence, ended: RoundState) -> bool:
        seat = ended.member(evidence.accused)
        if seat is None:
            return False
        if evidence.fault == Fault.MALFORMED_PAYLOAD:
            return check_malformed(evidence, ended.members, ended.voting.f)
        if evidence.fault == Fault.BAD_OPENING:
            return check_bad_opening(evidence, seat.voting)
        return check_equivocation(evidence, seat.voting)

    def _convicted(self, evidence: Evidence, place: str) -> None:
        check = evidence_checks(self.run).get(evidence.fault)
        keys = self.publics(evidence.accused)
        holds = check is not None and any(check(evidence, public) for public in keys)
        if holds:
            self.findings.count("convictions")
        else:
            self.findings.problem(place, f"{evidence.accused} is convicted without proof")
