"""Write a node's ``trace.jsonl`` and ``status.json``, and account for the time of each round.

``now`` arguments are event loop time; the ``at`` field of a record is Unix time.
"""

from __future__ import annotations

import asyncio
import logging
import os
import platform
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from importlib.metadata import version
from pathlib import Path

import msgspec

from torchbft.net.metering import Meter, Plane, Traffic
from torchbft.node.ipc import Evaluation, JudgedLoss
from torchbft.node.telemetry.health_watch import HealthWatch
from torchbft.node.telemetry.prometheus import NodeCollector
from torchbft.primitives import telemetry
from torchbft.primitives.evidence import ContributionOutcome, Fault
from torchbft.primitives.faults import Threshold
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.peer import BlockCommitted
from torchbft.protocols.round.ledger import events
from torchbft.protocols.round.ledger.messages import ABSTAIN_SLOT, Abstention
from torchbft.protocols.round.ledger.state import RoundState
from torchbft.protocols.round.roles.interface import Delayed
from torchbft.storage.fsync import swap_in
from torchbft.storage.metrics_file import MetricsReader
from torchbft.tensors.step.reversal import ReversalWatch
from torchbft.tensors.step.round_aggregate import Advanced

STATUS_SECONDS = 0.25
"""Minimum interval between two writes of the status file, unless one is forced."""
ROUNDS_KEPT = 4
"""Rounds with statistics in memory: the previous, current and next one, and a spare."""
MAX_ACCUSATIONS = 4096
"""Accusations remembered for deduplication: 64 members with 8 faults in 8 rounds."""
LEAST_DELAY = 0.01

MARKS = (
    "start",
    "trained",
    "heard",
    "commit",
    "reveal",
    "decide",
    "fetch",
    "aggregate",
    "judge",
    "root",
)
"""The timestamps of a round, in order. Each ends the phase of the same name, with two exceptions.

``trained`` ends ``train`` (the inner steps, as timed by the trainer) and ``encode`` (the remainder:
handing over the state, encoding and storing the payload). ``heard``, the arrival of the last
counted commitment, ends ``wait``. With screening, ``aggregate`` ends with the first candidate.
"""
CONSENSUS_PHASES = ("encode", "commit", "reveal", "decide", "fetch", "aggregate", "judge", "root")
"""The overhead of the protocol. It excludes ``wait``: all synchronous training has stragglers."""

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _RoundStats:
    """What this peer observed of one round."""

    marks: dict[str, float] = field(default_factory=dict)
    evaluation_seconds: float = 0.0
    train_seconds: float = 0.0
    train_loss: float | None = None
    judged_loss: float | None = None
    blocks: int = 0
    payload_bytes: int = 0
    accepted: tuple[str, ...] = ()
    outcomes: tuple[events.MemberOutcome, ...] = ()
    advanced: Advanced | None = None
    suspects: tuple[str, ...] | None = None
    delays: list[telemetry.Delay] = field(default_factory=list)
    has_stalled: bool = False
    """Too few validators were up at some time during it."""
    had_outage: bool = False
    """A relay failed or came back, or the run stalled. So the round's times are not typical."""

    def is_complete(self, *, void: bool) -> bool:
        """Return whether this peer observed the whole round, so that its timings are valid."""
        needed = ("start",) if void else ("start", "commit", "reveal", "decide", "fetch", "root")
        return all(mark in self.marks for mark in needed)

    def phases(self) -> dict[str, float]:
        """Return the seconds of each phase whose mark was reached."""
        spans: dict[str, float] = {}
        names = {"trained": "encode", "heard": "wait"}
        before = self.marks["start"]
        for mark in MARKS[1:]:
            if (at := self.marks.get(mark)) is not None:
                spans[names.get(mark, mark)] = max(at - before, 0.0)
                before = max(at, before)
        if "encode" in spans:
            local = max(spans["encode"] - self.evaluation_seconds, 0.0)
            spans["train"] = min(self.train_seconds, local)
            spans["encode"] = local - spans["train"]
        return spans


class TelemetryRecorder:
    """Writes the trace and the status file of one peer, and updates its metrics.

    Write failures are ignored. Everything that must be durable goes to the write-ahead logs, whose
    failure stops the node.

    Attributes:
        metrics: The Prometheus counters, fed with every trace record.
        phase_seconds: The totals of the rounds that counted and in which this process trained.
        train_seconds: The time of their steps, of which with overlap ``phase_seconds`` lacks some.
        timed_rounds: The number of those rounds. Round 0, in which members start, is not one.
        health: Diagnoses the run.
        height: The height of the last recorded block.
        status: The current fields of the status file.
    """

    def __init__(self, folder: Path, peer: str, meter: Meter) -> None:
        self.status: dict[str, object] = {}
        self.health = HealthWatch(self.status)
        self._ended_rounds: set[int] = set()
        for record in telemetry.read_trace(folder / "trace.jsonl"):
            self.health.add(record)
            if isinstance(record, telemetry.RoundEnded):
                self._ended_rounds.add(record.round)
        for number, metrics in MetricsReader().refresh(folder).items():
            self.health.add_metrics(number, metrics.sites.get(peer, {}))
        self._writer = telemetry.TraceWriter(folder / "trace.jsonl")
        self.metrics = NodeCollector(meter, self.health.health)
        self._status_path = folder / "status.json"
        self._delayed: asyncio.TimerHandle | None = None
        self._reversals = ReversalWatch()
        self._peer = peer
        self._meter = meter
        self._rounds: dict[int, _RoundStats] = {}
        self._accusations: set[tuple[str, str, int]] = set()
        self._evaluation_seconds = self._status_written = 0.0
        self._traffic_before = (Traffic(), Traffic())
        self.phase_seconds = defaultdict[str, float](float)
        self.train_seconds = 0.0
        self.fits: dict[str, tuple[int, telemetry.Fit]] = {}
        """Each member's latest report, and its round."""
        self.timed_rounds = 0
        self.height = 0

    def write(self, record: telemetry.Record) -> None:
        """Append a record to the trace."""
        self.metrics.add(record)
        self.health.add(record)
        with suppress(OSError):
            self._writer.write(record)

    def notice(self, text: str, level: int = logging.INFO, waiting_for: Iterable[str] = ()) -> None:
        """Log a line at ``level`` and add it to the trace."""
        _log.log(level, "%s", text)
        self.write(telemetry.Notice(at=time.time(), text=text, waiting_for=tuple(waiting_for)))

    def _stats(self, round_: int) -> _RoundStats:
        """Return a round's statistics. Those of an old round are discarded after the call."""
        stats = self._rounds.setdefault(round_, _RoundStats())
        for old in sorted(self._rounds)[:-ROUNDS_KEPT]:
            del self._rounds[old]
        return stats

    def run_started(self, run: RunSpec, parameters: int) -> None:
        """Record the run's settings and the model's parameter count, which is 0 until known."""
        self.health.run = run
        self.write(
            telemetry.RunStarted(
                at=time.time(),
                peer=self._peer,
                run_id=run.run_id.hex(),
                name=run.name,
                members=tuple(m.name for m in run.members),
                validators=len(run.validators),
                contributors=len(run.contributors),
                f=run.contributor_faults.f,
                quorum=run.validator_faults.quorum,
                rule=run.aggregation.rule,
                codec=run.aggregation.codec,
                engine=run.ledger.kind,
                inner_steps=run.training.inner_steps * run.training.accumulate,
                batch_size=run.training.batch_size,
                encrypted=run.transport.encrypt_payloads,
                parameters=parameters,
                machine=f"{platform.system()} {platform.machine()}",
                versions={"python": platform.python_version(), "torch": version("torch")},
            )
        )

    def accuse(self, peer: PeerId, fault: str, round_: int, named: bool, reason: str) -> None:
        """Record an accusation once per peer, fault and round, so it cannot flood the trace."""
        fault = str(fault)
        if (peer, fault, round_) in self._accusations:
            return
        if len(self._accusations) >= MAX_ACCUSATIONS:
            self._accusations.clear()
        self._accusations.add((peer, fault, round_))
        self.write(
            telemetry.Accused(
                at=time.time(), peer=peer, fault=fault, round=round_, named=named, reason=reason
            )
        )

    def mark(self, round_: int, name: str, now: float) -> None:
        """Record one of a round's ``MARKS``. Only its first occurrence counts."""
        self._stats(round_).marks.setdefault(name, now)

    def trained(self, round_: int, payload_bytes: int, train_seconds: float, now: float) -> None:
        """Record that this peer's payload was stored after ``train_seconds`` of inner steps."""
        self.mark(round_, "trained", now)
        stats = self._stats(round_)
        stats.payload_bytes = payload_bytes
        stats.train_seconds = train_seconds
        stats.evaluation_seconds = self._evaluation_seconds
        self._evaluation_seconds = 0.0

    def judged(self, round_: int, suspects: tuple[str, ...] | None) -> None:
        """Record whom a round's screening speaks against."""
        self._stats(round_).suspects = suspects

    def judged_loss(self, measured: JudgedLoss) -> None:
        """Record the first loss that this member has measured as a round's judge."""
        stats = self._stats(measured.round)
        if stats.judged_loss is None:
            stats.judged_loss = measured.loss

    def delayed(self, event: Delayed) -> None:
        """Record a member's delay, unless it is too short to matter."""
        if event.seconds >= LEAST_DELAY:
            fields = {name: getattr(event, name) for name in telemetry.Delay.__struct_fields__}
            self._stats(event.round).delays.append(telemetry.Delay(**fields))

    def relays_changed(self, outage: telemetry.RelayOutage | None) -> None:
        """Record that a relay has failed or is back."""
        for stats in self._rounds.values():
            stats.had_outage = True
        self.update_status(force=True, relay_outage=outage)

    def train_loss(self, round_: int) -> float | None:
        """Return the training loss that the trainer reported for a recent round."""
        return self._stats(round_).train_loss

    def evaluated(self, result: Evaluation) -> None:
        """Record an evaluation of the agreed model. Its time is excluded from the next round."""
        if result.loss is None:
            self._stats(result.round).train_loss = result.train_loss
            return
        fields = msgspec.structs.asdict(result)
        self._evaluation_seconds += fields.pop("seconds")
        self.write(telemetry.Evaluated(at=time.time(), **fields))

    def block(self, block: BlockCommitted, round_: int, heard_at: float | None, now: float) -> None:
        """Record a finalized block and the phases that it ends.

        Args:
            block: The block's size, timing and events.
            round_: The round that was current before the block.
            heard_at: When that round's latest commitment arrived, if one did.
            now: The current time.
        """
        self.height = block.height
        self._stats(round_).blocks += block.txs > 0  # CometBFT also makes empty blocks
        self.write(
            telemetry.BlockFinalized(
                at=time.time(),
                height=block.height,
                view=block.view,
                txs=block.txs,
                bytes=block.size,
                seconds=block.seconds,
            )
        )
        for event in block.events:
            if isinstance(event, events.CommitmentsClosed):
                self.mark(event.round, "heard", heard_at if heard_at is not None else now)
                self.mark(event.round, "commit", now)
            elif isinstance(event, events.RevealsClosed):
                self.mark(event.round, "reveal", now)
            elif isinstance(event, events.RoundDecided):
                self.mark(event.round, "decide", now)
                stats = self._stats(event.round)
                stats.accepted = tuple(item.author for item in event.accepted)
                stats.outcomes = event.outcomes
            elif isinstance(event, events.RoundVoid):
                self._stats(event.round).outcomes = event.outcomes
            elif isinstance(event, events.RunStopped):
                self.notice(f"{', '.join(event.voters)} voted to stop: the run ends early")

    def aggregated(self, round_: int, advanced: Advanced, now: float) -> None:
        """Record a round's aggregation weights, and the updates that the norm filter rejected."""
        self.mark(round_, "aggregate", now)
        symptoms = (*advanced.symptoms, *self._reversals.observe(advanced.sample))
        self._stats(round_).advanced = replace(advanced, symptoms=symptoms, sample=None)
        for peer in advanced.refused_by_norm:
            self.accuse(peer, Fault.NORM_OUTLIER, round_, False, "norm-outlier")

    def round_ended(
        self,
        round_: int,
        ledger: RoundState | None,
        *,
        root: bytes = b"",
        void: str = "",
        threshold: Threshold | None = None,
        steps: Mapping[str, int] | None = None,
        connected: Collection[str] | None = None,
    ) -> None:
        """Write a round's phases and summary, once, even across restarts.

        Args:
            round_: The round's number.
            ledger: The round in the ledger state, if it is still there. It supplies the members,
                and the accepted set of a round that was decided before a restart.
            root: The signed root, if the round counted.
            void: The reason, if it did not.
            threshold: The faulty members that it tolerated, if known.
            steps: The inner steps of each contributor, if the run adapts them.
            connected: This peer, and the members that it has a connection to.
        """
        stats = self._stats(round_)
        if round_ in self._ended_rounds:
            return
        self._ended_rounds.add(round_)
        complete = stats.is_complete(void=bool(void))
        phases = stats.phases() if complete else {}
        trained = phases.get("train", 0.0)
        waited = sum(phases.values()) - trained
        if complete and (stats.has_stalled or self.health.is_outage(waited)):
            phases = {"train": trained, "stalled": waited}
            complete = False
            stats.had_outage = True
        for name, seconds in phases.items():
            self.write(
                telemetry.PhaseTimed(at=time.time(), round=round_, name=name, seconds=seconds)
            )
        if round_ and "train" in phases and not (void or stats.had_outage):
            self.timed_rounds += 1
            self.train_seconds += stats.train_seconds
            for name, seconds in phases.items():
                self.phase_seconds[name] += seconds
        overhead = sum(phases.get(name, 0.0) for name in CONSENSUS_PHASES)
        control = self._meter.total(Plane.CONTROL)
        data = self._meter.total(Plane.PAYLOAD)
        (control_before, data_before) = self._traffic_before
        self._traffic_before = (control, data)
        accepted = stats.accepted or tuple(i.author for i in (ledger.accepted if ledger else ()))
        weights = stats.advanced.weights if stats.advanced else {}
        screened_out = None
        if stats.advanced:  # an accepted update that the rule did not get has no weight
            screened_out = tuple(name for name in accepted if name not in weights)
            weights = {PeerId(name): 0.0 for name in accepted} | dict(weights)
        refusals = _exclusions(stats, ledger)
        present = None
        if connected is not None:
            present = tuple(one.peer for one in refusals if one.peer in connected)
        self.write(
            telemetry.RoundEnded(
                at=time.time(),
                round=round_,
                void=bool(void),
                reason=void,
                members=tuple(member.name for member in ledger.members) if ledger else (),
                contributors=len(ledger.contributors) if ledger else 0,
                f=ledger.f if ledger else 0,
                accepted=() if void else accepted,
                refusals=refusals,
                connected=present,
                weights={str(peer): share for peer, share in weights.items()},
                root=root.hex(),
                blocks=stats.blocks,
                sent_control=control.sent - control_before.sent,
                received_control=control.received - control_before.received,
                sent_payload=data.sent - data_before.sent,
                received_payload=data.received - data_before.received,
                payload_bytes=stats.payload_bytes,
                train_seconds=phases.get("train"),
                consensus_seconds=overhead if complete else None,
                threshold=threshold,
                steps=dict(steps or {}),
                train_loss=stats.train_loss,
                suspects=stats.suspects,
                screened_out=screened_out,
                judged_loss=stats.judged_loss,
                symptoms=stats.advanced.symptoms if stats.advanced else (),
                track_records=dict(stats.advanced.standings) if stats.advanced else {},
                fits={
                    name: fit
                    for name, (number, fit) in self.fits.items()
                    if number == round_ and name in accepted
                },
                delays=() if stats.had_outage else tuple(stats.delays),
            )
        )

    def update_status(self, *, force: bool = False, **fields: object) -> None:
        """Set fields of ``status.json`` and replace the file atomically.

        Without ``force``, the write is delayed until the last one is ``STATUS_SECONDS`` old.
        """
        was_stalled = "connected" in fields and self.health.lacks_quorum()
        self.status.update(fields)
        for stats in self._rounds.values() if was_stalled else ():
            stats.has_stalled = True
        now = time.monotonic()
        if not force and (delay := self._status_written + STATUS_SECONDS - now) > 0:
            write = partial(self.update_status, force=True)
            self._delayed = self._delayed or asyncio.get_running_loop().call_later(delay, write)
            return
        self._cancel_delayed()
        self._status_written = now
        header = {"at": time.time(), "peer": self._peer, "pid": os.getpid(), "height": self.height}
        data = msgspec.json.encode(header | self.status)
        with suppress(OSError):
            swap_in(self._status_path, lambda draft: draft.write_bytes(data), is_durable=False)

    def _cancel_delayed(self) -> None:
        if self._delayed is not None:
            self._delayed.cancel()
            self._delayed = None

    def close(self) -> None:
        """Close the trace file."""
        self._cancel_delayed()
        self._writer.close()


def _reason(ledger: RoundState | None, outcome: events.MemberOutcome) -> str:
    """Return an outcome's reason code; for an abstention, the reason that its author signed."""
    if ledger is not None and outcome.outcome == ContributionOutcome.ABSTAINED:
        slot = ledger.slot(ABSTAIN_SLOT, outcome.peer)
        if slot is not None and isinstance(statement := slot.statement, Abstention):
            return statement.reason
    return outcome.reason


def _exclusions(stats: _RoundStats, ledger: RoundState | None) -> tuple[telemetry.Exclusion, ...]:
    by_ledger = [
        telemetry.Exclusion(o.peer, str(o.outcome), _reason(ledger, o), o.proof)
        for o in stats.outcomes
        if o.outcome != ContributionOutcome.ACCEPTED
    ]
    by_rule = [
        telemetry.Exclusion(peer, str(ContributionOutcome.REJECTED_BY_RULE), "norm-outlier", "rule")
        for peer in (stats.advanced.refused_by_norm if stats.advanced else ())
    ]
    return (*by_ledger, *by_rule)
