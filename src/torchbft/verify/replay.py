"""Replay a run from its logs: the chain, then the rounds, then the model behind each signed root.

Nothing is trusted. Blocks are checked against their certificates, statements against their
signatures, payloads against the roots on the ledger, and models by repeating the aggregation from
the start state.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from torchbft.node.model_store import ledger_fields
from torchbft.primitives.errors import DecodeError, TorchbftError
from torchbft.primitives.evidence import ContributionOutcome, Evidence, Fault
from torchbft.primitives.ids import PeerId, Round
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.peer import create_application, evidence_checks
from torchbft.protocols.round.ledger.application import RoundApplication
from torchbft.protocols.round.ledger.changes import Replace
from torchbft.protocols.round.ledger.events import (
    Convicted,
    MemberOutcome,
    MembershipChanged,
    RevealsClosed,
    RootSigned,
    RoundDecided,
    RoundVoid,
)
from torchbft.protocols.round.ledger.jury import threshold_of
from torchbft.protocols.round.ledger.messages import ABSTAIN_SLOT, Abstention
from torchbft.protocols.round.ledger.outcomes import (
    OBSERVATIONS,
    check_bad_opening,
    check_malformed,
    payload_holders,
)
from torchbft.protocols.round.ledger.queries import equivocators
from torchbft.protocols.round.ledger.rules import aggregated_updates, step_inputs, steps_of
from torchbft.protocols.round.ledger.state import GenesisConfig, PayloadRef, RoundState
from torchbft.protocols.round.ledger.validation import check_equivocation
from torchbft.protocols.round.roles.accusations import fault_reports
from torchbft.protocols.round.roles.interface import ReportFault
from torchbft.storage.checkpoints import checkpoint_name
from torchbft.tensors.advance import LedgerFields, advance
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.files.state_file import START_FILE
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState
from torchbft.tensors.step.round_aggregate import Advanced
from torchbft.verify.chain import MergedChain, apply_block
from torchbft.verify.feature_log import VERIFIER_PARTS, FeatureLog
from torchbft.verify.findings import (
    CheckedModel,
    Findings,
    LedgerFault,
    MemberResult,
    VerifiedRound,
)
from torchbft.verify.logs import transaction_error
from torchbft.verify.pruning import PayloadListing
from torchbft.verify.run_directory import member_name


@dataclass(frozen=True, slots=True)
class _MissingPayload:
    """An accepted payload that some of its ``holders`` are ``lacking``. It is ``lost`` if no
    directory has an intact copy.
    """

    round: int
    author: str
    holders: Sequence[Path]
    lacking: Sequence[Path]
    lost: bool


@dataclass(slots=True)
class ModelReplay:
    """Recomputes the agreed states from the start state, and checks the checkpoints against them.

    Attributes:
        payloads: The intact payload files, by root.
        folders: The available members' directories of this run.
        state: The state after the last replayed round. None after a round that could not be
            replayed, until a checkpoint with a signed root is found.
        unchecked: The checkpoints that have not been compared with the ledger yet.
        model: The newest checkpoint that passed its check.
    """

    run: RunSpec
    pipeline: UpdatePipeline
    payloads: dict[bytes, Path]
    folders: Sequence[Path]
    findings: Findings
    state: AgreedState | None = None
    unchecked: set[Path] = field(default_factory=set)
    layout: StateLayout | None = field(init=False, default=None)
    model: CheckedModel | None = field(init=False, default=None)
    _listings: dict[Path, PayloadListing] = field(init=False)
    _missing: list[_MissingPayload] = field(init=False, default_factory=list)

    def __post_init__(self) -> None:
        self._listings = {folder: PayloadListing(folder / "payloads") for folder in self.folders}
        if self.state is not None:
            self.layout = self.state.layout

    def load_start(self, starts: Sequence[Path]) -> None:
        """Load the start state. All copies must match the run file's root, or else the majority."""
        self.unchecked.difference_update(starts)
        roots: dict[Path, str] = {}
        for path in starts:
            try:
                roots[path] = AgreedState.load(path, copy=False).root().hex()
                self.findings.count("start states")
            except TorchbftError as error:
                self.findings.problem(str(path), error.what)
        if not starts:
            self.findings.problem(
                START_FILE, "no peer kept the start state, so nothing can be replayed"
            )
        if not roots:
            return
        named = self.run.task.start_root
        expected = named or Counter(roots.values()).most_common(1)[0][0]
        what = "differs from the start state " + ("in the run file" if named else "of most peers")
        for path in (path for path, root in roots.items() if root != expected):
            self.findings.problem(str(path), what)
        chosen = next((path for path, root in roots.items() if root == expected), None)
        if chosen is not None:
            self.findings.models[0] = str(chosen)
        self.state = AgreedState.load(chosen or next(iter(roots)))
        self.layout = self.state.layout

    def note_missing(self, ended: RoundState, accepted: Sequence[PayloadRef]) -> None:
        """Note the accepted payloads that a member authored or attested to hold, but does not have.

        A member that was offline attested nothing and owes nothing.
        """
        for item in accepted:
            owing = set(payload_holders(ended, item.author)) - equivocators(ended)
            available = [folder for folder in self.folders if member_name(folder) in owing]
            lacking = [f for f in available if item.payload_root not in self._listings[f].roots]
            lost = bool(available) and item.payload_root not in self.payloads
            if lacking or lost:
                self._missing.append(
                    _MissingPayload(ended.number, item.author, available, lacking, lost)
                )

    def forget_holder(self, name: str) -> None:
        """Excuse a successor from holding the payloads that its predecessor attested so far."""
        for index, missing in enumerate(self._missing):
            holders = [folder for folder in missing.holders if member_name(folder) != name]
            lacking = [folder for folder in missing.lacking if folder in holders]
            lost = missing.lost and bool(holders)
            self._missing[index] = replace(missing, holders=holders, lacking=lacking, lost=lost)

    def report_missing(self, current: int, members: int, largest: int) -> None:
        """Report each missing payload as pruned if the disk budget explains it, else as a problem.

        Args:
            current: The last round that the logs opened.
            members: How many members the run has had.
            largest: The largest payload length that a member revealed.
        """
        if self.layout is not None:  # nodes store nothing larger
            largest = min(largest, self.pipeline.codec.max_bytes(self.layout))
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
                        f" {member_name(folder)} attested to hold{why}",
                    )
            if missing.lost and any(number < required[folder] for folder in missing.holders):
                pruned.add(number)
            elif missing.lost:
                self.findings.problem(f"round {number}", f"nobody kept the payload of {author}")
        self.findings.pruned = sorted(pruned.intersection(self.findings.not_replayed))
        if self.findings.pruned:
            self.findings.count("pruned rounds covered by signatures", len(self.findings.pruned))

    def replay_round(
        self, ended: RoundState, accepted: Sequence[PayloadRef], signed: bytes
    ) -> Advanced | None:
        """Repeat a round's aggregation and check the result against the signed root.

        If a payload or the preceding state is missing, continue from a checkpoint with that root.

        Returns:
            How the rule treated the updates, if the aggregation gave the signed root.
        """
        after, advanced = self._try_aggregate(ended, accepted) or (None, None)
        if after is None:
            self.findings.not_replayed.append(ended.number)
            after = self._from_checkpoint(ended.number, signed)
        elif after.root() != signed:
            advanced = None
            self.findings.problem(
                f"round {ended.number}",
                f"the replay gives root {after.root().hex()[:16]}…,"
                f" but a quorum signed {signed.hex()[:16]}…",
            )
        self.state = after
        self._check_checkpoints(ended.number, signed, signed=True, replayed=advanced is not None)
        return advanced

    def _try_aggregate(
        self, ended: RoundState, kept: Sequence[PayloadRef]
    ) -> tuple[AgreedState, Advanced] | None:
        """Repeat a round's aggregation, or return None if the available files do not suffice."""
        accepted, left_out = step_inputs(self.run.format, ended, kept)
        if self.state is None or any(item.payload_root not in self.payloads for item in accepted):
            return None
        try:
            return self._aggregate(self.state, ended, accepted, left_out)
        except (TorchbftError, OSError) as error:
            present = all(self.payloads[item.payload_root].exists() for item in accepted)
            # otherwise a running node has just pruned it
            if present or self.run.payload_budget is None:
                what = f"cannot be replayed: {error}"
                self.findings.problem(f"round {ended.number}", what)
        return None

    def finish(self, unsigned: Iterable[tuple[RoundState, Sequence[PayloadRef]]]) -> None:
        """Check the remaining checkpoints, because users take the newest one as the result.

        A checkpoint of a round whose root is not signed yet must equal the replayed state. Any
        other remaining checkpoint is a problem.
        """
        for ended, accepted in unsigned:
            if result := self._try_aggregate(ended, accepted):
                self._check_checkpoints(ended.number, result[0].root(), signed=False, replayed=True)
        for path in sorted(path for path in self.unchecked if path.exists()):
            self.findings.problem(str(path), "no quorum signed this state in the available logs")

    def _check_checkpoints(
        self, number: int, expected: bytes, *, signed: bool, replayed: bool
    ) -> None:
        """Check that every member's checkpoint after a round has the expected root."""
        for path in self._checkpoints_after(number):
            self.unchecked.discard(path)
            if not path.exists():
                continue
            try:
                root = AgreedState.load(path, copy=False).root()
            except TorchbftError as error:
                self.findings.problem(str(path), error.what)
                continue
            if root != expected:
                wrong = "does not have the root that a quorum signed"
                self.findings.problem(
                    str(path), wrong if signed else "differs from the replayed state"
                )
                continue
            self.findings.count("saved states")
            if signed:
                self.findings.models.setdefault(number + 1, str(path))
            if self.model is None or self.model.round < number:
                member = member_name(path.parents[1])
                self.model = CheckedModel(member, str(path), number, root.hex(), signed, replayed)

    def _checkpoints_after(self, number: int) -> list[Path]:
        """Return where each available member would have saved the state after a round."""
        name = checkpoint_name(Round(number + 1))
        return [folder / "checkpoints" / name for folder in self.folders]

    def _aggregate(
        self,
        before: AgreedState,
        ended: RoundState,
        accepted: Sequence[PayloadRef],
        left_out: tuple[str, ...],
    ) -> tuple[AgreedState, Advanced]:
        updates = [
            (PeerId(item.author), self._open_payload(item, before.layout)) for item in accepted
        ]
        result = advance(
            before,
            updates,
            rule=self.pipeline.rule,
            f=ended.f_accepted,
            outer=self.pipeline.outer,
            ledger=fields_after(self.run, before, ended, left_out),
            rounding=self.pipeline.rounding,
            bounds_tensors=self.pipeline.bounds_tensors,
        )
        self.findings.count("rounds aggregated again")
        return result

    def payload_error(self, item: PayloadRef) -> str | None:
        """Return why a payload is malformed, None if it is valid, or ``""`` if it is missing."""
        path = self.payloads.get(item.payload_root)
        if self.layout is None:
            return ""
        most = self.pipeline.codec.max_bytes(self.layout)
        if item.payload_length > most:
            return f"{item.payload_length} bytes, but an update has at most {most}"
        if path is None:
            return ""
        if path.stat().st_size != item.payload_length:
            return f"{path.stat().st_size} bytes, but the reveal claims {item.payload_length}"
        try:
            self.pipeline.codec.open(path, self.layout)
        except DecodeError as error:
            return error.what
        return None

    def _open_payload(self, item: PayloadRef, layout: StateLayout) -> PayloadReader:
        path = self.payloads[item.payload_root]
        if path.stat().st_size != item.payload_length:
            raise DecodeError(f"the payload of {item.author} does not have the revealed length")
        return self.pipeline.codec.open(path, layout)

    def _from_checkpoint(self, number: int, signed: bytes) -> AgreedState | None:
        """Return the first checkpoint after a round that has the signed root, or None."""
        for path in self._checkpoints_after(number):
            try:
                state = AgreedState.load(path)
            except TorchbftError:
                continue
            if state.root() == signed:
                self.findings.count("rounds taken from a signed checkpoint")
                return state
        return None


def fields_after(
    run: RunSpec, before: AgreedState, ended: RoundState, left_out: tuple[str, ...] = ()
) -> LedgerFields:
    """Return the ledger's part of the agreed state after the decided round ``ended``."""
    assert ended.agreed is not None, "a decided round has a ledger summary"
    steps = steps_of(GenesisConfig.from_run(run), ended) if run.training.has_unequal_steps else {}
    return ledger_fields(run, before, ended.number, ended.agreed, steps.items(), left_out)


@dataclass(slots=True)
class LedgerReplay:
    """Feeds the chain to a fresh application and checks the events that it emits.

    Attributes:
        rounds: The rounds so far, by number.
        convicted: The members convicted on the ledger.
        faults: The omissions so far, and the faults whose evidence passed.
        unsigned: The decided rounds whose root has not been signed yet.
    """

    run: RunSpec
    models: ModelReplay
    findings: Findings
    rounds: dict[int, VerifiedRound] = field(default_factory=dict)
    convicted: set[str] = field(default_factory=set)
    faults: list[LedgerFault] = field(default_factory=list)
    unsigned: dict[int, RoundState] = field(default_factory=dict)
    application: RoundApplication = field(init=False)
    features: list[FeatureLog] = field(init=False)
    _largest: int = field(init=False, default=0)

    def __post_init__(self) -> None:
        self.application, self.findings.rounds = create_application(self.run), self.rounds
        self.features = [create(self.findings) for create in VERIFIER_PARTS.parts(self.run)]

    def voting_keys(self, name: str) -> tuple[bytes, ...]:
        """Return every public voting key that a member has had up to the last replayed block."""
        return tuple(public for public, _, _ in self.application.state.keys_of(name))

    def replay(self, chain: MergedChain) -> None:
        """Replay the blocks up to the first gap or error, then check the remaining files."""
        chain.begin(self.application)
        self._replay_blocks(chain)
        state = self.application.state
        self.models.report_missing(state.current.number, len(state.members), self._largest)
        unsigned = [(ended, aggregated_updates(state, ended)) for ended in self.unsigned.values()]
        self.models.finish((ended, updates) for ended, updates in unsigned if updates is not None)

    def _replay_blocks(self, chain: MergedChain) -> None:
        application = self.application
        for height in range(1, len(chain.places) + 1):
            if height not in chain.places:
                self.findings.problem(
                    f"block {height}", "missing from every log, unlike later ones"
                )
                return
            place, reason = chain.places[height], chain.block_error(height)
            if reason:
                self.findings.problem(place, f"block {height}: {reason}")
                return
            self._check_transactions(chain.txs(height), place)
            result = apply_block(chain, application, height)
            self.findings.count("blocks")
            for event in result.events:
                self._on_event(event, application.state.round_of, place)
                for log in self.features:
                    log.on_event(event, application.state, place)

    def _check_transactions(self, txs: Sequence[bytes], place: str) -> None:
        for index, tx in enumerate(txs):
            reason = transaction_error(tx, self.run, self.voting_keys)
            if reason:
                self.findings.problem(place, f"transaction {index}: {reason}")
            else:
                self.findings.count("transactions")

    def _on_event(
        self, event: object, round_of: Callable[[int], RoundState | None], place: str
    ) -> None:
        match event:
            case RevealsClosed():
                self._largest = max([self._largest, *(i.payload_length for i in event.revealed)])
            case RoundDecided():
                ended = round_of(event.round)
                assert ended is not None, "a round that was just decided is current or previous"
                self._on_decided(event, ended, place)
            case RoundVoid():
                self.unsigned.pop(event.round, None)
                self._record_round(event, round_of(event.round), place)
            case MembershipChanged():
                for change in event.made:
                    if isinstance(change, Replace):
                        self.models.forget_holder(change.name)
            case RootSigned():
                self._on_root_signed(event, place)
            case Convicted() if event.evidence.fault == Fault.FAILED_AUDIT:
                self.findings.count("convictions")  # by f + 1 verdicts, which the replay tallied
                self.convicted.add(event.peer)
            case Convicted():
                self._check_conviction(event.evidence, place)

    def _on_decided(self, event: RoundDecided, ended: RoundState, place: str) -> None:
        self.unsigned[event.round] = ended
        self.findings.count("rounds")
        self.models.note_missing(ended, event.accepted)
        self._record_round(event, ended, place)

    def _record_round(
        self, event: RoundDecided | RoundVoid, ended: RoundState | None, place: str
    ) -> None:
        """Record a round's outcomes, and its faults except for those whose evidence fails."""
        if isinstance(event, RoundVoid):
            verified = VerifiedRound(event.round, True, event.reason, (), ())
        else:
            accepted = tuple(item.author for item in event.accepted)
            verified = VerifiedRound(event.round, False, "", accepted, ())
        self.rounds[event.round] = verified
        if ended is None:  # a quorum signed all of the next round before this one ended
            if event.outcomes:
                self.findings.problem(
                    place, "settles two rounds at once, which honest members never do"
                )
            return
        details = {one.peer: self._detail(one, ended, place) for one in event.outcomes}
        self.rounds[event.round] = replace(
            verified,
            results=tuple(
                MemberResult(o.peer, str(o.outcome), o.reason, o.proof, details[o.peer] or "")
                for o in event.outcomes
            ),
            members=tuple(member.name for member in ended.members),
            contributors=len(ended.contributors),
            f=ended.f,
            threshold=threshold_of(self.application.state, ended),
        )
        self.faults += [
            LedgerFault(report.peer, str(report.fault), event.round, report.named, report.reason)
            for report in fault_reports(event)
            if isinstance(report, ReportFault) and details[report.peer] is not None
        ]

    def _detail(self, outcome: MemberOutcome, ended: RoundState, place: str) -> str | None:
        """Check an outcome's evidence. Return ``MemberResult.detail``, or None if it fails."""
        detail: str | None = ""
        if outcome.outcome == ContributionOutcome.MALFORMED and outcome.proof == OBSERVATIONS:
            (item,) = (item for item in ended.revealed if item.author == outcome.peer)
            detail = self.models.payload_error(item)
            if detail is None:
                self.findings.problem(place, f"the payload of {outcome.peer} is not malformed")
        elif outcome.outcome == ContributionOutcome.ABSTAINED:
            slot = ended.slot(ABSTAIN_SLOT, outcome.peer)
            if slot is not None and isinstance(statement := slot.statement, Abstention):
                detail = statement.reason
        if outcome.evidence is None:
            return detail
        if not self._is_valid_evidence(outcome.evidence, ended):
            self.findings.problem(place, f"evidence against {outcome.peer} is invalid")
            return None
        self.findings.count("evidence")
        return detail

    def _on_root_signed(self, event: RootSigned, place: str) -> None:
        decided = self.unsigned.pop(event.round, None)
        if decided is None:
            self.findings.problem(place, f"signs a root for the undecided round {event.round}")
            return
        self.findings.count("signed roots")
        verified = replace(self.rounds[event.round], root=event.root.hex())
        updates = aggregated_updates(self.application.state, decided)
        assert updates is not None, "a round with a signed root waits for nothing"
        if advanced := self.models.replay_round(decided, updates, event.root):
            weights = dict.fromkeys(verified.accepted, 0.0)  # the rule may not get them all
            weights |= {str(peer): share for peer, share in advanced.weights.items()}
            verified = replace(verified, weights=weights, norm_outliers=advanced.refused_by_norm)
        self.rounds[event.round] = verified

    def _is_valid_evidence(self, evidence: Evidence, ended: RoundState) -> bool:
        """Return whether evidence on the ledger also convinces a third party."""
        member = ended.member(evidence.accused)
        if member is None:
            return False
        if evidence.fault == Fault.MALFORMED_PAYLOAD:
            return check_malformed(evidence, ended.members, ended.voting.f)
        if evidence.fault == Fault.BAD_OPENING:
            return check_bad_opening(evidence, member.voting)
        return check_equivocation(evidence, member.voting)

    def _check_conviction(self, evidence: Evidence, place: str) -> None:
        check = evidence_checks(self.run).get(evidence.fault)
        keys = self.voting_keys(evidence.accused)
        holds = check is not None and any(check(evidence, public) for public in keys)
        if holds:
            self.findings.count("convictions")
            self.convicted.add(evidence.accused)
            # the number in a double vote is a block height
            number = None if evidence.fault == Fault.DOUBLE_VOTE else evidence.round
            fault = LedgerFault(evidence.accused, str(evidence.fault), number, True, "signed twice")
            self.faults.append(fault)
        else:
            self.findings.problem(place, f"{evidence.accused} is convicted without proof")
