"""Run screening in the simulator, where each member's updates are either harmful or not."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from random import Random

from msgspec.structs import replace

from torchbft.primitives.effects import Effect
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.screening import Screening
from torchbft.protocols.round.features.credit.scores import MAX_SCORE, UNIT
from torchbft.protocols.round.features.screening.interface import Screened, ScreenUpdates
from torchbft.protocols.round.features.screening.records import RoundScreened
from torchbft.protocols.round.ledger.events import RoundDecided
from torchbft.protocols.round.ledger.state import LedgerState
from torchbft.protocols.round.roles.interface import Advance
from torchbft.sim.round.side_jobs import JobPart

JUDGING_SECONDS = 0.03


class SimulatedJudges(JobPart):
    """Scores the updates, and checks the dropped ones against what it knows of them.

    Honest judges find every harmful update, and no other. So only harmful updates may be dropped,
    and a screened round must drop as many of them as the rule can spare.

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
        self._aggregated: dict[int, set[tuple[str, ...]]] = {}

    @staticmethod
    def enable(run: RunSpec, random: Random) -> RunSpec:
        """Draw the margin."""
        return replace(run, screening=Screening(margin=random.choice([0.0, 0.5, 1.0])))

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
            authors = tuple(item.author for item in effect.accepted)
            self._aggregated.setdefault(effect.round, set()).add(authors)
            self._check_aggregated(effect.round)
        if not isinstance(effect, ScreenUpdates):
            return False
        if peer not in self.mute:
            answer = Screened(effect.round, self.scores(peer, effect))
            done = partial(self.harness.cluster.feed, peer, answer)
            seconds = self.seconds.get(peer, JUDGING_SECONDS)
            self.run_job(peer, "screen", seconds, done, Screened(effect.round, None))
        return True

    def scores(self, peer: PeerId, effect: ScreenUpdates) -> tuple[int, ...] | None:
        """Return a judge's scores for a round."""
        harness = self.harness
        authors = [item.author for item in effect.updates]
        if peer in self.abstaining:
            return None
        if peer in self.colluding:
            return tuple(MAX_SCORE if name in harness.honest else -MAX_SCORE for name in authors)
        draw = harness.random.randint
        return tuple(
            draw(2 * UNIT, MAX_SCORE) if name in self.harmful else draw(-MAX_SCORE, 0)
            for name in authors
        )

    def on_block(self, events: Sequence[object], state: LedgerState) -> None:
        """Check each screening that closes."""
        for event in events:
            if isinstance(event, RoundDecided) and (decided := state.round_of(event.round)):
                self._accepted[event.round] = [item.author for item in event.accepted]
                spare = len(event.accepted) - decided.m_min
                self._spare[event.round] = min(spare, decided.f_accepted)
            elif isinstance(event, RoundScreened):
                self.results[event.round] = event
                self._check_dropped(event)
                self._check_aggregated(event.round)

    def _check_dropped(self, event: RoundScreened) -> None:
        harmful = self.harmful.intersection(self._accepted[event.round])
        expected = 0 if event.why_unscreened else min(len(harmful), self._spare[event.round])
        if len(event.dropped) != expected or not harmful.issuperset(event.dropped):
            self.violations.append(
                f"round {event.round} dropped {list(event.dropped)}, and not {expected} of the"
                f" harmful updates {sorted(harmful)}"
            )

    def _check_aggregated(self, number: int) -> None:
        if (result := self.results.get(number)) is None:
            return
        kept = tuple(name for name in self._accepted[number] if name not in result.dropped)
        for authors in self._aggregated.pop(number, set()) - {kept}:
            self.violations.append(f"round {number} aggregated {authors}, but kept {kept}")
