"""What a node writes down for people: the trace of each round, and its present status.

Times are of the event loop's clock; ``at`` is UNIX time. Nothing here is agreed or signed.
"""

from __future__ import annotations

import os
import platform
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from importlib.metadata import version
from pathlib import Path

import msgspec

from torchbft.net.metering import Meter, Plane, Traffic
from torchbft.node.telemetry.prometheus import Metrics
from torchbft.primitives import telemetry as trace
from torchbft.primitives.evidence import ContributionOutcome
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.peer import BlockCommitted
from torchbft.protocols.round.events import (
    CommitmentsClosed,
    MemberOutcome,
    RevealsClosed,
    RoundDecided,
    RoundVoid,
    RunStopped,
)
from torchbft.protocols.round.interface import Waiting
from torchbft.protocols.round.messages import ABSTAIN_SLOT, Abstention
from torchbft.protocols.round.outcomes import outcomes
from torchbft.protocols.round.state import RoundState
from torchbft.tensors.advance import Advanced

STATUS_SECONDS = 0.25
"""The status file is rewritten at most so often."""
ROUNDS_KEPT = 4
"""Open accounts of rounds: the last, the current and the next, and a spare."""
RESULTS_KEPT = 1024
"""Rounds whose result is kept for the trainer: a slow one asks about a round long past."""
RUN_STOPPED = "run-stopped"
"""Reason code for the round that an early stop dropped."""
MAX_ACCUSATIONS = 4096
"""Accusations remembered as told: 64 members with 8 faults in 8 rounds."""

MARKS = ("start", "trained", "heard", "commit", "reveal", "decide", "fetch", "aggregate", "root")
"""Moments of a round in order. The phase named like a moment ends there; before ``trained`` lie
``train`` (the trainer's own measure of its inner steps) and ``encode`` (the rest: state handed
over, payload encoded and stored). ``wait`` ends when the last counted commitment was heard: any
synchronous training waits for its slowest member, so it is no part of agreement."""
CONSENSUS_PHASES = ("encode", "commit", "reveal", "decide", "fetch", "aggregate", "root")

NOBODY_HERE = (
    "; they have not started, cannot be reached (torchbft doctor tells), or are done with the run:"
    " whoever finished serves the others for an hour, and again after another torchbft join"
)


@dataclass(slots=True)
class _Account:
    """One round as this peer lived it."""

    marks: dict[str, float] = field(default_factory=dict)
    evaluation: float = 0.0
    training: float = 0.0
    blocks: int = 0
    payload_bytes: int = 0
    known: RoundState | None = None
    accepted: tuple[str, ...] = ()
    outcomes: tuple[MemberOutcome, ...] = ()
    advanced: Advanced | None = None

    def measured(self, *, void: bool) -> bool:
        """Whether this peer lived through the round: its costs are those of the whole round."""
        needed = ("start",) if void else ("start", "commit", "reveal", "decide", "fetch", "root")
        return all(mark in self.marks for mark in needed)

    def phases(self) -> dict[str, float]:
        """Seconds per phase; a moment that never came takes no time."""
        spans: dict[str, float] = {}
        names = {"trained": "encode", "heard": "wait"}
        before = self.marks.get("start")
        for mark in MARKS[1:]:
            at = self.marks.get(mark)
            if at is not None and before is not None:
                spans[names.get(mark, mark)] = max(at - before, 0.0)
                before = max(at, before)
        if "encode" in spans:
            here = max(spans["encode"] - self.evaluation, 0.0)
            spans["train"] = min(self.training, here)
            spans["encode"] = here - spans["train"]
        return spans


@dataclass(frozen=True, slots=True)
class _Result:
    """Who counted in a round, and the reason codes of those who did not."""

    accepted: tuple[str, ...]
    reasons: Mapping[str, str]


class TelemetryRecorder:
    """Writes ``trace.jsonl`` and ``status.json`` of one peer."""

    def __init__(self, folder: Path, peer: str, meter: Meter) -> None:
        before = trace.read_trace(folder / "trace.jsonl")
        self._told = {record.round for record in before if isinstance(record, trace.RoundEnded)}
        self._writer = trace.TraceWriter(folder / "trace.jsonl")
        self.metrics = Metrics(meter)
        self._status_path, self._peer, self._meter = folder / "status.json", peer, meter
        self._accounts: dict[int, _Account] = {}
        self._results: dict[int, _Result] = {}
        self._accusations: set[tuple[str, str, int]] = set()
        self._evaluation = 0.0
        self._before = (Traffic(), Traffic())
        self._wrote_status = 0.0
        self.height = 0
        self.status: dict[str, object] = {}

    def write(self, record: trace.Record) -> None:
        """Append a record to the trace. A disk that refuses costs the record and nothing else:
        what must last is in the logs, which stop the node."""
        self.metrics.add(record)
        with suppress(OSError):
            self._writer.write(record)

    def notice(self, text: str, waiting_for: Iterable[str] = ()) -> None:
        """A line for the trace and for the node's own log."""
        with suppress(OSError):
            print(text, flush=True)
        self.write(trace.Notice(at=time.time(), text=text, waiting_for=tuple(waiting_for)))

    def waiting(
        self, effect: Waiting, away: Collection[PeerId], current: RoundState, now: float
    ) -> None:
        """Whom a phase waits for; ``away``: those of them that are not connected."""
        ends = f", at most {max(effect.until - now, 0):.0f} s more" if effect.until else ""
        reachable = f" (not connected: {', '.join(sorted(away))})" if away else ""
        if away and not self.status.get("connected"):
            reachable += NOBODY_HERE
        quorum = current.voting.quorum
        more = quorum - len(current.members) + len(effect.for_whom)
        lead = f"waiting for {max(more, 1)} more of quorum {quorum}" if away else "waiting for"
        names = ", ".join(effect.for_whom) or "the ledger"
        self.notice(
            f"round {effect.round}, {effect.phase}: {lead}: {names}{reachable}{ends}",
            effect.for_whom,
        )
        until = time.time() + effect.until - now if effect.until else None
        self.show(force=True, phase=effect.phase, waiting_for=effect.for_whom, until=until)

    def _account(self, round_: int) -> _Account:
        """The account of a round; that of a round long past is not kept."""
        account = self._accounts.setdefault(round_, _Account())
        for old in sorted(self._accounts)[:-ROUNDS_KEPT]:
            del self._accounts[old]
        return account

    def started(self, run: RunSpec, parameters: int) -> None:
        """What this node takes part in; ``parameters``: of the model, 0 before it is known."""
        self.write(
            trace.RunStarted(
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
        """Write an accusation down, once per peer, fault and round: liars may repeat themselves."""
        told = (peer, str(fault), round_)
        if told in self._accusations:
            return
        if len(self._accusations) >= MAX_ACCUSATIONS:
            self._accusations.clear()
        self._accusations.add(told)
        self.write(
            trace.Accused(
                at=time.time(),
                peer=peer,
                fault=str(fault),
                round=round_,
                named=named,
                reason=reason,
            )
        )

    def mark(self, round_: int, moment: str, now: float) -> None:
        """Note the first time that a moment of a round comes."""
        account = self._account(round_)
        account.marks.setdefault(moment, now)
        if moment == "trained":
            account.evaluation, self._evaluation = self._evaluation, 0.0

    def contributed(self, round_: int, payload_bytes: int, training: float) -> None:
        """The trainer handed over a payload after so many seconds of inner steps."""
        account = self._account(round_)
        account.payload_bytes, account.training = payload_bytes, training

    def evaluated(
        self,
        round_: int,
        loss: float,
        accuracy: float | None,
        train_loss: float | None,
        seconds: float,
    ) -> None:
        """The trainer measured the agreed model; its time is no part of training."""
        self._evaluation += seconds
        self.write(
            trace.Evaluated(
                at=time.time(), round=round_, loss=loss, accuracy=accuracy, train_loss=train_loss
            )
        )

    def block(self, done: BlockCommitted, current: int, heard_at: float | None, now: float) -> None:
        """A block was finalized while round ``current`` was being decided."""
        self.height = done.height
        self._account(current).blocks += done.txs > 0  # an engine outside makes empty ones, too
        self.write(
            trace.BlockFinalized(
                at=time.time(),
                height=done.height,
                view=done.view,
                txs=done.txs,
                bytes=done.size,
                seconds=done.seconds,
            )
        )
        for event in done.events:
            if isinstance(event, CommitmentsClosed):
                self.mark(event.round, "heard", heard_at if heard_at is not None else now)
                self.mark(event.round, "commit", now)
            elif isinstance(event, RevealsClosed):
                self.mark(event.round, "reveal", now)
            elif isinstance(event, RoundDecided):
                self.mark(event.round, "decide", now)
                account = self._account(event.round)
                account.accepted = tuple(item.author for item in event.accepted)
                account.outcomes = event.outcomes
                self._keep_result(event.round, account.accepted, event.outcomes)
            elif isinstance(event, RoundVoid):
                self._account(event.round).outcomes = event.outcomes
                self._keep_result(event.round, (), event.outcomes)
            elif isinstance(event, RunStopped):
                self._results[event.round] = _Result((), {self._peer: RUN_STOPPED})
                self.notice(f"{', '.join(event.voters)} voted to stop: the run ends early")

    def _keep_result(
        self, round_: int, accepted: tuple[str, ...], found: Iterable[MemberOutcome]
    ) -> None:
        reasons = {str(one.peer): one.reason for one in found if one.reason}
        self._results[round_] = _Result(accepted, reasons)
        if len(self._results) > RESULTS_KEPT:
            del self._results[min(self._results)]

    def certified(self, height: int, view: int) -> None:
        """An engine outside told a block's certificate: so many leaders failed before."""
        if view:
            self.write(trace.Certified(at=time.time(), height=height, view=view))

    def settled(self, known: RoundState | None) -> None:
        """A round as the ledger has it, if it still does: who had a seat; and who counted, where it
        was fixed before this start and its block is not seen."""
        if known is not None:
            account = self._account(known.number)
            account.known = known
            account.accepted = account.accepted or tuple(item.author for item in known.accepted)
            if known.accepted and known.number not in self._results:
                found = outcomes(known, attested=True, fixed=True)
                self._keep_result(known.number, account.accepted, found)

    def aggregated(self, round_: int, advanced: Advanced) -> None:
        self._account(round_).advanced = advanced

    def accepted(self, round_: int) -> tuple[str, ...]:
        """The members whose contributions counted in a round."""
        return self._results[round_].accepted if round_ in self._results else ()

    def outcome(self, round_: int, peer: str) -> tuple[bool, str]:
        """Return whether a peer's contribution counted, and the reason code if it did not.

        A round that is no longer known was decided long ago, so a commitment to it is late.
        """
        result = self._results.get(round_)
        if result is None:
            return False, "late-commitment"
        return peer in result.accepted, result.reasons.get(peer, "")

    def round_ended(self, round_: int, now: float, *, root: bytes = b"", void: str = "") -> None:
        """Write a round's record, once."""
        account = self._account(round_)
        if round_ in self._told:
            return
        self._told.add(round_)
        whole = account.measured(void=bool(void))
        phases = account.phases() if whole else {}
        for name, seconds in phases.items():
            self.write(trace.PhaseTimed(at=time.time(), round=round_, name=name, seconds=seconds))
        control, data = self._meter.total(Plane.CONTROL), self._meter.total(Plane.PAYLOAD)
        was_control, was_data = self._before
        self._before = (control, data)
        weights: Mapping[PeerId, float] = account.advanced.weights if account.advanced else {}
        known = account.known
        self.write(
            trace.RoundEnded(
                at=time.time(),
                round=round_,
                void=bool(void),
                reason=void,
                members=tuple(seat.name for seat in known.members) if known else (),
                contributors=len(known.contributors) if known else 0,
                f=known.f if known else 0,
                accepted=() if void else account.accepted,
                refusals=_refusals(account),
                weights={str(peer): share for peer, share in weights.items()},
                root=root.hex(),
                blocks=account.blocks,
                sent_control=control.sent - was_control.sent,
                received_control=control.received - was_control.received,
                sent_payload=data.sent - was_data.sent,
                received_payload=data.received - was_data.received,
                payload_bytes=account.payload_bytes,
                train_seconds=phases.get("train"),
                consensus_seconds=sum(phases.get(name, 0.0) for name in CONSENSUS_PHASES)
                if whole
                else None,
            )
        )

    def show(self, *, force: bool = False, **fields: object) -> None:
        """Update ``status.json``; the file is replaced whole, and not too often."""
        self.status.update(fields)
        now = time.monotonic()
        if not force and now < self._wrote_status + STATUS_SECONDS:
            return
        self._wrote_status = now
        content = {
            "at": time.time(),
            "peer": self._peer,
            "pid": os.getpid(),
            "height": self.height,
            **self.status,
        }
        draft = self._status_path.with_suffix(".part")
        with suppress(OSError):
            draft.write_bytes(msgspec.json.encode(content))
            draft.replace(self._status_path)

    def close(self) -> None:
        self._writer.close()


def _reason(known: RoundState | None, outcome: MemberOutcome) -> str:
    """Return an outcome's reason code; for an abstention, the reason that its author signed."""
    if known is not None and outcome.outcome == ContributionOutcome.ABSTAINED:
        slot = known.slot(ABSTAIN_SLOT, outcome.peer)
        if slot is not None and isinstance(said := slot.first.statement, Abstention):
            return said.reason
    return outcome.reason


def _refusals(account: _Account) -> tuple[trace.Exclusion, ...]:
    by_ledger = [
        trace.Exclusion(o.peer, str(o.outcome), _reason(account.known, o), o.proof)
        for o in account.outcomes
        if o.outcome != ContributionOutcome.ACCEPTED
    ]
    refused: Sequence[str] = account.advanced.refused_by_norm if account.advanced else ()
    by_rule = [
        trace.Exclusion(peer, str(ContributionOutcome.REJECTED_BY_RULE), "norm-outlier", "rule")
        for peer in refused
    ]
    return (*by_ledger, *by_rule)
