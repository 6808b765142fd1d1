"""Simulate the audits of a run. A replay contradicts a member exactly if it covers a cheat."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import cached_property, partial
from random import Random
from typing import Any

from msgspec.structs import replace

from torchbft.features.audit import interface as io
from torchbft.features.audit.ledger import commitments
from torchbft.features.audit.ledger.bisection import PROBE_ROUNDS, exhaustive_step
from torchbft.features.audit.ledger.events import (
    AuditClosed,
    AuditOutcome,
    AuditUnanswered,
)
from torchbft.features.audit.ledger.queries import audits, bisection_of, marks, settings_of
from torchbft.features.audit.ledger.records import AuditStage, Case, Claim
from torchbft.features.audit.role import PATIENCE_ROUNDS
from torchbft.features.audit.simulator.draws import DrawObserver
from torchbft.features.credit.ledger.records import SilenceSettings
from torchbft.features.credit.simulator.part import SILENCE_LIMIT
from torchbft.primitives.digests import sha256
from torchbft.primitives.effects import Effect
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import LATEST_VERSION, Audit, RunSpec
from torchbft.primitives.wire import encode
from torchbft.protocols.round.ledger.events import RoundDecided
from torchbft.protocols.round.ledger.state import LedgerState, feature
from torchbft.sim.round.harness import simulated_run
from torchbft.sim.round.side_jobs import JobPart, draw_tricks

OPENING_BYTES = 200_000
HUGE_BYTES = 10**11
POLL_SECONDS = 1.0

TRICKS = ("cheat", "accuse", "shield", "stall", "hide", "shirk")
"""An attacker may cheat in training, fail honest members, pass its accomplices, never open, name an
opening that it never serves, and never judge."""

BISECTION_TRICKS = ("postpone", "dawdle", "garble", "mislead", "babble", "decoy", "insist")
"""In a bisection it may also stall or hide only from the second probe on, take ``DAWDLE_SECONDS``
for each task, open an invalid second state, name the wrong half, name an invalid step, hide its
cheat from the search, and demand a check of every step."""

DAWDLE_SECONDS = 2.5
PATIENT_ROUNDS = 2

_STATES, _CARRY = sha256("sim/states"), sha256("sim/carry")
_WITNESS = commitments.encode_witness([2.0, 1.5, 1.25, 1.125])


def audited_run(
    names: Iterable[str], *, rounds: int, seed: int = 0, version: int = LATEST_VERSION, **audit: Any
) -> RunSpec:
    """Return a simulated run with these ``[audit]`` settings. ``seed`` changes every secret."""
    run = simulated_run(names, rounds=rounds, version=version)
    return replace(run, seed=seed.to_bytes(32, "big").hex(), audit=Audit(**audit))


class Audits(JobPart):
    """Carries out the peers' audit plans, and checks the verdicts.

    Args:
        cheats: Returns whether the member of a claim cheated in that round.

    Attributes:
        stalled: Peers whose trainers do no audit work for now. See ``resume``.
        tricks: Which of ``TRICKS`` and ``BISECTION_TRICKS`` each attacker plays.
        probes: For each audit, the steps whose states its bisection has asked for.
    """

    trace_root = commitments.trace_root(commitments.steps_root(_STATES, _WITNESS), _CARRY)

    def __init__(self, cheats: Callable[[Claim], bool] | None = None) -> None:
        super().__init__()
        self.stalled: set[PeerId] = set()
        self.tricks: dict[str, set[str]] = {}
        self.cheats = cheats or self._plays_cheat
        self._is_disturbed = False
        self.probes: dict[int, list[int]] = {}
        self._garbled: dict[bytes, int] = {}
        """The root of each invalid opening, and its audit."""
        self._steered: set[int] = set()
        """The audits in whose bisection an attacker has named a step."""
        self._owed: dict[int, set[int]] = {}
        """For each bisection, the rounds that its member counted in while it owed an opening."""
        self._plans: dict[PeerId, io.AuditPlan] = {}
        self._failed: dict[str, int] = {}
        self._disputed: dict[str, int] = {}
        self._unanswered_at: dict[int, float] = {}
        """When each audit was first found unanswered."""
        self._last_away_in: dict[str, int] = {}
        """The last round in which each peer was switched off."""
        self._silent: dict[str, int] = {}
        """The round from which a member must be left out, until it passes, is judged or answers."""
        self._excused: dict[str, int] = {}
        """The last round in which a member was still suspended for a silence during the faults."""

    @staticmethod
    def enable(run: RunSpec, random: Random) -> RunSpec:
        """Draw the rate, the tier, the number of steps, and whether there is a carry."""
        audit = Audit(
            rate=random.choice([0.01, 0.3, 1.0]),
            exact=random.random() < 0.5,
            probation=random.choice([1, 2]),
            window=random.choice([2, 4]),
            timeout=random.choice([3.0, 10.0]),
        )
        training = replace(run.training, inner_state=random.choice(["reset", "keep"]))
        if run.format.has_bisection:
            training = replace(training, inner_steps=random.choice([3, 5, 8, 20]))
        if run.stake and audit.exact and run.format.slashes_silence:
            run = replace(run, stake=replace(run.stake, silence_limit=SILENCE_LIMIT))
        return replace(run, audit=audit, training=training)

    def disturb(self, random: Random) -> None:
        """Draw the attackers' tricks."""
        super().disturb(random)
        self._is_disturbed = True
        self.tricks = draw_tricks(TRICKS, self.harness.byzantine, random)
        if self.harness.run.format.has_bisection:
            more = draw_tricks(BISECTION_TRICKS, self.harness.byzantine, random)
            self.tricks = {name: tricks | more[name] for name, tricks in self.tricks.items()}

    @cached_property
    def draws(self) -> DrawObserver:
        """Checks which audits are opened."""
        assert isinstance(self.harness.run.audit, Audit)
        return DrawObserver(self.harness.run.audit, self.harness.genesis)

    def _plays_cheat(self, claim: Claim) -> bool:
        """In every other run, cheaters first collect some pay."""
        is_patient = self.harness.run.training.rounds % 2 and self._is_disturbed
        first = PATIENT_ROUNDS if is_patient else 0
        return "cheat" in self.tricks.get(claim.member, ()) and claim.round >= first

    def resume(self, peer: PeerId) -> None:
        """Let a stalled trainer do its audit work."""
        self.stalled.discard(peer)
        self.carry_out(peer, self._plans[peer])

    def on_effect(self, peer: PeerId, effect: Effect) -> bool:
        """Carry out a plan."""
        if not isinstance(effect, io.AuditPlan):
            return False
        for task in set(self._plans.get(peer, effect).tasks).difference(effect.tasks):
            self.forget(peer, task)
        self._plans[peer] = effect
        self.carry_out(peer, effect)
        return True

    def on_stored(self, peer: PeerId, root: bytes) -> bool:
        """Take an opening."""
        if is_wanted := peer in self._plans and self._wants(peer, root):
            self.carry_out(peer, self._plans[peer])
        return is_wanted

    def carry_out(self, peer: PeerId, plan: io.AuditPlan) -> None:
        """Fetch a plan's openings, and start its new tasks."""
        plane, cluster = self.harness.plane, self.harness.cluster
        for opening in plan.openings:
            if not plane.has(peer, opening.root):
                wanted = partial(self._wants, peer, opening.root)
                plane.fetch(peer, opening.root, opening.length, opening.holders, wanted)
                if self.is_new(peer, ("progress", opening.root)):
                    self._report_progress(peer, opening)
            elif self.is_new(peer, (opening.root, opening.length)):
                is_stored = plane.length(peer, opening.root) == opening.length
                cluster.feed(peer, io.OpeningChecked(opening.root, opening.length, is_stored))
        for task in plan.tasks if peer not in self.stalled else ():
            if self.is_new(peer, task):
                done, seconds = partial(self.finish, peer, task), self._seconds(peer, task)
                self.run_job(peer, task.duty, seconds, done, io.AuditDone(task, None))
                needs_payload = task.duty == io.Duty.REPLAY and self._is_light_and_tolerant()
                if needs_payload and not plane.has(peer, task.claim.payload_root):
                    self.violations.append(f"{peer} judges audit {task.case} without its payload")
                is_judging = task.high and task.duty != io.Duty.OPEN_STATE
                if is_judging and not all(plane.has(peer, one.root) for one in task.opened):
                    self.violations.append(f"{peer} judges audit {task.case} without an opening")

    def _is_light_and_tolerant(self) -> bool:
        return bool(self.harness.run.aggregation.aggregate_bits) and not self.harness.run.is_exact

    def _seconds(self, peer: PeerId, task: io.AuditTask) -> float:
        seconds = 0.0 if task.duty == io.Duty.ANSWER else self.harness.trainer.seconds
        if task.high and "dawdle" in self.tricks.get(peer, ()):
            return DAWDLE_SECONDS
        return seconds * (task.high - task.low) / task.claim.steps if task.high else seconds

    def _report_progress(self, peer: PeerId, opening: io.WantedOpening) -> None:
        root, plane, cluster = opening.root, self.harness.plane, self.harness.cluster
        if self._wants(peer, root) and not plane.has(peer, root):
            cluster.call_later(peer, POLL_SECONDS, partial(self._report_progress, peer, opening))
            if received := plane.received(peer, root):
                cluster.feed(peer, io.OpeningProgress(root, opening.length, received))

    def _wants(self, peer: PeerId, root: bytes) -> bool:
        return any(opening.root == root for opening in self._plans[peer].openings)

    def finish(self, peer: PeerId, task: io.AuditTask) -> None:
        """Give a peer the result of a task."""
        tricks, is_own = self.tricks.get(peer, set()), task.claim.member == peer
        is_later = task.duty == io.Duty.OPEN_STATE and task.step < task.claim.steps
        if "postpone" in tricks and not is_later:
            tricks = tricks - {"stall", "hide"}
        if ("stall" if is_own else "shirk") in tricks:
            return
        if task.duty in io.OPENING_DUTIES:
            root = sha256("sim/opening", encode((task.case, task.duty, task.step)))
            if "garble" in tricks and is_later:
                self._garbled[root] = task.case
            if "hide" not in tricks:
                self.harness.plane.put(peer, root, OPENING_BYTES)
            length = HUGE_BYTES if "hide" in tricks else OPENING_BYTES
            result = io.AuditResult(opening_root=root, opening_length=length)
        else:
            result = self._judge(peer, task, tricks)
        self.harness.cluster.feed(peer, io.AuditDone(task, result))

    def wrong_step(self, claim: Claim) -> int:
        """Return where the member of a claim cheats if it does: in a step, or in the encoding."""
        return 1 + int.from_bytes(claim.digest()[:4], "big") % (claim.steps + 1)

    def _replay(self, task: io.AuditTask) -> int | None:
        """Return the step that an honest judge names, if any."""
        if any(one.root in self._garbled for one in task.opened):
            return 0
        if not self.cheats(task.claim):
            return None
        if not task.high:
            return 1
        if task.duty == io.Duty.LOCATE and "decoy" in self.tricks.get(task.claim.member, ()):
            return exhaustive_step(task.claim.steps)
        wrong = self.wrong_step(task.claim)
        if task.duty == io.Duty.JUDGE:
            return wrong if wrong == task.step else None
        if wrong > task.claim.steps:
            return wrong if task.step == task.claim.steps else None
        ends = (end for end in (task.step, task.high) if task.low < wrong <= end)
        return next(ends, None)

    def _judge(self, peer: PeerId, task: io.AuditTask, tricks: set[str]) -> io.AuditResult:
        named = self._replay(task)
        is_wrong, step = named is not None, (task.step or 1) if named is None else named
        if task.claim.member in self.harness.honest:
            is_wrong |= "accuse" in tricks
        else:
            is_wrong &= "shield" not in tricks
        if task.duty == io.Duty.LOCATE and task.high and "mislead" in tricks:
            step = task.high if step == task.step else task.step
        if task.duty == io.Duty.LOCATE and task.high and "babble" in tricks:
            step = task.low or task.high + 1  # which is valid at the first probe
        if task.duty == io.Duty.LOCATE and task.high and "insist" in tricks:
            step = exhaustive_step(task.claim.steps)
        return io.AuditResult(is_wrong, step if task.high else 1, _WITNESS, _STATES, _CARRY)

    def on_block(self, events: Sequence[object], state: LedgerState) -> None:
        """Check each verdict, and that cheaters leave the aggregate."""
        assert isinstance(self.harness.run.audit, Audit)
        window, now = self.harness.run.audit.window, state.current.number
        self.violations += self.draws.violations(events, state)
        self._last_away_in.update(dict.fromkeys(self.harness.switched_off, now))
        for one in audits(state).standings if state.genesis.format.restarts_failed_carries else ():
            failed_in = one.rests_until - window
            if one.owed and one.links and state.signed and state.signed.round > failed_in:
                self.violations.append(f"{one.name} has failed an audit, but may keep its carry")
        for event in events:
            if isinstance(event, RoundDecided) and (decided := state.round_of(event.round)):
                self._check_round(event, decided.m_min)
            elif isinstance(event, AuditClosed):
                self._check_verdict(event)
                self._disputed.pop(event.case.member, None)
                if event.outcome == AuditOutcome.FAILED:
                    self._failed.setdefault(event.case.member, now + 1)
                elif event.outcome in (AuditOutcome.PASSED, AuditOutcome.CLEARED):
                    self._failed.pop(event.case.member, None)
            elif isinstance(event, AuditUnanswered):
                self._unanswered_at.setdefault(event.case.number, self.harness.cluster.clock.now)
                name, number = event.case.member, event.case.round
                if self.tricks.get(name, set()) & {"stall", "postpone"} == {"stall"}:
                    self._silent.setdefault(name, now + 1)
                is_lost = number <= self.harness.lost_in.get(name, -1)
                if name in self.harness.honest and not is_lost and self.is_after_healing(number):
                    self.violations.append(f"{name} is suspended for its honest round {number}")
        for case in audits(state).cases if self.harness.run.format.has_audit_marks else ():
            tricks = self.tricks.get(case.member, set())
            is_withheld = not tricks.isdisjoint(("hide", "stall"))
            is_withheld &= "postpone" not in tricks or 0 < case.step < case.claim.steps
            if (
                case.stage == AuditStage.DISPUTE
                and is_withheld
                and case.auditor in self.harness.honest
            ):
                self._disputed.setdefault(case.member, now + 2 * window)
            # An answer ends a silence only once it is judged, which can take a whole turn.
            is_recent = not self.is_after_healing(now - PATIENCE_ROUNDS)
            is_overdue = now > dict(marks(state).deadlines).get(case.number, now)
            was_disturbed = is_recent and not self.is_after_healing(case.round)
            away_in = self._last_away_in.get(case.member, -1)
            was_away = case.round <= away_in and now <= away_in + PATIENCE_ROUNDS
            if (case.is_silent or is_overdue) and (was_disturbed or was_away):
                self._excused[case.member] = now
            self._check_bisection(state, case, window)
            is_full = case.is_disputed and case.step == exhaustive_step(case.claim.steps)
            if is_full and not self.cheats(case.claim):
                self.violations.append(f"{case.member} must open every state of an honest round")

    def _check_bisection(self, state: LedgerState, case: Case, window: int) -> None:
        """Check the number of openings, and the time that their member gets for them."""
        if (bisection := bisection_of(state, case.number)) is None:
            return
        probes, now = self.probes.setdefault(case.number, []), state.current.number
        if case.stage == AuditStage.DISPUTE and case.step not in probes:
            probes.append(case.step)
        if bisection.holder not in self.harness.honest and (len(probes) > 1 or case.has_panel):
            self._steered.add(case.number)
        owed = self._owed.setdefault(case.number, set())
        if now < dict(marks(state).deadlines).get(case.number, 0):
            owed.add(now)
        halvings = (case.claim.steps - 1).bit_length()
        if len(probes) > halvings + 1 or len(bisection.opened) > 4:
            self.violations.append(f"audit {case.number} opens too many states: {probes}")
        if len(owed) > window * 3 // 2 + (PROBE_ROUNDS + 1) * len(probes) - PROBE_ROUNDS:
            self.violations.append(f"{case.member} stalls audit {case.number}, and still counts")

    def _check_round(self, decided: RoundDecided, m_min: int) -> None:
        number, authors = decided.round, [item.author for item in decided.accepted]
        for name in authors if len(authors) > m_min else ():
            starts = (x[name] for x in (self._failed, self._disputed, self._silent) if name in x)
            if any(start <= number for start in starts):
                self.violations.append(f"{name} was caught, but counts in {number}")
        for one in decided.outcomes if self.is_after_healing(number - 1) else ():
            is_honest = one.peer in self.harness.honest and one.peer not in self._failed
            is_excused = number <= self._excused.get(one.peer, -1)
            if is_honest and one.outcome == "suspended" and not is_excused:
                self.violations.append(f"{one.peer} is honest, but is left out of round {number}")

    def _is_forfeited(self, case: Case) -> bool:
        """Return whether the member has owed an opening for ``stake.silence_limit``."""
        state = self.harness.state
        limit = feature(state, SilenceSettings)
        if limit is None or not case.needs_opening(settings_of(state)):
            return False
        cluster = self.harness.cluster
        elapsed = cluster.clock.now - self._unanswered_at.get(case.number, cluster.clock.now)
        fastest_rate = max(node.rate for node in cluster.nodes.values())  # the clocks drift
        return elapsed * fastest_rate >= limit.seconds

    def _check_verdict(self, closed: AuditClosed) -> None:
        case, has_cheated = closed.case, self.cheats(closed.case.claim)
        has_failed = closed.outcome in (AuditOutcome.FAILED, AuditOutcome.CONVICTED)
        is_refuted = has_failed and len(case.failed_by) >= case.needed > 0
        if is_refuted and not has_cheated and case.number not in self._garbled.values():
            self.violations.append(
                f"{case.member} failed an audit of its honest round {case.round}"
            )
        if has_failed and not is_refuted and not self._is_forfeited(case):
            self.violations.append(f"{case.member} lost an audit without a verdict or long silence")
        is_shielded = case.number in self._steered or (
            closed.outcome == AuditOutcome.PASSED and case.auditor not in self.harness.honest
        )
        if has_cheated and closed.outcome in ("passed", "cleared") and not is_shielded:
            self.violations.append(f"{case.member} passed the audit of its cheat in {case.round}")
