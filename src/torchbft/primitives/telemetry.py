"""The records of a peer's event trace, ``trace.jsonl``, with one JSON object per line.

Reports read the trace for times and traffic. It is unsigned, so it proves nothing, and no protocol
decision may depend on it. Durations come from the monotonic clock; ``at`` is Unix time.
The docstrings are the source of ``docs/reference/trace-and-metrics.md``.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

import msgspec

from torchbft.primitives.faults import Threshold
from torchbft.primitives.nesting import decode_json
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.shares import due_shares, is_left_out
from torchbft.primitives.wire import Count

MAX_TIMESTAMP = 1e11
"""The year 5138 in Unix time. Every platform can format dates up to it."""


class Record(msgspec.Struct, frozen=True, tag_field="type", kw_only=True, omit_defaults=True):
    """Base class of trace records."""

    at: Annotated[float, msgspec.Meta(ge=0.0, le=MAX_TIMESTAMP)]


class RunStarted(Record, frozen=True, tag="run"):
    """The node of the member ``peer`` started, or a new member first received its trainer's model.

    The values describe the run file, not later membership changes.

    Attributes:
        run_id, name: The run's id in hex, and its name.
        members, validators, contributors: The initial members, and how many vote and train.
        f, quorum: The Byzantine contributors tolerated; the voting power that finalizes a block.
        rule, codec, engine: The aggregation rule, the codec, and ``embedded`` or ``cometbft``.
        inner_steps, batch_size: Batches per round, including accumulation; samples per batch.
        encrypted: Whether payloads are encrypted in transit.
        parameters: The number of trained parameters, or 0 in the record written at a start.
        machine, versions: The operating system and CPU architecture; the Python and torch versions.
    """

    peer: str
    run_id: str
    name: str
    members: tuple[str, ...]
    validators: int
    contributors: int
    f: int
    quorum: int
    rule: str
    codec: str
    engine: str
    inner_steps: int
    batch_size: int
    encrypted: bool
    parameters: int
    machine: str
    versions: dict[str, str]


class BlockFinalized(Record, frozen=True, tag="block"):
    """The block at ``height`` was finalized, with ``txs`` transactions of ``bytes`` in total."""

    height: int
    view: int
    """How many leaders failed before it. Always 0 with CometBFT; see ``certificate``."""
    txs: int
    bytes: int
    seconds: float
    """The time from this peer's first pending transaction to finalization."""


class Certified(Record, frozen=True, tag="certificate"):
    """CometBFT's block at ``height`` needed several attempts: ``view`` proposers failed before it.

    This is a separate record because CometBFT delivers the certificate after the block.
    """

    height: int
    view: int


class PhaseTimed(Record, frozen=True, tag="phase"):
    """The ``seconds`` that the phase ``name`` of a ``round`` took at this peer.

    Phases are written when the round ends, and only if this peer observed all of it. They end when:

    - ``train``: the inner steps are done, as timed by the trainer.
    - ``encode``: the payload is stored. Includes handing the state to the trainer, not evaluation.
    - ``wait``: the last counted commitment has arrived. This is the wait for stragglers.
    - ``commit``, ``reveal``: the ledger closes that window.
    - ``decide``: the ledger decides the accepted set.
    - ``fetch``: all accepted payloads are stored here.
    - ``aggregate``: the new state is computed and saved. With screening, the first candidate.
    - ``judge``: the ledger closes the screening. Only if this peer was asked to judge.
    - ``root``: a quorum has signed the new root.

    A round in which the run stalled has only ``train``, and ``stalled`` for the rest.
    """

    round: int
    name: str
    seconds: float


class Exclusion(msgspec.Struct, frozen=True):
    """An update of ``peer`` that did not count, and why."""

    peer: str
    outcome: str
    """``absent``, ``late``, ``unopened``, ``missing``, ``malformed``, ``equivocated``,
    ``abstained``, ``suspended``, ``probation``, ``leaving``, ``convicted`` or ``rejected-by-rule``.
    """
    reason: str
    """A code such as ``no-commitment`` or ``norm-outlier``, or an abstention's signed reason."""
    evidence: str = ""
    """The kind of proof: ``transferable``, ``f+1 signed observations``, ``rule``, or empty."""


class Delay(msgspec.Struct, frozen=True):
    """The ``seconds`` by which a ``member`` lengthened a ``phase``, and the ``cause``."""

    member: str
    phase: Literal["commit", "open", "attest", "screen"]
    seconds: Annotated[float, msgspec.Meta(ge=0.0, le=MAX_TIMESTAMP)]
    cause: Literal["machine", "link", "fetch", "absent"]


class Symptom(msgspec.Struct, frozen=True):
    """What the track record finds wrong with a ``member``.

    The ``value`` of the ``kind`` ``opposed`` is its standing, and of ``size`` its relative norm.
    That of ``reversed`` is the cosine that shows it.
    """

    member: str
    kind: Literal["opposed", "size", "edited", "reversed"]
    value: Annotated[float, msgspec.Meta(ge=-1e30, le=1e30)]


Fit = Literal["better", "unclear", "worse", "far-worse"]
"""How the agreed model compares with a blank one, on a batch of one member's data."""


class RelayOutage(msgspec.Struct, frozen=True):
    """The ``causes`` for the relays that a node cannot use, and whether the outage ``is_total``."""

    causes: tuple[str, ...]
    is_total: bool

    def __str__(self) -> str:
        which = "any relay" if self.is_total else "every relay"
        return f"is not connected to {which}: {'; '.join(self.causes)}"


class RoundEnded(Record, frozen=True, tag="round"):
    """The outcome and the cost of a ``round``. Written once per round, even across restarts.

    A peer that was offline has no record of the rounds that it skipped.

    Attributes:
        void, reason: Whether the round left the model unchanged, and why.
        contributors: How many of the members train.
        accepted, refusals: The members in the accepted set; the updates that did not count.
        root: The signed root of the new state, in hex.
        sent_control, received_control, sent_payload, received_payload: Traffic on the control
            channel and the data plane since the previous ``round`` record.
        payload_bytes: The size of this peer's payload.
    """

    round: int
    void: bool
    reason: str = ""
    members: tuple[str, ...] = ()
    """The members of this round. Empty if the writer did not know them."""
    contributors: int = 0
    f: int = 0
    """The number of Byzantine contributors tolerated."""
    accepted: tuple[str, ...] = ()
    refusals: tuple[Exclusion, ...] = ()
    weights: dict[str, float] = {}
    """Each accepted update's share of the aggregate; 0 if the rule excluded it."""
    root: str = ""
    blocks: int = 0
    """The number of non-empty blocks."""
    sent_control: int = 0
    received_control: int = 0
    sent_payload: int = 0
    received_payload: int = 0
    payload_bytes: int = 0
    train_seconds: float | None = None
    """The ``train`` phase. None if this peer did not train, or missed part of the round."""
    consensus_seconds: float | None = None
    """All phases except ``train`` and ``wait``, including ``judge``, which the views show apart.
    None if this peer started in the middle of the round or copied its result, or if it stalled.
    """
    threshold: Threshold | None = None
    """The number of ``validators``, their total ``power``, ``validator_f``, the ``contributors``
    that count, and ``contributor_f``. None if the writer did not know the round's members.
    """
    steps: dict[str, Annotated[int, msgspec.Meta(ge=0, le=2**40)]] = {}
    """Each contributor's steps. Empty in a void round, and may be if all took the run's."""
    train_loss: float | None = None
    """The mean of the losses that the trainer recorded in the round; in a job, those of rank 0."""
    suspects: tuple[str, ...] | None = None
    """The members that screening dropped or that over f judges suspect. None if it did not run."""
    delays: tuple[Delay, ...] = ()
    """Who kept this peer waiting. Empty if a relay failed meanwhile."""
    screened_out: tuple[str, ...] | None = None
    """Accepted updates that screening kept from the rule. None unless this peer aggregated."""
    judged_loss: float | None = None
    """The loss of one batch at the model from which the round started, if this peer judged."""
    connected: tuple[str, ...] | None = None
    """Those of ``refusals`` that this peer had a connection to. None if the writer did not know."""
    symptoms: tuple[Symptom, ...] = ()
    """What the track record finds wrong after this round. Empty unless this peer applied it."""
    track_records: dict[str, Annotated[float, msgspec.Meta(ge=-1e30, le=1e30)]] = {}
    """Each member's standing in it: 1 if nothing speaks against it, and -1 if reversed."""
    fits: dict[str, Fit] = {}
    """What each judge reported about the model from which the round started."""

    def due_shares(self, run: RunSpec | None) -> dict[str, float]:
        """Return what each accepted update would get if nobody found a fault in it."""
        listed = run.aggregation.member_weights if run else None
        return due_shares(listed or None, self.accepted, self.f, self.steps)

    def left_out(self, run: RunSpec | None) -> set[str]:
        """Return the authors of the accepted updates that are known to have hardly counted."""
        known = ((x, due) for x, due in self.due_shares(run).items() if x in self.weights)
        return {name for name, due in known if is_left_out(self.weights[name], due)}


class MemberRoles(msgspec.Struct, frozen=True):
    """A member's ``name``, whether it is a ``contributor`` and a ``validator``, and its ``host``.

    The host is empty behind NAT.
    """

    name: str
    contributor: bool
    validator: bool
    host: str


class MemberContact(msgspec.Struct, frozen=True):
    """How to reach a member now. The fields are those of the run file."""

    name: str
    identity: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]
    host: str
    port: int
    ledger_port: int
    validator: bool
    power: int


class RosterChanged(Record, frozen=True, tag="roster"):
    """The ``members`` as of a ``round``, after the first block since a start and every change."""

    round: int
    members: tuple[MemberRoles, ...]


class Gossiped(Record, frozen=True, tag="gossip"):
    """This peer mixed its model with its neighbours' at the end of a ``round`` of gossip.

    Except in the last round it also writes a ``round`` record, without a root, whose ``accepted``
    lists itself and the neighbours that it mixed.
    """

    round: int
    weights: dict[str, float] = {}
    """Each mixed neighbour's weight in the round's last consensus step, after the mixing rule."""
    distances: dict[str, float] = {}
    """The distances of their models from this peer's before that step."""
    factors: dict[str, Annotated[float, msgspec.Meta(ge=0.0, le=1.0)]] = {}
    """The mixing rule's factor in each weight: 1 unless the neighbour was clipped or dropped."""
    received: dict[str, Annotated[int, msgspec.Meta(ge=0, le=2**62)]] = {}
    """Model bytes fetched from each neighbour since the previous record."""
    sketch: tuple[float, ...] = ()
    """32 signed sums of the model's parameters, from which reports estimate distances."""
    excluded: tuple[str, ...] = ()
    """The neighbours that screening left out of the round's last consensus step."""
    unchecked: str = ""
    """Why screening could not check one of the round's steps, if so."""


class Evaluated(Record, frozen=True, tag="eval"):
    """The trainer evaluated the agreed model of a ``round``.

    It has the ``loss`` and, if available, the ``accuracy`` and the trainer's own ``train_loss``.
    The last round's record can follow the end of the run. If the trainer has left or the node has
    exited by then, the trainer appends it.
    """

    round: int
    loss: float
    accuracy: float | None = None
    train_loss: float | None = None


OVERSIZED = "oversized"
"""The reason for an update that is much larger than the others."""
NOT_CONNECTED = "not connected"
"""The reason recorded for suspecting a peer to which the writer had no connection."""


class Accused(Record, frozen=True, tag="accused"):
    """Another ``peer`` misbehaved in a ``round``, or appeared to.

    Repeats of one fault by one peer in one round are dropped.
    ``report`` and ``status`` show this as unverified, and take accusations only from the ledger.
    """

    peer: str
    fault: str
    """Its kind, such as ``equivocation``, ``malformed-payload``, ``withheld`` or ``absent``."""
    round: int
    named: bool
    """True with evidence. False for a suspicion, which a slow honest member can also cause."""
    reason: str
    """Details. ``not connected`` for an absent member without a connection."""


class Notice(Record, frozen=True, tag="notice"):
    """A ``text`` for the operator, with any members that the node is ``waiting_for``.

    It also goes to the log. The wording is not stable.
    """

    text: str
    waiting_for: tuple[str, ...] = ()


NOT_JOINED = "not-joined-yet"
"""The reason for an absence between a member's admission by vote and its first accepted update."""
INTERRUPTED = "it was interrupted"
"""``RunEnded.reason`` after SIGTERM, which is also how Ctrl-C and ``leave`` reach a node."""
LEFT = "this peer left"
"""``RunEnded.reason`` of a member whose script has left the run, by choice or by an error."""
SEAT_ENDED = "this member's seat has ended"
"""``RunEnded.reason`` of a member that gave up its seat, or lost it without a vote."""
VOTED_OUT = "this member left the run by the members' votes"
"""The ``RunEnded`` reason of a member that was removed while the run continues. Stored traces hold
this exact text.
"""


class RunEnded(Record, frozen=True, tag="end"):
    """The run ended at this peer."""

    status: str
    """``finished``; ``halted`` by the protocol or a local error; or ``stopped`` by the operator or
    by a vote to remove this member.
    """
    reason: str = ""
    """Why. Empty if the run completed all its rounds."""
    rounds: int = 0
    """How many of ``training.rounds`` a finished run used. Otherwise the current round."""
    root: str = ""
    """The root of this peer's last state, in hex."""


class VoteCount(msgspec.Struct, frozen=True):
    """The votes for a membership change (in voting power) or an early stop (in contributors)."""

    change: str
    votes: int
    needed: int
    missing: tuple[str, ...]
    """Members that may vote for it and have not."""

    def __str__(self) -> str:
        count = f"{self.change}: {self.votes} of {self.needed} needed votes"
        if self.votes >= self.needed:
            return f"{count}; it takes effect when the round ends"
        return f"{count}; missing: {', '.join(self.missing)}"


class MemberStanding(msgspec.Struct, frozen=True):
    """Whether a member counts, and why not.

    Attributes:
        status: ``active``, ``probation``, ``away``, ``leaving``, ``suspended``, ``left`` or
            ``convicted``.
        counted: Whether it is one of the n contributors that f and the thresholds refer to.
        aggregated: Whether its updates are. A counted member's stay in if a round needs them.
        paid: Whether its work earns rewards, in a run that has any.
        may_judge: Whether it is drawn to check other members' work.
        reasons: Everything that restricts it.
        is_guest: Whether it got its seat without a vote.
    """

    status: str
    counted: bool
    aggregated: bool
    paid: bool
    may_judge: bool
    reasons: tuple[str, ...] = ()
    is_guest: bool = False

    @property
    def has_left(self) -> bool:
        """Whether it is no longer a member. It keeps what it has earned."""
        return self.status == "left"


class MemberAudited(msgspec.Struct, frozen=True):
    """One member's audit record."""

    name: str
    status: str
    """``ok``, ``probation``, ``silent`` (suspended until it answers), ``suspended`` or
    ``convicted``.
    """
    updates: int
    passed: int
    failed: int
    open: int
    flagged: int
    """How often other replays contradicted its work as an auditor."""
    detection: float
    """The chance that random draws would have caught it by now, had it cheated since probation."""


class AuditSummary(msgspec.Struct, frozen=True):
    """The audits of a run so far: their number and cost, and each member's status and record."""

    rate: float
    exact: bool
    chance: float
    """The chance that a given update is drawn."""
    chance_with_colluders: float
    """The same if the other f - 1 Byzantine members let it pass."""
    audits: int
    trained_steps: Count
    replayed_steps: Count
    opened_bytes: Count
    members: tuple[MemberAudited, ...]

    @property
    def overhead(self) -> float:
        """The optimizer steps repeated for audits per step of training."""
        return self.replayed_steps / max(self.trained_steps, 1)

    def describe(self) -> str:
        """Return the number, the cost and the consequences of the audits as one line."""
        if not self.audits:
            return "none has been drawn"
        still_open = sum(member.open for member in self.members)
        count = f"{self.audits - still_open}"
        if still_open:
            count += f" ended and {still_open} open,"
        parts = [f"{count} at a cost of {100 * self.overhead:.1f} % more steps"]
        active = ("ok", "probation", "silent")
        names = {
            "convicted": self.with_status("convicted"),
            "suspended": self.with_status("suspended"),
            "suspended until they answer": self.with_status("silent"),
            "failed earlier": [x.name for x in self.members if x.failed and x.status in active],
            "contradicted as auditors": [member.name for member in self.members if member.flagged],
        }
        parts += [f"{label}: {', '.join(found)}" for label, found in names.items() if found]
        return "; ".join(parts if parts[1:] else [*parts, "no member failed"])

    def with_status(self, *statuses: str) -> list[str]:
        """Return the names of the members that have one of these statuses."""
        return [member.name for member in self.members if member.status in statuses]


TraceRecord = (
    RunStarted
    | BlockFinalized
    | Certified
    | PhaseTimed
    | RoundEnded
    | RosterChanged
    | Gossiped
    | Evaluated
    | Accused
    | Notice
    | RunEnded
)


class TraceWriter:
    """Append records to a trace. Each line is one write, so a reader can tail the file."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("ab", buffering=0)

    def write(self, record: Record) -> None:
        """Append one record."""
        self._file.write(msgspec.json.encode(record) + b"\n")

    def close(self) -> None:
        """Close the file."""
        self._file.close()


def read_trace(path: Path) -> list[TraceRecord]:
    """Return the valid records of a trace, skipping truncated or malformed lines."""
    records: list[TraceRecord] = []
    for line in path.read_bytes().split(b"\n") if path.exists() else []:
        try:
            if line:
                records.append(decode_json(line, TraceRecord))
        except msgspec.DecodeError:
            continue
    return records
