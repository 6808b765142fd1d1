"""The audit settings and state on the ledger. Their encoding is hashed, so it must not change."""

from __future__ import annotations

import re
from enum import StrEnum

import msgspec

from torchbft.primitives.digests import sha256
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.wire import Bytes32, Count, Name, Wire, encode
from torchbft.protocols.round.ledger.assignment import Assignment

RATE_SCALE = 1_000_000
"""The ledger holds the audit rate in millionths."""


class AuditSettings(Wire, frozen=True, tag="audit"):
    """The part of the run file's ``[audit]`` table that the ledger's rules depend on.

    Attributes:
        rate: The chance that an auditor draws a member in a round, out of ``RATE_SCALE``.
        carries: Whether members carry a residual, optimizer state or overlap's local progress
            from round to round.
        step_samples: The samples of one optimizer step.
        start_root: The root of the state before round 0.
    """

    rate: Count
    window: Count
    probation: Count
    exact: bool
    carries: bool
    step_samples: Count
    start_root: bytes = b""
    timeout: float = 0.0

    @staticmethod
    def from_run(run: RunSpec) -> AuditSettings | None:
        """Return the settings of a run, or None if it has no audits."""
        audit, training, root = run.audit, run.training, run.task.start_root
        if audit is msgspec.UNSET:
            return None
        carries = (
            run.aggregation.codec != "float32"
            or training.inner_state == "keep"
            or training.contribution == "momentum"
            or (training.is_overlapped and run.format.checks_overlapped_rounds)
        )
        return AuditSettings(
            max(round(audit.rate * RATE_SCALE), 1),
            audit.window,
            audit.probation,
            audit.exact,
            carries,
            training.accumulate * training.batch_size,
            bytes.fromhex(root) if re.fullmatch("[0-9a-f]{64}", root) else b"",
            float(audit.timeout),
        )


class Claim(Wire, frozen=True):
    """A member's claim that its payload is the result of its assigned training.

    Attributes:
        start_root: The root of the agreed state that the round began with.
        steps: The number of optimizer steps that the assignment holds.
        links: The trace roots of the member's last accepted updates. The state that it carried into
            the round is empty, or the one that one of them committed to.
    """

    round: Count
    member: Name
    payload_root: Bytes32
    trace_root: Bytes32
    start_root: bytes
    assignment: Assignment
    steps: Count
    links: tuple[Bytes32, ...]

    def digest(self) -> bytes:
        """Return the digest that the member signs along with an opening."""
        return sha256("audit/claim", encode(self))


class AuditStage(StrEnum):
    """What an audit waits for."""

    REPLAY = "replay"
    """The auditor's replay of the whole round."""
    CONFIRM = "confirm"
    """The member's witness, which shows whether the auditor really replayed it."""
    REVIEW = "review"
    """A panel's replays of the whole round, before an auditor that often disputes does so again,
    and before a member must open every state after a bisection."""
    DISPUTE = "dispute"
    """The member's transcript or next state, and the step that the auditor objects to."""
    PANEL = "panel"
    """The panel's replays of that step, or of the whole round if the member does not answer."""


class Case(Wire, frozen=True):
    """An audit that is still open.

    Attributes:
        turn: Grows whenever the audit moves on, so that older votes no longer apply.
        replaced: Earlier auditors.
        witness: The witness of the auditor who last reported a match.
        doubted: That auditor, once the member has opened a different witness.
        opening_root: The payload root of the member's opening for this stage, if it has signed one.
        opening_tx: In the exact tier, the transaction with which it signed its transcript.
        step: The disputed step. 0 is the opening itself, and ``claim.steps + 1`` the encoding.
            Until a bisection reaches the panel, the step whose state the member is asked for.
        needed: The equal votes of the panel that decide the audit, at least f + 1.
        silent_by: Validators that timed out without the member's answer.
        held_by: Validators that timed out although the member owed them nothing.
        is_silent: Whether a quorum attested the member's silence, and it has not answered since.
    """

    number: Count
    claim: Claim
    auditor: Name
    stage: str = AuditStage.REPLAY
    turn: Count = 0
    replaced: tuple[Name, ...] = ()
    witness: bytes = b""
    doubted: str = ""
    opening_root: bytes = b""
    opening_length: Count = 0
    opening_tx: bytes = b""
    step: Count = 0
    panel: tuple[Name, ...] = ()
    needed: Count = 0
    failed_by: tuple[Name, ...] = ()
    passed_by: tuple[Name, ...] = ()
    silent_by: tuple[Name, ...] = ()
    held_by: tuple[Name, ...] = ()
    is_silent: bool = False

    @property
    def member(self) -> str:
        """The audited member."""
        return self.claim.member

    @property
    def round(self) -> int:
        """The audited round."""
        return self.claim.round

    @property
    def opening(self) -> tuple[bytes, int]:
        """The root and the length that the member announced. Another member may name that root."""
        return self.opening_root, self.opening_length

    def needs_opening(self, settings: AuditSettings) -> bool:
        """Return whether this stage works on data that the member must serve."""
        if self.stage == AuditStage.PANEL:
            return not self.is_in_absentia
        return self.stage == AuditStage.DISPUTE or (
            settings.carries and self.stage != AuditStage.CONFIRM
        )

    @property
    def has_panel(self) -> bool:
        """Whether a panel judges this stage, and not the auditor."""
        return self.stage in (AuditStage.REVIEW, AuditStage.PANEL)

    @property
    def is_disputed(self) -> bool:
        """Whether the opening is the full one, and not only the carry."""
        return self.stage in (AuditStage.DISPUTE, AuditStage.PANEL)

    @property
    def is_in_absentia(self) -> bool:
        """Whether the panel replays the whole round, because the member has not answered."""
        return self.stage == AuditStage.PANEL and not self.opening_root

    @property
    def is_refuted(self) -> bool:
        """Whether f + 1 replays contradict the claim."""
        return self.stage == AuditStage.PANEL and len(self.failed_by) >= self.needed


class Standing(Wire, frozen=True):
    """A member's audit record.

    Attributes:
        updates: Its updates that have been through a draw.
        flagged: How often its work as an auditor was contradicted.
        owed: The audits that it must still pass to end a suspension.
        rests_until: The first round in which those audits take place.
        links: See ``Claim.links``.
        conviction: The digest of the claim for which it was convicted.
    """

    name: Name
    updates: Count = 0
    passed: Count = 0
    failed: Count = 0
    flagged: Count = 0
    owed: Count = 0
    rests_until: Count = 0
    links: tuple[Bytes32, ...] = ()
    conviction: bytes = b""


class AuditState(Wire, frozen=True, tag="audit"):
    """The ledger extension of a run with audits.

    Attributes:
        standings: Sorted by name.
        undrawn: The claims of the last decided round, until its audits are drawn.
        opened: The number of audits so far, which numbers the next one.
        trained_steps: The optimizer steps of all claims that have been through a draw.
        replayed_steps: The steps that auditors and members have repeated for audits.
        opened_bytes: The bytes of openings that auditors have fetched for their verdicts.
    """

    standings: tuple[Standing, ...] = ()
    undrawn: tuple[Claim, ...] = ()
    cases: tuple[Case, ...] = ()
    opened: Count = 0
    trained_steps: Count = 0
    replayed_steps: Count = 0
    opened_bytes: Count = 0


class Opened(Wire, frozen=True):
    """The opening of the state after ``step``. Step 0 stands for the carry."""

    step: Count
    root: Bytes32
    length: Count


class Bisection(Wire, frozen=True, order=True):
    """The dispute of an audit in the tolerance tier, about the steps in ``(low, high]``.

    Attributes:
        opened: By step, those that exist of the carry, state ``low``, the probe and state ``high``.
        holder: The last auditor with a verdict, who has fetched all of them but a new probe.
        spare: The rounds that the member had left when its last opening was known to have arrived.
    """

    case: Count
    low: Count
    high: Count
    opened: tuple[Opened, ...]
    holder: Name
    spare: Count = 0


class PayloadLengths(Wire, frozen=True, tag="audit-lengths"):
    """The round, author and length of each payload that a light member may have to fetch."""

    held: tuple[tuple[Count, Name, Count], ...] = ()


class AuditMarks(Wire, frozen=True, tag="audit-marks"):
    """More audit state, from version 3 on. Every field is sorted.

    Attributes:
        repeats: The members whose last audit expired. Their next update is audited.
        accusers: The auditors that rest, each with the first round in which it no longer does. In
            the exact tier they get no audits, and otherwise cannot open a dispute alone.
        accepted: The members whose undrawn claims were aggregated.
        deadlines: For each audit whose opening is not known to have arrived, the last round in
            which its member counts.
        receipts: The validators that hold such an opening, each with the audit's number.
        bisections: The open disputes of the tolerance tier.
    """

    repeats: tuple[Name, ...] = ()
    accusers: tuple[tuple[Name, Count], ...] = ()
    accepted: tuple[Name, ...] = ()
    deadlines: tuple[tuple[Count, Count], ...] = ()
    receipts: tuple[tuple[Count, Name], ...] = ()
    bisections: tuple[Bisection, ...] = ()
