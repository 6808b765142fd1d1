"""The phases of a trainer's round, and the one table of transitions between them.

``ARCHITECTURE.md`` draws the table. ``RoundCycle`` does the work of each transition.
"""

from __future__ import annotations

from enum import Enum, auto

from torchbft.primitives.errors import MisuseError


class TrainerPhase(Enum):
    """Where a trainer is in its round."""

    BETWEEN = auto()
    """No round is open, and the model holds the agreed weights."""
    TRAINING = auto()
    """A round is open, and its steps build on the agreed weights."""
    SUBMITTED = auto()
    """The round's steps are over. Its update or abstention goes out, and its outcome is next."""
    DEFERRED = auto()
    """Overlap: the next round will open before that outcome arrives."""
    AHEAD = auto()
    """Overlap: a round is open, and its steps build on this member's own weights."""
    MERGING = auto()
    """Overlap: those steps are set aside until the earlier round's outcome has been loaded."""
    OVER = auto()
    """The run has ended, and the link is still open."""
    LEFT = auto()
    """This member has left, and has not been told how the run ended."""
    CLOSED = auto()
    """This member has left, and ``RoundCycle.over`` says how the run ended for it."""

    @property
    def is_open(self) -> bool:
        """Whether the loop's batches count towards a round."""
        return self in (TrainerPhase.TRAINING, TrainerPhase.AHEAD)

    @property
    def has_left(self) -> bool:
        """Whether the member has left the run."""
        return self in (TrainerPhase.LEFT, TrainerPhase.CLOSED)

    @property
    def has_local_progress(self) -> bool:
        """Whether the model may hold steps that the members have not agreed on."""
        return not (self.has_left or self in (TrainerPhase.BETWEEN, TrainerPhase.OVER))


class TrainerEvent(Enum):
    """What moves a trainer to another phase."""

    OPEN = auto()
    """The loop needs a round."""
    SUBMIT = auto()
    """The round's last batch is done, or the member gives the round up."""
    DEFER = auto()
    """The node lets the member train on without the outcome."""
    MERGE = auto()
    """The deferred outcome has arrived, or the open round cannot end without it."""
    SETTLE = auto()
    """An outcome has been loaded into the model."""
    END = auto()
    """The node reports that the run is over."""
    LEAVE = auto()
    """The script leaves, by a call, a ``break`` or an exception."""


_Phase, _Event = TrainerPhase, TrainerEvent
_RUNNING = [phase for phase in _Phase if phase is not _Phase.OVER and not phase.has_left]

TRANSITIONS: dict[tuple[TrainerPhase, TrainerEvent], TrainerPhase] = {
    (_Phase.BETWEEN, _Event.OPEN): _Phase.TRAINING,
    (_Phase.TRAINING, _Event.SUBMIT): _Phase.SUBMITTED,
    (_Phase.SUBMITTED, _Event.SETTLE): _Phase.BETWEEN,
    # With overlap:
    (_Phase.SUBMITTED, _Event.DEFER): _Phase.DEFERRED,
    (_Phase.DEFERRED, _Event.OPEN): _Phase.AHEAD,
    (_Phase.AHEAD, _Event.MERGE): _Phase.MERGING,
    (_Phase.MERGING, _Event.SETTLE): _Phase.BETWEEN,
    # The run can end, and the script can leave, at any time and in either order.
    **{(phase, _Event.END): _Phase.OVER for phase in _RUNNING},
    **{(phase, _Event.LEAVE): _Phase.LEFT for phase in _RUNNING},
    (_Phase.OVER, _Event.LEAVE): _Phase.CLOSED,
    (_Phase.LEFT, _Event.END): _Phase.CLOSED,
}


def next_phase(phase: TrainerPhase, event: TrainerEvent) -> TrainerPhase:
    """Return the phase after an event.

    A callback or a signal handler may leave in the middle of a transition, so a member that has
    left ignores the events that remain.

    Raises:
        MisuseError: The event cannot happen in this phase.
    """
    if (phase, event) in TRANSITIONS:
        return TRANSITIONS[phase, event]
    if phase.has_left:
        return phase
    raise MisuseError(
        f"a round cannot {event.name.lower()} in the phase {phase.name.lower()!r}",
        where="the training loop",
        hint="after an exception interrupts an exchange, call torchbft.join again",
        code="unexpected-message",
    )
