"""One request, several workers of which at most f lie, one answer. Sans-I/O.

Source
    Replication with a majority of 2f+1 (Lamport, Shostak and Pease 1982, for values that one side
    collects). Asking f+1 first and the others only when those differ is the optimistic form.

Steps
    1. *Draw.* Once the request is fixed, randomness that came after it puts the workers in order.
    2. *Ask.* The first f+1 (fewer with a small committee) answer, none knowing another's answer.
    3. *Compare.* An answer has those *near* it whose distance is at most ε. The largest such ball
       wins if it holds f+1 answers, or if it holds all that were asked for and nobody disagrees.
    4. *Escalate.* Otherwise more are asked, up to 2f+1 answers; who is silent is replaced. That is
       so for small committees too: if k = 3 of 7 decided by their own majority, 2 liars would win
       in 3 of 21 draws; as it is they win in 1, when they are the two that are asked first.

    ε = 0 with an exact distance is the majority of discrete answers. For continuous ones
    ``combine`` may be a median: if no ball is large enough it makes the answer of all of them.

Properties
    With f+1 answers in the ball one of them is honest. So the answer is within ε of an honest one;
    where honest answers are equal and ε is 0, it is *the* honest one. With n ≥ 2f+1 workers that
    are heard in time and whose honest answers are within ε of each other there is always one.
    With 2f there is not: f liars who say the same look like the f honest ones.

    An outlier is farther than ε from more than f others. At most f of those lie, so an honest one
    is never an outlier. Nothing here needs the triangle inequality, which distances of texts lack.

Not given
    Anything if honest answers differ by more than ε: then honest workers look like liars. Late
    answers are as good as none, so a slow network can leave a vote undecided, but never wrong.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

from torchbft.primitives.effects import Effect, Tick
from torchbft.primitives.errors import INPUT_ERRORS, MisuseError
from torchbft.primitives.ids import PeerId
from torchbft.protocols.redundancy.committee import Committee
from torchbft.protocols.redundancy.interface import (
    AskWorkers,
    BeginVote,
    Input,
    Together,
    VoteResult,
    WorkerAnswered,
    WorkerFailed,
)

LATE = "no answer in time"


class VotingMachine:
    """``handle(input, now) -> effects``; ``deadline()`` is when to call with ``Tick`` at last.

    distance: symmetric; see ``tensors.distance``. Answers at which it raises are infinitely far
    apart. epsilon: up to which two answers are the same. timeout: seconds that a worker has for its
    answer. combine: makes one answer of at least 2f+1 that do not agree, of which f lie, or None.
    """

    def __init__(
        self,
        committee: Committee,
        distance: Callable[[Any, Any], float],
        epsilon: float = 0.0,
        timeout: float = math.inf,
        combine: Callable[[Sequence[Any]], Any] | None = None,
    ) -> None:
        self.committee, self._distance, self._epsilon = committee, distance, epsilon
        self._timeout, self._combine = timeout, combine
        self._begin: BeginVote | None = None
        self._order: tuple[PeerId, ...] = ()
        self._due: dict[PeerId, float] = {}
        """Who was asked and has not answered, and until when it may."""
        self._asked = 0
        self._answers: dict[PeerId, Any] = {}
        self._failed: dict[PeerId, str] = {}
        self._apart: dict[PeerId, dict[PeerId, float]] = {}
        self._over = False

    def start(self, now: float) -> list[Effect]:
        """First call; nothing is to be said before a request."""
        return []

    def deadline(self) -> float | None:
        """When the first of the workers that were asked is late."""
        due = min(self._due.values(), default=math.inf)
        return None if self._over or due == math.inf else due

    def handle(self, event: Input | Tick, now: float) -> list[Effect]:
        """Take in one input; after the decision nothing counts."""
        if self._over:
            return []
        if isinstance(event, BeginVote):
            if self._begin is not None:
                raise MisuseError("a machine is for one request", where="voting")
            self._begin, self._order = event, self.committee.drawn(event.beacon, event.last)
        elif not isinstance(event, WorkerAnswered | WorkerFailed | Together | Tick):
            raise MisuseError(f"{type(event).__name__} is not an input of a vote", where="voting")
        heard = event.heard if isinstance(event, Together) else (event,)
        for said in heard:
            if isinstance(said, WorkerAnswered):
                self._take(said)
            elif isinstance(said, WorkerFailed):
                self._fail(said.worker, said.reason)
        for worker in [worker for worker, due in self._due.items() if due <= now]:
            self._fail(worker, LATE)
        return [] if self._begin is None else self._step(now)

    def _take(self, event: WorkerAnswered) -> None:
        """A late answer counts as long as the vote is open; a second one never does."""
        worker = event.worker
        if worker not in self._order[: self._asked] or worker in self._answers:
            return
        self._due.pop(worker, None)
        self._failed.pop(worker, None)
        self._answers[worker] = event.answer
        apart = {peer: self._between(event.answer, it) for peer, it in self._answers.items()}
        self._apart[worker] = apart
        for peer, distance in apart.items():
            self._apart[peer][worker] = distance

    def _between(self, one: Any, other: Any) -> float:
        try:
            return self._distance(one, other)
        except INPUT_ERRORS:
            return math.inf

    def _fail(self, worker: PeerId, reason: str) -> None:
        if self._due.pop(worker, None) is not None:
            self._failed[worker] = reason

    def _step(self, now: float) -> list[Effect]:
        """Decide, wait, or ask more workers."""
        centre, ball = self._largest_ball()
        agreed = len(ball) == len(self._answers)
        needed = self.committee.first if agreed else self.committee.one_honest
        if len(ball) >= needed:
            return self._decide(self._answers[centre], ball)
        wanted = self.committee.first if agreed else self.committee.whole
        more = max(0, wanted - len(self._answers) - len(self._due))
        asked = self._order[self._asked : self._asked + more]
        if asked:
            self._asked += len(asked)
            self._due.update(dict.fromkeys(asked, now + self._timeout))
            return [AskWorkers(asked)]
        return [] if self._due else self._undecided()

    def _largest_ball(self) -> tuple[PeerId, tuple[PeerId, ...]]:
        """The answer with most others near it, and whose they are; of equals the most central."""
        best: tuple[int, float, PeerId] = (0, 0.0, PeerId(""))
        for worker, apart in self._apart.items():
            near = [distance for distance in apart.values() if distance <= self._epsilon]
            best = min(best, (-len(near), sum(near), worker))
        centre = best[2]
        apart = self._apart.get(centre, {})
        return centre, tuple(
            sorted(p for p, distance in apart.items() if distance <= self._epsilon)
        )

    def _undecided(self) -> list[Effect]:
        """2f+1 answers are there, or nobody is left to ask; and no f+1 agree."""
        if self._combine is not None and len(self._answers) >= self.committee.whole:
            answers = [self._answers[worker] for worker in sorted(self._answers)]
            combined = self._combine(answers)
            if combined is not None:
                return self._decide(combined, ())
        told = f"{len(self._answers)} answers, of which no {self.committee.one_honest} agree"
        return self._decide(None, (), told)

    def _decide(self, answer: Any, ball: tuple[PeerId, ...], failure: str = "") -> list[Effect]:
        assert self._begin is not None
        self._over = True
        asked = self._order[: self._asked]
        last = len(self._begin.last.difference(asked))
        risk = self.committee.risk(len(ball), len(asked), last) if ball else 0.0
        return [
            VoteResult(answer, ball, asked, self._outliers(), dict(self._failed), risk, failure)
        ]

    def _outliers(self) -> tuple[PeerId, ...]:
        """Whom more than f others contradict."""
        return tuple(
            worker
            for worker, apart in sorted(self._apart.items())
            if sum(d > self._epsilon for peer, d in apart.items() if peer != worker)
            > self.committee.f
        )
