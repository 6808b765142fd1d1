"""The verifier's results: counts of what it checked, and the problems that it found."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import TYPE_CHECKING

from torchbft.primitives.faults import Threshold
from torchbft.primitives.telemetry import AuditSummary, MemberStanding
from torchbft.primitives.wording import format_rounds

if TYPE_CHECKING:  # the types of the fields that ``Verdict`` has for the built-in features
    from torchbft.features.credit.ledger.records import Settlement
    from torchbft.features.rollouts.verifier.summary import VerifiedRollouts
    from torchbft.primitives.account_rows import AccountsSummary

FORK = "fork"
"""A value of ``Problem.code``."""
MAX_PROBLEMS_PER_FILE = 5
"""One bad record can invalidate all later ones, so only the first few problems are reported."""


@dataclass(frozen=True, slots=True)
class Problem:
    """One failed check.

    Attributes:
        where: The file, with the record and byte if known, or the block or round.
        what: What is wrong.
        code: ``"fork"`` if two blocks at one height both have a certificate,
            ``"not-started"`` for a continued run without any, and ``"no-final-model"`` for a
            finished run without its model. Otherwise None.
    """

    where: str
    what: str
    code: str | None = None


@dataclass(frozen=True, slots=True)
class MemberResult:
    """The outcome of one member's contribution to a round, according to the ledger.

    Attributes:
        peer: The member's name.
        outcome: A value of ``ContributionOutcome``, such as ``"accepted"`` or ``"malformed"``.
        reason: A reason code, such as ``"no-commitment"``.
        proof: ``"transferable"``, ``"f+1 signed observations"``, or empty if there is no evidence.
        detail: For a malformed payload, the defect that the verifier found in it. For an
            abstention, the reason that the member signed.
    """

    peer: str
    outcome: str
    reason: str
    proof: str
    detail: str = ""


@dataclass(frozen=True, slots=True)
class VerifiedRound:
    """One round as the ledger decided it.

    Attributes:
        round: The round's number, from 0.
        void: Whether the round left the model unchanged.
        reason: Why it was void.
        accepted: The members whose updates were aggregated.
        results: The outcome for each contributor. A void round lists only those at fault.
        root: The signed root of the resulting state in hex, or empty until a quorum has signed it.
        members: The members during the round.
        contributors: How many of them were expected to send an update.
        f: How many Byzantine contributors the round tolerated.
        weights: Each accepted update's share of the aggregate. Empty unless the verifier repeated
            the aggregation and got the signed root.
        norm_outliers: The accepted members whose updates the rule dropped in that aggregation.
        threshold: How many faulty validators and contributors the round tolerated.
    """

    round: int
    void: bool
    reason: str
    accepted: tuple[str, ...]
    results: tuple[MemberResult, ...]
    root: str = ""
    members: tuple[str, ...] = ()
    contributors: int = 0
    f: int = 0
    weights: dict[str, float] = field(default_factory=dict, hash=False)
    norm_outliers: tuple[str, ...] = ()
    threshold: Threshold | None = None


@dataclass(frozen=True, slots=True)
class LedgerFault:
    """A member's fault or omission, according to the verified blocks.

    Attributes:
        peer: The member's name.
        fault: A value of ``Fault``, such as ``"equivocation"`` or ``"late"``.
        round: The round, or None for a fault in consensus.
        proven: The verifier checked its evidence. An omission has none, and happens to honest
            members too.
        reason: A reason code or a short explanation.
    """

    peer: str
    fault: str
    round: int | None
    proven: bool
    reason: str


@dataclass(frozen=True, slots=True)
class VerifiedAudit:
    """One audit, according to the verified blocks.

    Attributes:
        auditor: The last auditor.
        outcome: A value of ``AuditOutcome``, ``"open"`` or ``"unanswered"``.
        disputed: What a panel replayed, such as ``"step 3"``. Empty if there was no panel.
        failed_by: The panel members whose replay contradicted the member.
        passed_by: Those whose replay did not.
    """

    round: int
    member: str
    auditor: str
    outcome: str
    disputed: str
    failed_by: tuple[str, ...]
    passed_by: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Exposure:
    """What a member that failed an audit, or does not answer one, may have changed.

    Rounds have the ledger's numbers, which start at 0 and count void rounds.

    Attributes:
        member: Its name.
        rounds: The rounds that aggregated an update of it which passed no audit.
        audited_round: The first round whose audit it failed or does not answer.
        is_refuted: Replays contradict that round. Otherwise the member was only silent.
        clean_model: The last stored model that precedes all of ``rounds``. Empty if no directory
            has one, or if models were not read.
    """

    member: str
    rounds: tuple[int, ...]
    audited_round: int
    is_refuted: bool
    clean_model: str = ""

    def describe(self) -> str:
        """Return the exposure as one line."""
        verb = "failed" if self.is_refuted else "did not answer"
        text = f"{self.member} {verb} the audit of ledger round {self.audited_round}."
        if not self.rounds:
            return f"{text} Every update of it that counted has passed an audit"
        runs = [[number for _, number in run] for _, run in groupby(enumerate(self.rounds), _gap)]
        listed = ", ".join(f"{run[0]}-{run[-1]}" if run[1:] else str(run[0]) for run in runs)
        text += f" Rounds that aggregated an update of it which passed no audit: {listed}"
        if self.rounds[0]:
            text += f". Any checkpoint up to round-{self.rounds[0]} precedes them"
        model = f". The last stored model before them is {self.clean_model}"
        return text + (model if self.clean_model else "")


def _gap(item: tuple[int, int]) -> int:
    return item[1] - item[0]


@dataclass(frozen=True, slots=True)
class VerifiedAudits:
    """A run's audits.

    Attributes:
        voting_keys: Every key of each convicted member, in hex.
        exposures: One for each member that failed an audit, or does not answer one.
    """

    summary: AuditSummary
    audits: tuple[VerifiedAudit, ...]
    voting_keys: dict[str, tuple[str, ...]] = field(hash=False)
    exposures: tuple[Exposure, ...] = ()

    def describe(self) -> str:
        """Return the audits as one line, and one more for each exposure."""
        return "\n".join(
            [self.summary.describe(), *(exposure.describe() for exposure in self.exposures)]
        )


@dataclass(frozen=True, slots=True)
class CheckedModel:
    """A checkpoint file that passed verification.

    Attributes:
        member: The member in whose directory it is.
        file: Its path.
        round: It is the state after this round, counted from 0.
        root: Its root in hex.
        signed: A quorum signed that root. False while the round still waits for its signatures.
        replayed: The verifier got that root by repeating the round's aggregation.
    """

    member: str
    file: str
    round: int
    root: str
    signed: bool
    replayed: bool


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of ``verify``.

    Attributes:
        checked: How many items of each kind passed, such as ``"blocks"`` or ``"signed roots"``.
        problems: The failed checks, at most ``MAX_PROBLEMS_PER_FILE`` for each file.
        rounds: The rounds, as derived from the ledger.
        convicted: The members against which the ledger or the logs hold proof of a fault.
        head: ``HEIGHT:HASH`` of the last CometBFT block, for ``torchbft join --head``. Empty with
            the embedded ledger.
        not_replayed: Rounds with a signed root whose aggregation was not repeated, because the
            available directories lack a payload or the preceding state. That is normal for a member
            that was offline.
        run_id: The run id in hex, or empty if the run file is invalid. Anyone can fabricate a run,
            so compare it with the id that you got from its members.
        pruned: The rounds of ``not_replayed`` whose payloads were deleted under the run's disk
            budget. The quorum's signatures on their roots cover them.
        model: The newest checkpoint that passed, or None if there is none. A finished run is
            only ``ok`` if its last model is stored, or was rebuilt from the stored updates.
        faults: The proven faults and the omissions in the verified blocks.
        finished: Whether the verified blocks reach the end of the run.
        audits: The audits on the ledger, or None if the run has none.
        accounts: Credit, reputation and stake after the last verified block. None without credit.
        settlements: The settlements for the contract, in a run on a chain.
        rollouts: The workers' records and the staleness, in reinforcement learning.
        unchecked: What cannot be verified in this kind of run. Empty unless it is a gossip run.
        weaknesses: The guarantees that the run lacks because its run file has an older version.
        summaries: What each optional feature reports, by name. That includes the four above.
        standings: Whether each member counts after the last verified block, and why not.
        halted: The blocks end with so many void rounds that the members have halted.
    """

    checked: dict[str, int]
    problems: tuple[Problem, ...] = ()
    rounds: tuple[VerifiedRound, ...] = ()
    convicted: tuple[str, ...] = ()
    head: str = ""
    not_replayed: tuple[int, ...] = ()
    run_id: str = ""
    pruned: tuple[int, ...] = ()
    model: CheckedModel | None = None
    faults: tuple[LedgerFault, ...] = ()
    finished: bool = False
    audits: VerifiedAudits | None = None
    accounts: AccountsSummary | None = None
    settlements: tuple[Settlement, ...] = ()
    unchecked: str = ""
    rollouts: VerifiedRollouts | None = None
    weaknesses: tuple[str, ...] = ()
    summaries: dict[str, object] = field(default_factory=dict)
    standings: dict[str, MemberStanding] = field(default_factory=dict)
    halted: bool = False

    @property
    def ok(self) -> bool:
        """Whether at least one block was verified and no problem was found."""
        return not self.problems and self.checked.get("blocks", 0) > 0

    @property
    def last_signed(self) -> VerifiedRound | None:
        """The newest round with a signed root, if there is one."""
        return next((ended for ended in reversed(self.rounds) if ended.root), None)

    @property
    def model_summary(self) -> str:
        """A sentence on which model was checked and how, or on why none was."""
        model, last = self.model, self.last_signed
        if model is None and last is None:
            return "no model was checked: no round has a signed root in these logs"
        missing = ""
        if last is not None and (model is None or model.round < last.round):
            missing = (
                f"no valid checkpoint here has the newest signed root, {last.root} of round"
                f" {last.round}"
            )
            if last.round in self.not_replayed:
                missing += "; copy a member's checkpoints directory to check that model"
            else:
                missing += "; torchbft export computes that model from the stored updates"
        if model is None:
            return f"no model was checked: {missing}"
        signed = "signed by a quorum" if model.signed else "not yet signed by a quorum"
        replayed = "recomputed" if model.replayed else "not recomputed"
        checked = (
            f"checked the model of {model.member} after round {model.round}: {model.file},"
            f" root {model.root} ({signed}, {replayed} from the round's updates)"
        )
        return f"{checked}. It is outdated: {missing}" if missing else checked

    @property
    def left_out(self) -> str:
        """A sentence on which rounds were not replayed, why, and the remedy. Empty if all were."""
        if not self.not_replayed:
            return ""
        if self.pruned:
            others = sorted({*self.not_replayed} - {*self.pruned})
            also = f" Also {_format_rounds(others)}, for lack of the preceding state."
            return (
                f"{_format_rounds(self.pruned)} pruned under the disk budget and covered by"
                " signatures: blocks, accepted sets and signed roots were checked, but the"
                f" aggregation was not repeated.{also if others else ''} A run created with"
                " torchbft init --archive keeps every round replayable"
            )
        return (
            f"{_format_rounds(self.not_replayed)} not aggregated again: payloads or the preceding"
            " state are missing here, so only blocks, accepted sets and signed roots were checked."
            " For a full replay, copy the directory of a validator that took part into peers/"
        )


def _format_rounds(numbers: Sequence[int]) -> str:
    """Format ascending round numbers, collapsing consecutive ones: ``rounds 0 to 2, 5``."""
    return f"{'rounds' if len(numbers) > 1 else 'round'} {format_rounds(numbers, ' to ')}"


@dataclass(slots=True)
class Findings:
    """Accumulates results during verification."""

    checked: Counter[str] = field(default_factory=Counter)
    problems: list[Problem] = field(default_factory=list)
    not_replayed: list[int] = field(default_factory=list)
    pruned: list[int] = field(default_factory=list)
    rounds: dict[int, VerifiedRound] = field(default_factory=dict)
    models: dict[int, str] = field(default_factory=dict)
    """A file with the signed state after each number of rounds, where one is stored."""
    _per_file: Counter[str] = field(default_factory=Counter)

    def count(self, what: str, number: int = 1) -> None:
        """Count items that passed their check. ``what`` becomes a key of ``Verdict.checked``."""
        self.checked[what] += number

    def problem(self, where: str, what: str, *, code: str | None = None) -> None:
        """Report a failed check, unless its file already has ``MAX_PROBLEMS_PER_FILE``."""
        file = where.split(", record")[0]
        self._per_file[file] += 1
        if self._per_file[file] <= MAX_PROBLEMS_PER_FILE:
            self.problems.append(Problem(where, what, code))
