"""The audit role of ``RoundMachine``: answer audits, judge them, and vote on their timeouts.

It keeps nothing that a restart would need. The open audits are on the ledger, and a task that is
run again gives the same result. See ``docs/protocol/audits.md``.
"""

from __future__ import annotations

import dataclasses
import math
import statistics
from collections import deque

from torchbft.features.audit.interface import (
    OPENING_DUTIES,
    AuditDone,
    AuditPlan,
    AuditResult,
    AuditTask,
    Duty,
    OpeningChecked,
    OpeningProgress,
    WantedOpening,
)
from torchbft.features.audit.ledger.bisection import exhaustive_step
from torchbft.features.audit.ledger.cases import (
    awaited_judges,
    receipt_error,
    timeout_error,
)
from torchbft.features.audit.ledger.queries import (
    audits,
    bisection_of,
    is_pending,
    is_urgent,
    marks,
    openings_of,
    payload_of,
    settings_of,
    standing,
)
from torchbft.features.audit.ledger.records import AuditSettings, AuditStage, Case
from torchbft.features.audit.ledger.statements import (
    AuditAnswer,
    AuditOpening,
    AuditProbe,
    AuditReceipt,
    AuditTimeout,
    AuditVerdict,
    Finding,
)
from torchbft.features.credit.ledger.records import SilenceSettings
from torchbft.primitives.effects import Effect
from torchbft.primitives.ids import PeerId, Round
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger.state import LedgerState, RoundPhase, feature
from torchbft.protocols.round.roles.context import RoundContext
from torchbft.protocols.round.roles.contributor import Contributor
from torchbft.protocols.round.roles.feature_role import FeatureRole
from torchbft.protocols.round.roles.interface import StartTraining, StateAdvanced, Waiting
from torchbft.protocols.round.roles.retries import Backoff

PATIENCE_ROUNDS = 16
"""The timeout of an audit's turn, in durations of a round. Audit work yields to training, and an
answer may have to wait for one replay before it repeats a round itself."""

FINAL_PATIENCE_ROUNDS = 6
"""The same after the last round, when nobody trains."""

SLOWEST_LINK = 1_000_000.0
"""The bytes per second that an opening must keep up: 10 Mbit/s less protocol overhead."""

NOTICE_SECONDS = 10.0
"""The interval between reports of whose verdicts the end of the run waits for."""

_JUDGE_DUTIES = {AuditStage.DISPUTE: Duty.LOCATE, AuditStage.PANEL: Duty.JUDGE}


class AuditRole(FeatureRole):
    """Does this peer's part in every open audit."""

    inputs = (AuditDone, OpeningChecked, OpeningProgress)

    def __init__(self, ctx: RoundContext, contributor: Contributor) -> None:
        super().__init__(ctx, contributor)
        self._results: dict[tuple[int, Duty, int], AuditResult | None] = {}
        self._retries: dict[tuple[int, Duty, int], Backoff] = {}
        self._stored: dict[tuple[bytes, int], bool] = {}
        self._received: dict[tuple[bytes, int], int] = {}
        self._stored_at: dict[tuple[bytes, int], float] = {}
        self._turns: dict[tuple[int, int], float] = {}
        """When each open audit's current turn began."""
        self._late_at: dict[tuple[int, int], float] = {}
        """When this peer first found a turn late, and so began to fetch its opening."""
        self._silences: dict[int, tuple[float, float | None]] = {}
        """For each audit: how long its earlier silences lasted, and when the present one began."""
        self._plan: AuditPlan | None = None
        self._round: tuple[int, float] | None = None
        self._durations: deque[float] = deque(maxlen=4)
        self._notice_at: float | None = None

    def on_input(
        self, event: AuditDone | OpeningChecked | OpeningProgress, state: LedgerState, now: float
    ) -> list[Effect]:
        """Note the host's answer to a plan."""
        if isinstance(event, AuditDone):
            self._results[_key(event.task)] = event.result
        elif isinstance(event, OpeningChecked):
            self._stored[event.root, event.length] = event.is_stored
            self._received[event.root, event.length] = event.length * event.is_stored
        elif event.received > self._received.get((event.root, event.length), 0):
            self._received[event.root, event.length] = event.received
        return []

    def step(self, state: LedgerState, applied: StateAdvanced | None, now: float) -> list[Effect]:
        """Sign what is ready, and give the host the remaining work."""
        settings, is_over = settings_of(state), state.phase == RoundPhase.FINISHED
        cases = () if is_over else audits(state).cases
        self._follow(state, cases, now)
        effects: list[Effect] = []
        tasks, openings, patience = [], [], self._patience(state, settings.timeout)
        for case in cases:
            task, is_late = self._task(state, case), self._is_late(case, patience / 2, now)
            is_party = self._ctx.me in (case.member, case.auditor, *case.panel)
            owes_receipt = is_urgent(state, case) and self._ctx.is_validator(state.current)
            openings += [
                WantedOpening(*opening, self._holders(state, case, is_late or owes_receipt))
                for opening in openings_of(state, case)
                if is_party or is_late or owes_receipt or opening in self._stored
            ]
            payload = self._wanted_payload(state, case)
            openings += [payload] if payload else []
            if owes_receipt and self._holds_all(state, case):
                effects += self._sign_receipt(state, case)
            if task is not None and self._has_result(case, task, now):
                effects += self._sign(state, self._statement(state, case, task))
            elif task is not None and self._can_start(state, case, task):
                tasks.append(task)
            if is_late and not self._ctx.wait_until(self._due(state, case, patience), now):
                effects += self._vote_timeout(state, case)
        plan = AuditPlan(state.current.number + is_over, tuple(tasks), tuple(openings))
        if plan != self._plan:
            self._plan = plan
            effects.append(plan)
        return [*effects, *self._report_waiting(state, cases, settings, now)]

    def on_training(self, state: LedgerState, start: StartTraining) -> StartTraining:
        """Drop this peer's carry if a failed audit has cut its chain."""
        own = standing(state, self._ctx.me)
        is_cut = own.owed or (own.failed and not own.links)
        restarts = state.genesis.format.restarts_failed_carries
        return dataclasses.replace(start, keeps_carry=not (is_cut and restarts))

    def _follow(self, state: LedgerState, cases: tuple[Case, ...], now: float) -> None:
        """Measure the rounds, start the timers of new turns, and forget closed audits."""
        number = state.current.number + (state.phase == RoundPhase.ROOT)
        if state.phase != RoundPhase.READY and (self._round is None or self._round[0] < number):
            if self._round is not None:
                self._durations.append((now - self._round[1]) / (number - self._round[0]))
            self._round = number, now
        self._turns = {(c.number, c.turn): self._turns.get((c.number, c.turn), now) for c in cases}
        self._late_at = {turn: at for turn, at in self._late_at.items() if turn in self._turns}
        numbers, roots = {case.number for case in cases}, set[tuple[bytes, int]]()
        roots.update(*(openings_of(state, case) for case in cases))
        roots.update(filter(None, (payload_of(state, case) for case in cases)))
        self._results = {key: one for key, one in self._results.items() if key[0] in numbers}
        self._retries = {key: one for key, one in self._retries.items() if key[0] in numbers}
        self._stored = {root: one for root, one in self._stored.items() if root in roots}
        self._received = {root: one for root, one in self._received.items() if root in roots}
        self._silences = {case.number: self._silence(state, case, now) for case in cases}
        held = (root for root, is_stored in self._stored.items() if is_stored)
        self._stored_at = {root: self._stored_at.get(root, now) for root in held}

    def _silence(self, state: LedgerState, case: Case, now: float) -> tuple[float, float | None]:
        seconds, since = self._silences.get(case.number, (0.0, None))
        if case.is_silent and self._lacks_answer(state, case):
            return seconds, now if since is None else since
        return seconds + (0.0 if since is None else now - since), None

    def _has_result(self, case: Case, task: AuditTask, now: float) -> bool:
        """Return whether a task has ended. One that failed, and has no substitute, runs again."""
        key = _key(task)
        if key not in self._results:
            return False
        if self._results[key] is not None or _is_replaceable(case, task.duty):
            return True
        if not self._retries.setdefault(key, Backoff()).is_due(self._ctx, now):
            return True
        del self._results[key]
        return False

    def _task(self, state: LedgerState, case: Case) -> AuditTask | None:
        """Return what the case waits for this peer to do."""
        me, bisection = self._ctx.me, bisection_of(state, case.number)
        if me == case.member and case.stage == AuditStage.CONFIRM:
            return AuditTask(case.number, Duty.ANSWER, case.claim)
        if case.needs_opening(settings_of(state)) and not case.opening_root:
            is_mine, duty = me == case.member, Duty.OPEN_STATE if bisection else Duty.OPEN_ALL
            duty = duty if case.is_disputed else Duty.OPEN_CARRY
        else:
            is_mine = me in awaited_judges(case)
            duty = _JUDGE_DUTIES.get(AuditStage(case.stage), Duty.REPLAY)
            duty = Duty.REPLAY if case.is_in_absentia else duty
        if not is_mine:
            return None
        known = (bisection.low, bisection.high, bisection.opened) if bisection else (0, 0, ())
        return AuditTask(
            case.number, duty, case.claim, case.opening_root, case.step, case.opening_tx, *known
        )

    def _wanted_payload(self, state: LedgerState, case: Case) -> WantedOpening | None:
        """Light judges fetch the payload, so the validators serve it while its audit is open."""
        ctx, payload = self._ctx, payload_of(state, case)
        is_wanted = ctx.me in (case.auditor, *case.panel) or ctx.is_validator(state.current)
        if payload is None or not is_wanted:
            return None
        holders = (*(member.name for member in state.current.validators), case.member)
        others = (PeerId(name) for name in dict.fromkeys(holders) if name != ctx.me)
        return WantedOpening(*payload, tuple(others))

    def _can_start(self, state: LedgerState, case: Case, task: AuditTask) -> bool:
        payload = None if self._ctx.me == case.member else payload_of(state, case)
        has_payload = payload is None or payload in self._stored
        return has_payload and (not task.opening_root or self._holds_all(state, case))

    def _holds_all(self, state: LedgerState, case: Case) -> bool:
        """Return whether the member has answered, and each of its openings is stored here."""
        stored = (self._stored.get(opening) for opening in openings_of(state, case))
        return bool(case.opening_root) and all(stored)

    def _holders(self, state: LedgerState, case: Case, is_late: bool) -> tuple[PeerId, ...]:
        """The member may serve only some peers. Once they are late, the validators pass it on."""
        holders = [case.member, *([case.auditor] if case.has_panel else [])]
        if case.stage == AuditStage.DISPUTE and bisection_of(state, case.number):
            # After receipts, withholding a state from the auditor would cost its member no time.
            is_late |= case.number not in dict(marks(state).deadlines)
        if is_late or not self._ctx.is_validator(state.current):
            holders += [member.name for member in state.current.validators]
        return tuple(PeerId(name) for name in dict.fromkeys(holders) if name != self._ctx.me)

    def _statement(self, state: LedgerState, case: Case, task: AuditTask) -> m.Statement | None:
        head = self._ctx.header(state.current.number)
        duty, found = task.duty, self._results[_key(task)]
        if found is None:
            unable = AuditVerdict(*head, case.number, case.turn, "unable", 0, b"")
            return unable if _is_replaceable(case, duty) else None
        if duty == Duty.ANSWER:
            return AuditAnswer(
                *head, case.number, found.states_root, found.witness, found.carry_root
            )
        if duty in OPENING_DUTIES:
            place = (found.opening_root, found.opening_length)
            if duty == Duty.OPEN_STATE:
                return AuditProbe(*head, case.number, case.claim.digest(), task.step, *place)
            return AuditOpening(
                *head, case.number, case.claim.digest(), duty == Duty.OPEN_ALL, *place
            )
        finding: Finding = "fail" if found.is_failure else "pass"
        return AuditVerdict(*head, case.number, case.turn, finding, found.step, found.witness)

    def _sign(self, state: LedgerState, statement: m.Statement | None) -> list[Effect]:
        """Sign a statement, unless the one signed in the previous round is still valid."""
        log = self._ctx.log
        if statement is None or log.get(state.current.number - 1, statement.slot):
            return []
        return log.sign(statement)

    def _patience(self, state: LedgerState, floor: float) -> float:
        """Return the timeout of a turn. Only validators have one, once they have timed a round."""
        is_final = state.phase == RoundPhase.ROOT
        if not self._ctx.is_validator(state.current) or not (self._durations or is_final):
            return math.inf
        rounds = FINAL_PATIENCE_ROUNDS if is_final else PATIENCE_ROUNDS
        return max(rounds * statistics.median_low(self._durations or [0.0]), floor)

    def _is_late(self, case: Case, seconds: float, now: float) -> bool:
        due = self._turns[case.number, case.turn] + seconds
        if is_late := due < math.inf and not self._ctx.wait_until(due, now):
            self._late_at.setdefault((case.number, case.turn), now)
        return is_late

    def _lacks_answer(self, state: LedgerState, case: Case) -> bool:
        if case.needs_opening(settings_of(state)):
            return not self._holds_all(state, case)
        return case.stage == AuditStage.CONFIRM

    def _due(self, state: LedgerState, case: Case, patience: float) -> float:
        """Return when the turn times out. Only bytes that have arrived extend it.

        The judges get half the timeout after the opening arrives, so that a member cannot have an
        honest one replaced by serving it at the last moment. A validator gets as long to fetch it,
        also when the timeout has just shrunk.
        """
        start, limit = self._turns[case.number, case.turn], feature(state, SilenceSettings)
        late_at = self._late_at.get((case.number, case.turn), start)
        due = max(start + patience, late_at + patience / 2)
        earlier, since = self._silences[case.number]
        if limit is not None and since is not None:  # all silences in one audit add up
            due = max(due, since + limit.seconds - earlier)
        openings = openings_of(state, case) if case.opening_root else []
        due += 2 * sum(self._received.get(one, 0) for one in set(openings)) / SLOWEST_LINK
        arrivals = (self._stored_at[one] for one in openings if self._holds_all(state, case))
        return max(due, max(arrivals, default=start) + patience / 2)

    def _sign_receipt(self, state: LedgerState, case: Case) -> list[Effect]:
        receipt = AuditReceipt(*self._ctx.header(state.current.number), case.number, case.turn)
        return [] if receipt_error(receipt, state) else self._sign(state, receipt)

    def _vote_timeout(self, state: LedgerState, case: Case) -> list[Effect]:
        head = self._ctx.header(state.current.number)
        vote = AuditTimeout(*head, case.number, case.turn, self._lacks_answer(state, case))
        return [] if timeout_error(vote, state) else self._sign(state, vote)

    def _report_waiting(
        self, state: LedgerState, cases: tuple[Case, ...], settings: AuditSettings, now: float
    ) -> list[Effect]:
        if state.phase != RoundPhase.ROOT or state.unsigned_round is not None:
            return []
        self._notice_at = self._notice_at or now + NOTICE_SECONDS / 3
        if self._ctx.wait_until(self._notice_at, now):
            return []
        self._notice_at = now + NOTICE_SECONDS
        self._ctx.wake_at(self._notice_at)
        awaited: set[str] = set()
        pending = [case for case in cases if is_pending(state, case)]
        for case in pending:
            has_opened = case.opening_root or not case.needs_opening(settings)
            is_judged = has_opened and not case.is_silent
            awaited.update((awaited_judges(case) if is_judged else []) or [case.member])
        whom, until = tuple(PeerId(name) for name in sorted(awaited)), None
        if pending and all(case.is_silent for case in pending):
            until = max(self._due(state, case, 0.0) for case in pending)
        return [Waiting(Round(state.current.number), "audits", whom, until)] if whom else []


def _key(task: AuditTask) -> tuple[int, Duty, int]:
    """Return what a task's result is kept under. A bisection has the same duties at each probe."""
    is_repeated = task.high or task.step == exhaustive_step(task.claim.steps)
    return task.case, task.duty, task.step if is_repeated else 0


def _is_replaceable(case: Case, duty: Duty) -> bool:
    """Return whether a duty is the auditor's, who can leave it to another."""
    return duty in (Duty.REPLAY, Duty.LOCATE) and not case.has_panel
