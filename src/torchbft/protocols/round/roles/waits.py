"""Decide how long a peer waits in each phase of a round. No other module does.

*Honest time* is the time of a run without its waits for members that it could have done without.
With r = ``timing.factor`` - 1, the rules are:

1. While a round cannot go on, wait for indispensable members as long as there is progress, and for
   others ``PATIENCE`` times as long as an honest member needs.
2. Once it could go on, every member has a *share*: r times the phase's honest time.
3. A member saves what it does not use of r times the run's honest time. It can spend its *savings*
   in any phase, while it is connected. After two missed answers in a row, it saves nothing for a
   while.
4. Time that overlap hides is free, and so is the time to pass on a decided payload. With overlap,
   the commit window spans the other phases, so savings grow only when it ends.
5. Members outside the jury get only a short grace.
6. A void round doubles the shares and the patience, until a round is decided. A phase that never
   became ready is not measured, or the backoff and the measurement would multiply.

Shares run concurrently, and nobody can spend another's savings. The rules decide only when this
peer sends a statement. See ``docs/protocol/waits.md`` for the resulting bound.
"""

from __future__ import annotations

import math
import statistics
from collections import Counter, defaultdict, deque
from collections.abc import Collection
from dataclasses import dataclass, field, replace

from torchbft.primitives.ids import PeerId, Round
from torchbft.primitives.runspec import Timing
from torchbft.protocols.round.roles.interface import Delayed
from torchbft.protocols.round.roles.wait import Wait

PATIENCE = 3.0
QUIET_PERIODS, INDISPENSABLE_QUIET_PERIODS = 8, 1024
"""A transfer may pause for one *quiet period*, and last so many. That ends a trickle."""

RESERVE = 4.0
"""Seconds of savings with which a member starts. They cover a hiccup in a run of short rounds."""
SAVED_ROUNDS = 8
"""Savings are at most the honest time of so many rounds. A hung member costs that once."""
SAVING_PRICE = 4
"""Savings grow 1 + this × (f - 1) times as slowly, since f attackers can spend theirs in turn."""
MISSES, PENALTY_ROUNDS = 2, 16

GRACE_SHARE, LEAST_GRACE = 0.15, 1.0
"""The grace is this share of the training time, and at least so many seconds. That exceeds the
margin within which a slow member keeps all its steps."""

RELAY_SECONDS = 1.0
"""A peer that holds every answer votes after this, because the others may lack one."""

RECENT_ROUNDS = 5
MAX_DOUBLINGS = 6
MAX_SECONDS = 30 * 86_400.0

OLD_LINK, OLD_TRANSFER_GRACE = 1e6, 60.0
"""Before version 6, a late payload gets a second for so many bytes, up to this many seconds."""

_TRANSFERS = ("open", "attest")


@dataclass(slots=True)
class _Account:
    """One member's savings in seconds, and its consecutive missed answers by phase.

    Attributes:
        pending: Income minus used shares, not yet added to ``savings``.
    """

    savings: float
    pending: float = 0.0
    misses: Counter[str] = field(default_factory=Counter)
    saves_from: int = 0


class Waits:
    """One peer's deadlines, and the measurements that they depend on.

    Args:
        timing: The run file's settings.
        keeps_old_minimums: Also wait as long as a run before version 6 has always waited.

    Attributes:
        connected: This peer, and the members that it has a connection to.
        hidden_until: With overlap, until when the trainers are busy anyway.
        own_training: With overlap, this peer's training time in the round. None while it trains.
        fetch_seconds: How long a member may take to fetch the decided payloads that it lacks.
    """

    def __init__(self, timing: Timing, *, keeps_old_minimums: bool = False) -> None:
        self._timing = timing
        self._keeps_old_minimums = keeps_old_minimums
        self._floors = {
            "commit": timing.commit_floor,
            "open": timing.open_floor,
            "attest": timing.attest_floor,
            "screen": timing.open_floor,
            "root": timing.root_floor,
        }
        self._reserve = min(RESERVE, timing.first_round)
        self._accounts = defaultdict[str, _Account](lambda: _Account(self._reserve))
        self._recent = {phase: deque[float](maxlen=RECENT_ROUNDS) for phase in self._floors}
        self._rounds = deque[float](maxlen=RECENT_ROUNDS)
        """The honest time of recent rounds."""
        self._round_seconds = 0.0
        self._losses = deque[tuple[float, float]](maxlen=16)
        """When recent phases ended, and how much of each was not honest time."""
        self._uploads = deque[float](maxlen=RECENT_ROUNDS)
        self._reveals_began = math.inf
        self._fetched_by = -math.inf
        self._still_serving = 0.0
        """How long a holder of the last round's payloads may be busy, once this round's are due."""
        self._head_starts: dict[str, float] = {}
        """How long each payload had been on its way when the latest reveals ended."""
        self._doublings = 0
        self.fetch_seconds = 0.0
        self.connected: Collection[str] = ()
        self.hidden_until = -math.inf
        self.own_training: float | None = 0.0

    # --- Deadlines --------------------------------------------------------------------------------

    def deadline(self, wait: Wait) -> float:
        """Return when to stop waiting, if no further answer arrives. It may be infinite."""
        if wait.ready_at == math.inf:
            return self._while_needed(wait)
        if jurors := wait.missing.intersection(wait.jury.members):
            return max(self.deadline_of(wait, name) for name in jurors)
        answered = wait.awaited.intersection(wait.jury.members)
        last = max(wait.ready_at, wait.time_of(len(answered), answered))
        common = max(wait.ready_at + self._share(wait), self._minimum(wait))
        if not wait.missing:
            return max(common, last + RELAY_SECONDS)
        training = last - wait.start if wait.phase == "commit" else self.usual("commit")
        least = max(LEAST_GRACE, self._timing.open_floor)
        return max(min(last + GRACE_SHARE * training, common), last + least)

    def deadline_for(self, wait: Wait, name: str) -> float:
        """Return until when any one member is awaited, as things stand."""
        is_juror = wait.ready_at < math.inf and name in wait.jury.members
        return self.deadline_of(wait, name) if is_juror else self.deadline(wait)

    def deadline_of(self, wait: Wait, name: str) -> float:
        """Return until when a member of the jury is awaited, once the round could go on."""
        savings = self._accounts[name].savings if name in self.connected else 0.0
        return max(
            self._free_until(wait, name) + self._share(wait, name) + savings, self._minimum(wait)
        )

    def patience(self, phase: str, seconds: float = 0.0) -> float:
        """Return how long to wait for work that takes a phase's usual time, or else ``seconds``."""
        is_first = phase == "commit" and not self._recent[phase]
        least = max(self._floors[phase], self._timing.first_round if is_first else self._reserve)
        multiple = max(PATIENCE, self._timing.factor)
        return self._doubled(max(multiple * max(self.usual(phase), seconds), least))

    def end_of_transfer(
        self, start: float, patience: float, progress_at: float | None, periods: int = QUIET_PERIODS
    ) -> float:
        """Return when to give up a transfer, whose last bytes arrived at ``progress_at``."""
        if progress_at is None:
            return start + patience
        quiet = max(patience, self._doubled(self._timing.first_round))
        return min(max(start, progress_at) + quiet, start + min(periods * quiet, MAX_SECONDS))

    def usual(self, phase: str) -> float:
        """Return a phase's second longest honest time in recent rounds. One outage is no norm."""
        return min(sorted(self._recent[phase])[-2:], default=0.0)

    def _while_needed(self, wait: Wait) -> float:
        """Return the deadline by rule 1. An indispensable member's commitment has none.

        Its other answers get a quiet period after the latest progress. Others get the patience.
        """
        is_indispensable = bool(wait.indispensable(self.connected))
        is_unknown = wait.honest_at == math.inf
        if wait.phase == "commit" and (is_indispensable or is_unknown):
            return math.inf  # training shows no progress but a connection
        seconds = 0.0 if is_unknown else wait.honest_at - wait.start
        if is_indispensable or is_unknown:
            seconds = max(seconds, wait.usual_work)
        patience = self.patience(wait.phase, seconds)
        if not is_indispensable:
            return self.end_of_transfer(wait.start, patience, wait.progress_at)
        progress_at = max([wait.progress_at or wait.start, *wait.answers.values()])
        return self.end_of_transfer(wait.start, patience, progress_at, INDISPENSABLE_QUIET_PERIODS)

    def _free_until(self, wait: Wait, name: str = "") -> float:
        """Return from when a member is late."""
        at = wait.ready_at
        if name in wait.fetching:
            began = max(wait.start + wait.second_hand, self._last_end)
            at += max(self._fetched_by - began, 0.0)
        if wait.phase == "commit":
            return at
        if wait.phase == "attest":
            at += self._still_serving
        # Judging comes after the transfers, and must also end before training does.
        judging = min(self._recent["screen"], default=0.0) if wait.phase in _TRANSFERS else 0.0
        return max(at, self.hidden_until - judging)

    def _share(self, wait: Wait, name: str = "") -> float:
        """With overlap, training began before earlier waits, which have used up some of it."""
        is_first = wait.phase == "commit" and not self._recent["commit"]  # members start unevenly
        allowed = self._doubled(self._honest_seconds(wait)) * (self._timing.factor + is_first)
        share = max(allowed - wait.elapsed, 0.0)
        if wait.phase == "attest":  # another's late reveal must not shorten this one's share
            share += (self._timing.factor - 1) * self._head_starts.get(name, 0.0)
        return share

    def _minimum(self, wait: Wait) -> float:
        """Return the time before which no phase ends by a timeout."""
        seconds = self._floors[wait.phase]
        if self._keeps_old_minimums and wait.phase == "screen":
            seconds = max(seconds, self._timing.factor * wait.slow_training)
        elif self._keeps_old_minimums:
            factor = self._timing.factor
            grace = max(factor * self._honest_seconds(wait), OLD_TRANSFER_GRACE)
            transfer = min(wait.size / OLD_LINK, grace)
            seconds = max(seconds, factor * self.usual(wait.phase)) + transfer
        return wait.start + self._doubled(seconds)

    def _honest_seconds(self, wait: Wait) -> float:
        """Return a phase's honest time until it was ready.

        With overlap, training continues during earlier waits, so subtracting those can leave too
        little. This peer's own training time is therefore a lower limit. A timeout needs f + 1
        honest votes, so the slowest of those peers sets the deadline.
        """
        elapsed = wait.elapsed
        lost = sum(seconds for end, seconds in self._losses if end > wait.start)
        if wait.phase != "commit":
            return max(elapsed - lost, 0.0)
        return elapsed if self.own_training is None else max(elapsed - lost, self.own_training)

    def _doubled(self, seconds: float) -> float:
        return min(seconds * 2.0**self._doublings, MAX_SECONDS)

    @property
    def _last_end(self) -> float:
        return self._losses[-1][0] if self._losses else -math.inf

    # --- Accounting -------------------------------------------------------------------------------

    def settle(self, wait: Wait, now: float) -> list[Delayed]:
        """Charge the late members for a phase that has ended, and return what each has cost."""
        if wait.ready_at == math.inf:
            self._losses.append((now, now - max(wait.start, self._last_end)))
            return self._costs(wait, {x: wait.answers.get(x, now) for x in wait.awaited})
        cut_at = min(now, self.deadline(wait))
        ends = {name: wait.answers.get(name, cut_at) for name in wait.awaited}
        seconds = self._honest_seconds(wait)
        lost = max(max(ends.values(), default=-math.inf) - wait.ready_at, 0.0)
        lost += wait.second_hand
        honest = now - (self._last_end if self._losses else wait.start) - lost
        if wait.phase == "commit":  # with overlap, a hidden wait was training time too
            honest = max(honest, seconds - self._round_seconds)
        self._charge(wait, ends, max(honest, 0.0))
        costs = self._costs(wait, ends)
        self._recent[wait.phase].append(self._without_stalling(wait, seconds))
        self._losses.append((now, lost))
        if wait.phase == "commit":
            self._still_serving = max(self._fetched_by - now, 0.0)
        if wait.phase == "open":
            self._reveals_began = wait.start
            last = max(ends.values(), default=now)
            self._head_starts = {x: max(last - max(at, wait.start), 0.0) for x, at in ends.items()}
        if wait.phase == "attest":
            self.fetch_seconds = wait.copies * self._copy_seconds(wait)
            self._fetched_by = now + self.fetch_seconds
        return costs

    def _without_stalling(self, wait: Wait, seconds: float) -> float:
        """Limit a phase's time if it had no answer to spare, and so may have needed an attacker.

        Otherwise that attacker could use up the patience, and so triple it, round after round.
        """
        if not wait.jury.f or len(wait.usable) > wait.jury.quorum:
            return seconds
        return min(seconds, self._timing.factor * (wait.honest_at - wait.start))

    def _copy_seconds(self, wait: Wait) -> float:
        """Return the time to upload a payload once. The uploads begin with the reveals."""
        began = min(self._reveals_began, wait.start)
        uploads = replace(wait, start=began, answers=wait.arrivals or wait.answers)
        self._uploads.append(self._without_stalling(uploads, uploads.elapsed))
        return statistics.median_high(self._uploads) / max(len(wait.jury.members) - 1, 1)

    def round_ended(self, *, needs_more_time: bool) -> None:
        """Note the end of a round. It needs more time if it is void because members were late."""
        self._doublings = min(self._doublings + 1, MAX_DOUBLINGS) if needs_more_time else 0

    def _charge(self, wait: Wait, ends: dict[str, float], honest: float) -> None:
        self._round_seconds += honest
        if wait.phase == "commit":
            self._rounds.append(self._round_seconds)
            self._round_seconds = 0.0
        limit = max(SAVED_ROUNDS * statistics.median_low(self._rounds or [0.0]), self._reserve)
        price = 1 + SAVING_PRICE * max(wait.jury.f - 1, 0)
        has_overlap = self.hidden_until > -math.inf
        for name in wait.jury.members:
            share = self._share(wait, name)
            account = self._accounts[name]
            end = min(ends.get(name, -math.inf), self.deadline_of(wait, name))
            late = max(end - self._free_until(wait, name), 0.0)
            if name in wait.awaited:
                _count_misses(account, wait, is_missed=name in wait.missing)
            income = (self._timing.factor - 1) * honest if wait.round >= account.saves_from else 0.0
            account.pending += (income - min(late, share)) / price
            change = -max(late - share, 0.0)
            if wait.phase == "commit" or not has_overlap:
                change += account.pending
                account.pending = 0.0
            account.savings = min(max(account.savings + change, 0.0), limit)

    def _costs(self, wait: Wait, ends: dict[str, float]) -> list[Delayed]:
        """Split the time after half the answers among the members that were still missing."""
        members = wait.jury.members
        half = (len(members) + 1) // 2
        if wait.phase == "attest":  # its own payload takes no time
            half = len(members) // 2 + 1
        at = wait.time_of(min(half, sum(name in wait.answers for name in members)), members)
        if wait.phase != "commit":
            at = max(at, self.hidden_until)
        late = sorted((end, name) for name, end in ends.items() if end > at)
        costs = []
        seconds = 0.0
        for place, (end, name) in enumerate(late):
            seconds += (end - at) / (len(late) - place)
            at = end
            cause = self._cause(wait, name, end)
            costs.append(Delayed(Round(wait.round), wait.phase, PeerId(name), seconds, cause))
        return costs

    def _cause(self, wait: Wait, name: str, end: float) -> str:
        if name in wait.missing and name not in self.connected:
            return "absent"
        late = end - self._free_until(wait)
        excused = self._free_until(wait, name) - self._free_until(wait)
        if 0 < late < 2 * excused:
            return "fetch"
        return "link" if wait.phase in _TRANSFERS else "machine"


def _count_misses(account: _Account, wait: Wait, *, is_missed: bool) -> None:
    if not is_missed:
        del account.misses[wait.phase]
        if max(account.misses.values(), default=0) < MISSES:
            account.saves_from = 0
        return
    account.misses[wait.phase] += 1
    if account.misses[wait.phase] >= MISSES and account.savings > 0:
        account.saves_from = wait.round + PENALTY_ROUNDS
