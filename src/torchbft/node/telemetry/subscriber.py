"""Translate the events of a running node into trace records and status updates."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from functools import partial

from torchbft.net.control import ControlChannel
from torchbft.node.context import HostedPeer
from torchbft.node.ipc import Evaluation, JudgedLoss, NamedMetrics
from torchbft.node.model_store import AppliedRound
from torchbft.node.telemetry.events import (
    FitReported,
    NodeNotice,
    NodeStarted,
    PhaseEnded,
    StatusChanged,
    UpdatesJudged,
    UpdateStored,
)
from torchbft.node.telemetry.recorder import TelemetryRecorder
from torchbft.primitives import telemetry
from torchbft.primitives.errors import MisuseError
from torchbft.primitives.evidence import Fault
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.peer import BlockCommitted, PeerSuspected
from torchbft.protocols.round.ledger.changes import describe_change
from torchbft.protocols.round.ledger.events import MembershipChanged
from torchbft.protocols.round.ledger.jury import threshold_of
from torchbft.protocols.round.ledger.membership.guests import permanent_jury
from torchbft.protocols.round.ledger.membership.votes import vote_counts
from torchbft.protocols.round.ledger.rules import enabled_rules, steps_of
from torchbft.protocols.round.ledger.standing import standings
from torchbft.protocols.round.ledger.state import RoundPhase
from torchbft.protocols.round.roles import interface as rounds

NO_PEER_CONNECTED = (
    "; they have not started, are unreachable (run torchbft doctor), or have finished the run."
    " A finished node serves the others for an hour, and again after another torchbft join"
)


class TelemetrySubscriber:
    """The only writer of a running node's telemetry.

    It reads the ledger state and the connection status to complete its records, and changes
    neither.
    """

    def __init__(
        self,
        recorder: TelemetryRecorder,
        run: RunSpec,
        machine: HostedPeer,
        control: ControlChannel,
    ) -> None:
        self._recorder = recorder
        self._run = run
        self._machine = machine
        self._control = control
        self._round = machine.application.state.current.number
        """The round that was current before the next block."""
        self._votes: tuple[telemetry.VoteCount, ...] = ()
        self._roster: tuple[telemetry.MemberRoles, ...] = ()
        self._ended = False
        self._applied = -1
        self._unapplied: dict[int, Callable[[], None]] = {}
        """By round, the call that writes its trace record once this member has applied it."""

    def handle(self, event: object) -> None:
        """Record one event.

        Raises:
            MisuseError: The event's type is unknown.
        """
        recorder = self._recorder
        state = self._machine.application.state
        now = asyncio.get_running_loop().time()
        match event:
            case NodeNotice():
                recorder.notice(*event)
            case StatusChanged():
                recorder.update_status(force=event.urgent, **event.fields)
            case NodeStarted():
                recorder.run_started(self._run, event.parameters)
                # A ledger that is finished or stalled has no further block.
                for rules in enabled_rules(state) if state.signed else ():
                    recorder.status.update(rules.summary(state))
            case rounds.StartTraining():
                recorder.mark(event.round, "start", now)
                recorder.update_status(phase="train", round=event.round, waiting_for=(), until=None)
            case UpdateStored():
                recorder.trained(*event, now)
            case UpdatesJudged():
                recorder.judged(*event)
            case PhaseEnded():
                recorder.mark(*event, now)
            case JudgedLoss():
                recorder.judged_loss(event)
            case FitReported():
                recorder.fits[event.member] = event.round, event.fit
            case NamedMetrics():
                recorder.health.add_metrics(event.round, event.values)
            case Evaluation():
                recorder.evaluated(event)
            case BlockCommitted():
                self._on_block(event, now)
            case rounds.Advance():
                recorder.mark(event.round, "fetch", now)
            case AppliedRound():
                recorder.aggregated(event.round, event.advanced, now)
                self._applied = event.round
                self._write_unapplied(event.round + 1)
            case rounds.RootAgreed():
                recorder.mark(event.round, "root", now)
                self._end_round(event.round, root=event.root)
            case rounds.DropRound():
                recorder.notice(f"round {event.round} is void: {event.reason}", logging.WARNING)
                self._end_round(event.round, void=event.reason)
            case rounds.Waiting():
                self._on_waiting(event, now)
            case rounds.Delayed():
                recorder.delayed(event)
            case rounds.ReportFault():
                away = event.fault == Fault.ABSENT and event.peer not in self._present()
                reason = telemetry.NOT_CONNECTED if away else event.reason
                recorder.accuse(event.peer, event.fault, event.round, event.named, reason)
            case PeerSuspected():
                recorder.accuse(event.peer, event.fault, state.current.number, False, event.reason)
            case telemetry.Certified():
                if event.view:
                    recorder.write(event)
            case telemetry.RunEnded():
                self._ended = True
                self._write_unapplied(state.current.number + 1)
                recorder.write(event)
                recorder.update_status(
                    force=True, phase=event.status, waiting_for=(), until=None, root=event.root
                )
            case _:
                name = type(event).__name__
                raise MisuseError(f"unknown telemetry event {name}", code="unhandled-event")

    def _present(self) -> set[str]:
        return {*self._control.connected(), self._control.endpoint.me}

    def _end_round(self, number: int, *, root: bytes = b"", void: str = "") -> None:
        state = self._machine.application.state
        ended = state.round_of(number)
        threshold = threshold_of(state, ended) if ended else None
        steps = steps_of(state.genesis, ended) if ended and not void else None
        write = partial(self._recorder.round_ended, number, ended, root=root, void=void)
        self._unapplied[number] = partial(
            write, threshold=threshold, steps=steps, connected=self._present()
        )
        is_early = bool(root) and number > self._applied
        self._write_unapplied(number if is_early else number + 1)

    def _write_unapplied(self, before: int) -> None:
        for number in sorted(number for number in self._unapplied if number < before):
            self._unapplied.pop(number)()

    def _on_block(self, block: BlockCommitted, now: float) -> None:
        recorder = self._recorder
        state = self._machine.application.state
        round_ = self._round
        self._round = state.current.number
        recorder.block(block, round_, self._machine.last_commitment(round_), now)
        before = self._votes
        self._votes = vote_counts(state)
        for count in self._votes:
            if count not in before:
                recorder.notice(str(count))
        for event in block.events:
            for change, reason in event.refused if isinstance(event, MembershipChanged) else ():
                recorder.notice(f"{describe_change(change)}: rejected: {reason}", logging.WARNING)
        for rules in enabled_rules(state) if block.events else ():
            for text in filter(None, map(rules.notice, block.events)):
                recorder.notice(text, logging.WARNING)
            recorder.status.update(rules.summary(state))
        if block.events:
            recorder.status["standings"] = standings(state)
            self._record_roster()
        if block.events or "threshold" not in recorder.status:
            recorder.status["threshold"] = threshold_of(state, state.current)
            recorder.status["stop_quorum"] = permanent_jury(state).quorum
            recorder.status["validators"] = [member.name for member in state.current.validators]
        # The ledger can finish before this peer has computed or fetched the final state.
        phase = RoundPhase.ROOT if state.phase == RoundPhase.FINISHED else state.phase
        recorder.update_status(
            force=self._votes != before,
            phase=recorder.status["phase"] if self._ended else str(phase),
            round=self._round,
            leader=str(getattr(self._machine, "leader", "")),  # CometBFT peers have none
            votes=self._votes,
            quorum=state.current.voting.quorum,
        )

    def _record_roster(self) -> None:
        members = [member for member in self._machine.application.state.members if not member.left]
        self._recorder.status["contacts"] = [
            telemetry.MemberContact(
                m.name, m.identity.hex(), m.host, m.port, m.ledger_port, m.validator, m.power
            )
            for m in members
        ]
        roster = tuple(
            telemetry.MemberRoles(member.name, member.contributor, member.validator, member.host)
            for member in members
        )
        if roster != self._roster:
            self._roster = roster
            record = telemetry.RosterChanged(at=time.time(), round=self._round, members=roster)
            self._recorder.write(record)

    def _on_waiting(self, event: rounds.Waiting, now: float) -> None:
        current = self._machine.application.state.current
        connected = self._control.connected()
        whom = ", ".join(event.for_whom) or "the ledger"
        away = sorted({*event.for_whom} - connected - {self._control.endpoint.me})
        if event.are_needed:
            whom += " (connected; there is no timeout until the round has enough updates)"
        elif event.phase == "rollouts":  # no quorum applies to workers
            whom = f"any of {whom}" + (f" (not connected: {', '.join(away)})" if away else "")
        elif event.phase == "payloads":
            whom = f"the updates of {whom}, for as long as they keep arriving"
            whom += f" (not connected: {', '.join(away)})" if away else ""
        elif event.phase == "screen":  # every judge is waited for
            whom += " to judge the newest updates"
            whom += f" (not connected: {', '.join(away)})" if away else ""
        elif away:
            quorum = current.voting.quorum
            arrived = current.voting.n - current.power({*event.for_whom})
            if event.phase in (RoundPhase.COMMIT, RoundPhase.REVEAL) and event.until:  # still open
                quorum = current.contributor_quorum
                arrived = len(current.contributors) - len(event.for_whom)
            needed = max(quorum - arrived, 1)
            whom = f"{needed} more of quorum {quorum}: {whom} (not connected: {', '.join(away)})"
            whom += "" if connected else NO_PEER_CONNECTED
        limit = f", at most {max(event.until - now, 0):.0f} s more" if event.until else ""
        text = f"round {event.round}, {event.phase}: waiting for {whom}{limit}"
        self._recorder.notice(text, logging.INFO, event.for_whom)
        until = time.time() + event.until - now if event.until else None
        self._recorder.update_status(
            force=True, phase=event.phase, waiting_for=event.for_whom, until=until
        )
