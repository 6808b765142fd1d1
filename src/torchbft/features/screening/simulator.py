"""Run screening in the simulator, where each member's updates are either harmful or not."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Sequence
from functools import partial
from random import Random

from msgspec.structs import replace

from torchbft.features.scoring.attacks import false_scores
from torchbft.features.scoring.ledger import MAX_SCORE, UNIT
from torchbft.features.screening.interface import Screened, ScreenUpdates
from torchbft.features.screening.ledger.attempts import DOUBLED_REGRET, Attempt
from torchbft.features.screening.ledger.records import Checks, RoundScreened
from torchbft.primitives.effects import Effect
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.screening import Screening
from torchbft.protocols.round.ledger.events import RoundDecided
from torchbft.protocols.round.ledger.state import LedgerState, extension
from torchbft.protocols.round.roles.interface import Advance
from torchbft.sim.round.side_jobs import JobPart

JUDGING_SECONDS = 0.03


class SimulatedJudges(JobPart):
    """Scores the candidates, and checks each round's result against what it knows of the updates.

    Honest judges find every harmful update, and no other. So a screened round must not aggregate a
    harmful update that the rule can spare, and may drop an honest one only in a group with a
    harmful one. What is aggregated must be the candidate that the judges saw last.

    Attributes:
        harmful: The members whose updates raise the loss.
        mute: The judges that never answer.
        abstaining: The judges that have no loss function.
        colluding: The judges that clear the attackers' updates, and accuse all others.
        seconds: How long some judges take, instead of ``JUDGING_SECONDS``.
        results: Each round's screening.
    """

    def __init__(self) -> None:
        super().__init__()
        self.harmful: set[str] = set()
        self.mute: set[str] = set()
        self.abstaining: set[str] = set()
        self.colluding: set[str] = set()
        self.seconds: dict[str, float] = {}
        self.results: dict[int, RoundScreened] = {}
        self._accepted: dict[int, list[str]] = {}
        self._spare: dict[int, int] = {}
        self._aggregated: dict[int, set[Advance]] = {}
        self._judged: dict[tuple[int, int], set[Advance]] = {}
        self._last_attempt: dict[int, int] = {}

    @staticmethod
    def enable(run: RunSpec, random: Random) -> RunSpec:
        """Draw the margin, and the budget for trials."""
        screening = Screening(margin=random.choice([0.0, 0.5, 1.0]))
        if run.format.budgets_trials:
            screening = replace(screening, trial_share=random.choice([0.0, 0.1, 1.0]))
        return replace(run, screening=screening)

    def disturb(self, random: Random) -> None:
        """Let attackers send harmful updates, and judge falsely or not at all."""
        super().disturb(random)
        for name in self.harness.byzantine:
            if random.random() < 0.7:
                self.harmful.add(name)
            random.choice([self.mute, self.abstaining, self.colluding, self.colluding]).add(name)

    def on_effect(self, peer: PeerId, effect: Effect) -> bool:
        """Start to judge a round, or check what an honest peer aggregates."""
        if isinstance(effect, Advance) and peer in self.harness.honest:
            step = dataclasses.replace(effect, aggregate=b"", from_root=b"")
            self._aggregated.setdefault(effect.round, set()).add(step)
            self._check_aggregated(effect.round)
        if not isinstance(effect, ScreenUpdates):
            return False
        number = effect.question.round
        attempt = effect.question.attempt.number
        if peer in self.harness.honest and self._checks_candidates:
            step = dataclasses.replace(effect.candidate, from_root=b"")
            self._judged.setdefault((number, attempt), set()).add(step)
        if peer not in self.mute:
            answer = Screened(number, self.scores(peer, effect), attempt)
            done = partial(self.harness.cluster.feed, peer, answer)
            seconds = self.seconds.get(peer, JUDGING_SECONDS)
            self.run_job(peer, "screen", seconds, done, Screened(number, None, attempt))
        return True

    @property
    def _checks_candidates(self) -> bool:
        return self.harness.run.format.checks_candidates

    def scores(self, peer: PeerId, effect: ScreenUpdates) -> tuple[int, ...] | None:
        """Return a judge's scores for an attempt."""
        harness = self.harness
        authors = [item.author for item in effect.candidate.accepted]
        attempt = effect.question.attempt if self._checks_candidates else None
        if peer in self.abstaining:
            return None
        if peer in self.colluding:
            is_framing = self.harmful.isdisjoint(authors)
            return false_scores(attempt, authors, harness.honest, is_framing=is_framing)
        draw = harness.random.randint
        harms = tuple(
            draw(2 * UNIT, MAX_SCORE) if name in self.harmful else draw(-MAX_SCORE, 0)
            for name in authors
        )
        return harms if attempt is None else self._row(attempt, authors, harms)

    def _row(
        self, attempt: Attempt, authors: Collection[str], harms: Sequence[int]
    ) -> tuple[int, ...]:
        """A model's regret grows with the number of its harmful updates."""
        harmful = self.harmful.intersection(authors)
        counts = [len(harmful.difference(x)) for x in (attempt.left_out, *attempt.alternatives)]
        excesses = [count - min(counts) for count in counts]
        regrets = (round(DOUBLED_REGRET * (8 + math.log2(x))) if x else 0 for x in excesses)
        flag, *rejections = (int(count > 0) for count in counts)
        return (flag, flag, *regrets, *rejections) if attempt.is_trial else (flag, *harms)

    def on_block(self, events: Sequence[object], state: LedgerState) -> None:
        """Check each screening that closes."""
        for event in events:
            if isinstance(event, RoundDecided) and (decided := state.round_of(event.round)):
                self._accepted[event.round] = [item.author for item in event.accepted]
                needed = 0 if self._checks_candidates else decided.m_min
                self._spare[event.round] = min(len(event.accepted) - needed, decided.f_accepted)
            elif isinstance(event, RoundScreened):
                self.results[event.round] = event
                self._last_attempt[event.round] = extension(state, Checks).attempt.number
                self._check_dropped(event)
                self._check_aggregated(event.round)

    def _check_dropped(self, event: RoundScreened) -> None:
        harmful = self.harmful.intersection(self._accepted[event.round])
        spare = self._spare[event.round]
        dropped = set(event.dropped)
        if event.named is None:
            expected = 0 if event.why_unscreened else min(len(harmful), spare)
            is_right = len(dropped) == expected and dropped <= harmful
        elif event.is_rejected:
            is_right = len(harmful) > 1  # a trial of each single update finds a lone attacker
        else:
            named = dict(event.named).keys()
            is_fair = not named or not harmful.isdisjoint(named)
            is_clean = bool(event.why_unscreened) or harmful <= dropped
            is_right = is_fair and is_clean and len(dropped) <= spare
        if not is_right:
            self.violations.append(
                f"round {event.round} dropped {list(event.dropped)}, but could spare {spare} and"
                f" had the harmful updates {sorted(harmful)}"
            )

    def _check_aggregated(self, number: int) -> None:
        if (result := self.results.get(number)) is None:
            return
        kept = [name for name in self._accepted[number] if name not in result.dropped]
        judged = self._judged.get((number, self._last_attempt[number]), set())
        for step in self._aggregated.pop(number, set()):
            authors = [item.author for item in step.accepted if item.author not in step.left_out]
            if authors != kept:
                self.violations.append(f"round {number} aggregated {authors}, but kept {kept}")
            elif judged - {step} and not result.is_rejected:
                self.violations.append(f"round {number} took another step than was judged")
