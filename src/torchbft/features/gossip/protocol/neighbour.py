"""What a member knows of one neighbour, and which of its models to fetch and to mix."""

from __future__ import annotations

from dataclasses import dataclass, field

from torchbft.features.gossip.protocol.interface import FetchModel, ModelInfo, PublicModel
from torchbft.features.gossip.protocol.messages import Announcement, SignedStatement

STEPS_KEPT = 3
"""The latest steps whose payloads a member serves, and whose announcements it remembers."""
MODELS_KEPT = 2
"""Models held per neighbour. In synchronous gossip a neighbour is at most one step ahead."""


@dataclass(slots=True)
class Neighbour:
    """The state of one edge. Of a member that is not a neighbour, only the flags are used.

    Attributes:
        base: The newest valid model, to which the next delta applies.
        heard_at: When the neighbour last sent anything.
        announced: Its latest announcements, by step.
        held: Its latest valid models, by step, with the announcement of each.
        settled: The latest step whose model was fetched or given up.
        used: The latest step whose model was mixed.
        fetch: The fetch in progress.
        has_failed: An attempt at that fetch has failed.
        is_expected: Whether steps wait for it. A timeout clears this, and a recent model sets it.
        is_waiting: It was waiting for its own neighbours at its last heartbeat.
        is_done: It has taken its last step.
        is_gone: It serves no more models: it has moved on to the closing round.
        excluded: Why it is ignored, if it is.
    """

    base: PublicModel
    heard_at: float = 0.0
    announced: dict[int, tuple[Announcement, SignedStatement]] = field(default_factory=dict)
    held: dict[int, tuple[PublicModel, SignedStatement]] = field(default_factory=dict)
    settled: int = -1
    used: int = -1
    fetch: tuple[FetchModel, SignedStatement] | None = None
    has_failed: bool = False
    is_expected: bool = True
    is_waiting: bool = False
    is_done: bool = False
    is_gone: bool = False
    excluded: str = ""

    @property
    def front(self) -> int:
        """The latest step that it has announced, or -1."""
        return max(self.announced, default=-1)

    def add(self, announcement: Announcement, signed: SignedStatement) -> bool:
        """Remember an announcement of a new step, and return whether it is among the latest."""
        self.announced[announcement.step] = announcement, signed
        if len(self.announced) > STEPS_KEPT:
            del self.announced[min(self.announced)]
        return announcement.step in self.announced

    def start_fetch(self, wanted: int | None, info: ModelInfo) -> FetchModel | None:
        """Start the next fetch, if there is one.

        That is the next delta, or else the whole model of the first step from ``wanted`` on, or
        else the newest whole model.
        """
        new = [item for step, item in sorted(self.announced.items()) if step > self.settled]
        if not new:
            return None
        for found, signed in new:
            if (delta := found.delta) and delta.base == self.base.root:
                self.fetch = FetchModel(found, delta.root, delta.length, self.base), signed
                return self.fetch[0]
        timely = (item for item in new if wanted is not None and item[0].step >= wanted)
        found, signed = next(timely, new[-1])
        self.fetch = FetchModel(found, found.model, info.model_bytes, None), signed
        return self.fetch[0]

    def end_fetch(self, model: PublicModel | None) -> int:
        """End the fetch in progress, with a valid model or without, and return its step."""
        assert self.fetch is not None
        (request, signed), self.fetch = self.fetch, None
        self.settled, self.has_failed = request.announcement.step, False
        if model is not None:
            self.base, self.held[self.settled] = model, (model, signed)
        if len(self.held) > MODELS_KEPT:
            del self.held[min(self.held)]
        return self.settled

    def usable_step(self, step: int, staleness: int) -> int | None:
        """Return the step of the held model to mix at ``step``, if there is one.

        Synchronous gossip takes only that step's, or an attacker could give each neighbour another
        model, under another step, without leaving evidence. Asynchronous gossip takes the newest,
        and only once, or a slow neighbour would pull back again and again.
        """
        if self.excluded:
            return None
        if not staleness:
            return step if step in self.held else None
        newest = max(self.held, default=-1)
        return newest if newest > self.used and newest >= step - staleness else None
