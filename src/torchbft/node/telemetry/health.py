"""The one diagnosis of a run: its state, whether it learns and is protected, and what to do.

A node computes it for the script's log and for Prometheus. ``status``, the dashboard and the report
compute it again from the node's files. It is advice, and proves nothing.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import takewhile
from typing import TYPE_CHECKING

import msgspec

from torchbft.node.telemetry.delays import CAUSES, REMEDIES, MemberDelay, member_delays
from torchbft.node.telemetry.faults import likely_fault
from torchbft.node.telemetry.learning import (
    FLAT_CHANGE,
    LearningCurve,
    OwnMetric,
    learning_curves,
    overall_trend,
)
from torchbft.node.telemetry.run_state import Presence, RunState, run_state
from torchbft.primitives.diversity import GUIDE, corrections_advice, different_data_advice
from torchbft.primitives.faults import Threshold
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.shares import MIN_LEFT_OUT, is_usually_left_out
from torchbft.primitives.telemetry import (
    NOT_JOINED,
    OVERSIZED,
    MemberStanding,
    RelayOutage,
    RoundEnded,
    RunEnded,
)
from torchbft.primitives.wording import plural

if TYPE_CHECKING:
    from torchbft.primitives.screening_counts import ScreeningSummary

STREAK = 3
"""Something that happens in so many rounds in a row is no accident."""
HARMFUL_SHARE = 0.5
"""A member looks harmful if it is both left out and suspected in this share of its rounds."""
LEFT_OUT_CODES = ("different", "harmful", "left-out", "opposed")
"""The findings about a member whose updates hardly count."""
SLOW_SHARE, SLOW_SECONDS = 0.2, 30.0
"""A member gets a warning if it has cost this share of the recent time, and so many seconds."""
NAMED_DELAYS = 3
OVERSIZED_REMEDY = (
    "Its updates are much larger than the others'. It should train the same layers as they do, or"
    " the run needs a larger timing.size_factor"
)
REHEARSAL_NAME = "local-script"
"""The name of a run of ``torchbft up SCRIPT``."""


class Finding(msgspec.Struct, frozen=True):
    """Something that the user should know. It is a warning if it ``needs_action``."""

    code: str
    text: str
    member: str = ""
    needs_action: bool = True

    def __str__(self) -> str:
        return f"{'warning' if self.needs_action else 'note'}: {self.text}"


class HealthAnswer(msgspec.Struct, frozen=True):
    """``yes``, ``no``, ``partly`` or ``unknown``, and why."""

    state: str
    reason: str

    def __str__(self) -> str:
        return f"{self.state} ({self.reason})"


class Health(msgspec.Struct, frozen=True):
    """A run's health, and the script's own ``metric`` if it measures one."""

    run: RunState
    learning: HealthAnswer
    protected: HealthAnswer
    findings: tuple[Finding, ...] = ()
    delays: tuple[MemberDelay, ...] = ()
    metric: OwnMetric | None = None

    @property
    def needs_action(self) -> bool:
        """Whether there is a warning."""
        return any(finding.needs_action for finding in self.findings)

    @property
    def worst_delays(self) -> str:
        """The members that cost the most time, or nothing if none costs any."""
        return "; ".join(map(str, self.delays[:NAMED_DELAYS]))

    def lines(self) -> list[str]:
        """Return the three answers, the metric, the worst delays, and then the findings."""
        return [
            f"learning: {self.learning}",
            f"protected: {self.protected}",
            f"action needed: {'yes' if self.needs_action else 'no'}",
            *([f"model: {self.metric}"] if self.metric else []),
            *([f"delays: {self.worst_delays}"] if self.delays else []),
            *map(str, self.findings),
        ]


@dataclass(frozen=True)
class RunSymptoms:
    """What a node, or a directory, has seen.

    Attributes:
        rounds: The latest ``shares.WINDOW`` rounds, oldest first.
        losses: The agreed model's loss after some rounds, including the first and the best.
        end: How the run has ended, if it has.
        outages: By running member, the relays that it cannot use.
        metrics: Like ``losses``, for its named metrics.
        first_round: The earliest round that is known.
        presence: Who is up. None if that is not in question, as when a round has just ended.
        threshold: How many faulty members it tolerates now, if that is known.
        without_script: The running local nodes whose scripts have exited.
        damage: Why its files fail verification, if they are known to.
    """

    run: RunSpec
    rounds: Sequence[RoundEnded]
    losses: Mapping[int, float] = field(default_factory=dict)
    screening: ScreeningSummary | None = None
    standings: Mapping[str, MemberStanding] = field(default_factory=dict)
    end: RunEnded | None = None
    outages: Mapping[str, RelayOutage] = field(default_factory=dict)
    metrics: Mapping[int, Mapping[str, float]] = field(default_factory=dict)
    first_round: RoundEnded | None = None
    presence: Presence | None = None
    threshold: Threshold | None = None
    without_script: Sequence[str] = ()
    damage: str = ""

    @cached_property
    def state(self) -> RunState:
        """What the run is doing."""
        return run_state(self.run, self.rounds, self.end, self.presence)

    @property
    def present_threshold(self) -> Threshold:
        """How many faulty members it tolerates."""
        recorded = (ended.threshold for ended in reversed(self.rounds))
        return next(filter(None, (self.threshold, *recorded)), self.run.threshold)

    @cached_property
    def curves(self) -> list[LearningCurve]:
        """What shows whether the model improves, best first."""
        measured = self.rounds, self.first_round, self.losses, self.metrics
        return [*learning_curves(*measured, is_reward=bool(self.run.rl))]

    @property
    def is_rehearsal(self) -> bool:
        """Whether the members share a machine and an owner, so delays and votes mean nothing."""
        return self.run.name == REHEARSAL_NAME

    @property
    def is_finished(self) -> bool:
        """Whether the run has ended normally."""
        return self.end is not None and self.end.status == "finished"


def diagnose(seen: RunSymptoms) -> Health:
    """Return a run's health."""
    learning, learning_remedy = _learning(seen)
    protected, protection_remedy = _protection(seen)
    findings = [*_about_the_run(seen), *_about_local_members(seen), *_about_tolerance(seen)]
    findings += [
        Finding("relay-down", f"{name} {outage}", name, needs_action=outage.is_total)
        for name, outage in seen.outages.items()
        if not seen.end
    ]
    if learning_remedy:
        text = f"the run is not learning: {learning.reason}. {learning_remedy}"
        findings.append(Finding("not-learning", text))
    if protection_remedy:
        text = f"the run is not fully protected: {protected.reason}. {protection_remedy}"
        findings.append(Finding("not-screened", text))
    for name in _current_members(seen):
        fault = likely_fault(seen.rounds, name)
        if fault is not None:
            findings.append(Finding(*fault, name))
        # Without evidence, a member that is left out may only be different.
        findings += (x for x in _left_out(seen, name) if x.needs_action or fault is None)
        findings += () if name in seen.without_script else _missing(seen, name)
    delays = () if seen.is_rehearsal else member_delays(seen.rounds)
    findings += (finding for delay in delays for finding in _slow(seen, delay))
    metric = seen.curves[0].own if seen.curves else None
    return Health(seen.state, learning, protected, tuple(findings), delays, metric)


def _about_the_run(seen: RunSymptoms) -> Iterator[Finding]:
    if seen.damage:
        text = (
            f"the run fails verification: {seen.damage}. Do not use its model until torchbft verify"
            " passes, for example on another member's directory"
        )
        yield Finding("not-verified", text)
    if (state := seen.state).remedy:
        verb = "is" if state.is_stuck else "has"
        yield Finding(state.state, f"the run {verb} {state.state}: {state.reason}. {state.remedy}")


def _about_local_members(seen: RunSymptoms) -> Iterator[Finding]:
    if seen.end or seen.state.state == "dead":
        return
    for name in sorted(seen.presence.down) if seen.presence else ():
        text = f"the node of {name} was killed or does not respond. Start its script again"
        yield Finding("not-running", text, name)
    for name in seen.without_script:
        text = f"the script of {name} has exited, and only its node is running. Start it again"
        yield Finding("no-script", text, name)


def _about_tolerance(seen: RunSymptoms) -> Iterator[Finding]:
    founders = seen.run.threshold
    is_replaced = sum(one.counted for one in seen.standings.values()) >= founders.contributors
    remedy = "Admit another member with torchbft invite"
    if seen.is_finished:
        remedy = "Admit another member before you continue the run"
    for name, one in seen.standings.items():
        if one.status == "convicted":
            text = f"{name} cheated and was removed: {'; '.join(one.reasons)}"
            needs_action = not (is_replaced or one.is_guest)
            yield Finding("convicted", text + f". {remedy}" * needs_action, name, needs_action)
    if (now := seen.present_threshold).f < founders.f:
        text = (
            f"the run tolerates {plural(now.f, 'faulty member')} now, and began with {founders.f}"
        )
        yield Finding("lost-tolerance", f"{text}. {remedy}")


def _learning(seen: RunSymptoms) -> tuple[HealthAnswer, str]:
    """Return the answer, and a remedy if it calls for one."""
    if seen.damage:
        return HealthAnswer("unknown", "its files cannot be trusted"), ""
    if seen.state.state == "halted":
        return HealthAnswer("no", "it has halted"), ""
    if seen.state.is_stuck:
        return HealthAnswer("no", f"the run is {seen.state.state}"), ""
    latest = seen.rounds[-STREAK:]
    if sum(ended.void for ended in latest) == STREAK:
        answer = HealthAnswer("no", f"the last {STREAK} rounds were void")
        return answer, _void_remedy(latest)
    rejected = seen.screening.rejected if seen.screening else ()
    if sum(ended.round in rejected for ended in latest) == STREAK:
        answer = HealthAnswer("no", f"screening has rejected the last {STREAK} models")
        return answer, f"Lower the learning rate{corrections_advice(seen.run)}"
    if not seen.curves:
        reason = "too few rounds"
        if seen.without_script and not seen.end:
            reason = "its script has exited"
        elif len(seen.rounds) > STREAK and not seen.losses:
            known = "no metric's direction is known" if seen.metrics else "nothing is measured"
            reason = f"{known}; return a loss or an accuracy from swarm.on_round"
        return HealthAnswer("unknown", reason), ""
    trend = overall_trend(seen.curves, is_finished=seen.end is not None)
    remedy = "Lower the learning rate, and go on with torchbft continue --best"
    if seen.run.data.mode == "private":
        remedy += f". If the model is worse only on this member's data, see {GUIDE} instead"
        remedy += corrections_advice(seen.run)
    return HealthAnswer(trend.state, trend.reason), remedy if trend.has_worsened else ""


def _void_remedy(rounds: Sequence[RoundEnded]) -> str:
    delays = [delay for ended in rounds for delay in ended.delays]
    worst = max(delays, key=lambda delay: delay.seconds, default=None)
    if worst is None or worst.cause == "absent":
        return "Start the members that are missing"
    return f"They waited for {worst.member} ({CAUSES[worst.cause]}). {REMEDIES[worst.cause]}"


def _has_converged(seen: RunSymptoms) -> bool:
    """Return whether the loss of a run past its first window only fluctuates."""
    losses = next((curve.recent_costs for curve in seen.curves if not curve.is_sampled), ())
    count = 2 * STREAK
    if len(losses) < 2 * count or not seen.rounds[0].round:
        return False
    lowest = min(losses[:count])
    return max(losses[-count:]) >= lowest - FLAT_CHANGE * abs(lowest)


def _protection(seen: RunSymptoms) -> tuple[HealthAnswer, str]:
    run = seen.run
    screening = seen.screening
    faults = seen.present_threshold.contributor_faults
    if seen.damage:
        return HealthAnswer("no", "it fails verification"), ""
    if not faults.f:
        return HealthAnswer("no", "every member has to be trusted"), ""
    if run.aggregation.rule == "mean":
        return HealthAnswer("no", "one member can move a plain mean anywhere"), ""
    if seen.state.is_stuck:
        return HealthAnswer("unknown", "no round is being checked"), ""
    tolerated = f"tolerates {faults.f} Byzantine of {faults.n} members"
    if not run.screening:
        return HealthAnswer("partly", f"{tolerated}, but screening is off"), ""
    if run.is_gossip:
        return HealthAnswer("partly", "each member screens only its own neighbours"), ""
    if screening is None or not screening.screened + screening.unscreened:
        return HealthAnswer("unknown", "no round has been screened yet"), ""
    counts = f"{screening.screened} of {screening.screened + screening.unscreened} rounds screened"
    if not screening.why_unscreened:
        return HealthAnswer("yes", f"{tolerated}; {counts}"), ""
    answer = HealthAnswer("partly", f"{counts}; in the last one, {screening.why_unscreened}")
    remedy = "Every member has to be running, and its script has to call swarm.score_with"
    was_never_screened = seen.is_finished and not screening.screened
    return answer, remedy if was_never_screened or screening.unscreened >= STREAK else ""


def _current_members(seen: RunSymptoms) -> list[str]:
    """Return the members that count. The ledger has already dealt with the others."""
    named = (*seen.rounds[-1].members, *seen.rounds[-1].accepted) if seen.rounds else ()
    restricted = {name for name, one in seen.standings.items() if one.status != "active"}
    return sorted(set(named) - restricted)


def _left_out(seen: RunSymptoms, name: str) -> Iterator[Finding]:
    sent = [x for x in seen.rounds if name in x.weights and name in x.accepted]
    sent = [ended for ended in sent if any(ended.weights.values())]  # or all were rejected
    unused = [ended for ended in sent if name in ended.left_out(seen.run)]
    harmful = sum(name in (ended.suspects or ()) for ended in unused)
    counts = f"{name} was left out of {len(unused)} of its last {len(sent)} rounds"
    if any(ended.weights[name] for ended in unused):
        counts += ", wholly or mostly"
    is_suspected = harmful >= max(MIN_LEFT_OUT, HARMFUL_SHARE * len(sent))
    remedy = different_data_advice(seen.run)
    removal = _removal(seen, name) if is_suspected else ""
    advice = ". ".join(filter(None, (_who_left_out(unused, name), remedy, removal)))
    if is_suspected and len(unused) < len(sent) and _has_converged(seen):
        looks = "It may be harmful, but once the loss is flat, this also happens to honest members"
        yield Finding("left-out", f"{counts}. {looks}. {advice}", name, needs_action=False)
    elif is_suspected:
        text = (
            f"{counts}, and looks harmful: in {harmful} of them, the judges dropped or"
            f" suspected its update. Ask it to check its labels and its learning rate. {advice}"
        )
        yield Finding("harmful", text, name)
    elif is_usually_left_out(len(unused), len(sent)):
        looks = _possible_cause(seen.run, unused)
        yield Finding("different", f"{counts}. {looks}. {advice}", name, needs_action=False)


def _who_left_out(unused: Sequence[RoundEnded], name: str) -> str:
    """Return whether the rule or screening did it, or nothing if a round's record lacks that."""
    if any(ended.screened_out is None for ended in unused):
        return ""
    screened = sum(name in (ended.screened_out or ()) for ended in unused)
    if not screened:
        return "Each time, the rule gave it little or no weight"
    if screened == len(unused):
        return "Each time, screening dropped it"
    return (
        f"Screening dropped it in {screened} of those rounds, and the rule gave it little or no"
        f" weight in {len(unused) - screened}"
    )


def _possible_cause(run: RunSpec, unused: Sequence[RoundEnded]) -> str:
    """Explain updates that were left out without clear evidence of harm."""
    if run.data.mode == "assigned":
        return "All members have the same data, so it probably trains differently or attacks"
    if all(ended.suspects is None for ended in unused):
        return "Without the judges' scores, nothing shows whether it is harmful or only different"
    # Judges measure an update's effect on the model, so one with little weight looks harmless.
    return "It may be an attacker, or its data may only be different; the judges cannot tell which"


def _missing(seen: RunSymptoms, name: str) -> Iterator[Finding]:
    if name in seen.standings and seen.standings[name].is_guest:
        return
    missed = []
    for ended in reversed(seen.rounds):
        own = [x for x in ended.refusals if x.peer == name and x.reason != NOT_JOINED]
        if not own or name in ended.accepted:
            break
        missed.append(own[0])
    if len(missed) < (min(STREAK, len(seen.rounds)) if seen.is_finished else STREAK):
        return
    text = f"{name} has contributed to none of the last {len(missed)} rounds ({missed[0].outcome})."
    present = [*takewhile(lambda ended: name in (ended.connected or ()), reversed(seen.rounds))]
    if any(one.reason == OVERSIZED for one in missed):
        yield Finding("missing", f"{text} {OVERSIZED_REMEDY}", name)
    elif seen.is_finished:
        yield Finding("missing", text, name)
    elif 0 < len(present) < STREAK:
        text += " It has reconnected, and should count within two rounds"
        yield Finding("missing", text, name, needs_action=False)
    else:
        yield Finding("missing", f"{text} {_why_missing(seen, name, present)}", name)


def _why_missing(seen: RunSymptoms, name: str, present: Sequence[RoundEnded]) -> str:
    """``present`` are the latest rounds in which it was connected, newest first."""
    rounds = present or reversed(seen.rounds)
    causes = (x.cause for ended in rounds for x in ended.delays if x.member == name)
    cause = next(causes, "absent")
    if cause == "absent" and present:
        return "Its node is connected. Its script is still starting, has stopped, or is too slow"
    if cause == "absent":
        return f"{REMEDIES[cause]}. {_removal(seen, name)}"
    text = f"It was connected, but too late ({CAUSES[cause]}). {REMEDIES[cause]}"
    if cause == "machine":
        text += ", unless its script has stopped or just restarted"
    return text


def _slow(seen: RunSymptoms, delay: MemberDelay) -> Iterator[Finding]:
    """An absent member has a finding of its own."""
    is_costly = delay.share >= SLOW_SHARE and delay.seconds * len(seen.rounds) >= SLOW_SECONDS
    if is_costly and len(seen.rounds) > STREAK and delay.cause != "absent":
        text = f"{delay}. {REMEDIES[delay.cause]}"
        yield Finding("slow", text, delay.member, needs_action=not seen.is_finished)


def _removal(seen: RunSymptoms, name: str) -> str:
    if seen.is_rehearsal:
        return ""
    if seen.run.is_gossip:
        return "A gossip run cannot remove a member, so leave it out of the next run"
    when = " from a continued run" if seen.is_finished else ""
    text = f"To remove it{when}, each validator runs: torchbft members run.toml remove {name}"
    if len(seen.rounds[-1].members) == 4:
        text += " (admit another member first, since three tolerate no attacker)"
    return text
