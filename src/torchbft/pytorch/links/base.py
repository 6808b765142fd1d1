"""The interface between a trainer and its node.

The node may be another process (``links.ipc``) or live in this one (``solo``). Calls block and come
from one thread, in this order: ``start``, then ``next_round``, ``submit``, ``outcome`` and
``report`` for each round, until one of them returns ``RunOver``. The trainer waits for replies
through ``links.client``, which passes them on to all of its ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, Protocol

from torch import Tensor

from torchbft.primitives.ids import PeerId
from torchbft.primitives.site_metrics import RoundMetrics
from torchbft.primitives.telemetry import Fit
from torchbft.protocols.abstentions import AbstentionCause
from torchbft.pytorch.links.jobs import JobRunner
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update


@dataclass(frozen=True, eq=False)
class RoundPlan:
    """The round after the open one, in a run with overlap. The fields are as in ``RoundStart``."""

    positions: Sequence[int] | None
    steps: int
    offset: int = -1
    seed: bytes = field(default=b"", repr=False)


@dataclass(frozen=True, eq=False)
class RoundStart:
    """A round for this member to train.

    Attributes:
        round: The round's number on the ledger.
        positions: The dataset indices assigned to this member, in order of use. None if each member
            trains on its own data.
        state: The agreed state to start from.
        peers: The round's contributors.
        seed: 32 bytes derived from the member's persisted secret and the round. Empty if the link
            has no secret.
        last_accepted: The latest round that aggregated this member's update, or -1 if none is
            known. A restarted trainer settles its saved residual by it.
        steps: The inner steps to take. 0 means the run file's.
        offset: With private data, how many samples this member was assigned before. −1 means a
            full round's for each earlier round.
        ahead: The next round, if this member may begin it before this one's outcome is known.
        batches: If set, the numbers of batches that a trainer extension holds, which replace the
            samples.
        has_counted: The ledger has accepted an earlier update of this member.
        byte_limit: Unless 0, the size into which the update should fit.
    """

    round: int
    positions: Sequence[int] | None
    state: AgreedState
    peers: tuple[PeerId, ...] = ()
    seed: bytes = field(default=b"", repr=False)
    last_accepted: int = -1
    steps: int = 0
    offset: int = -1
    ahead: RoundPlan | None = None
    batches: tuple[int, ...] | None = None
    has_counted: bool = False
    byte_limit: int = 0


@dataclass(frozen=True, eq=False)
class RoundOutcome:
    """How a round ended for this member.

    Attributes:
        round: The round's number on the ledger.
        accepted: Whether the ledger has accepted this member's update.
        void: Whether the round left the model unchanged.
        reason: Why the round was void, or why the update was not accepted.
        state: The agreed state after the round.
        members: The members whose updates were accepted.
        dropped: Those of them whose updates screening then dropped.
    """

    round: int
    accepted: bool
    void: bool
    reason: str
    state: AgreedState
    members: tuple[PeerId, ...] = ()
    dropped: tuple[PeerId, ...] = ()

    @property
    def is_rejected(self) -> bool:
        """Whether screening dropped every update, and so kept the old model."""
        return bool(self.dropped) and len(self.dropped) >= len(self.members)


@dataclass(frozen=True, eq=False)
class RunOver:
    """How a run ended for this member.

    Attributes:
        status: ``"finished"`` after the last round or a vote to stop, ``"halted"`` if the run
            cannot continue safely, or ``"stopped"`` if this member left or its node exited.
        reason: An explanation; empty if the run completed all its rounds.
        state: The last agreed state.
        code: ``"storage"`` if this member's disk failed or is full, ``"node-exited"`` if its node
            crashed or was killed, else empty.
    """

    status: Literal["finished", "halted", "stopped"]
    reason: str
    state: AgreedState = field(repr=False)
    code: str = ""


class Signals(NamedTuple):
    """What the node has sent ahead of its next reply.

    Attributes:
        has_outcome: ``outcome`` would return at once.
        last_cut_round: The last round that this member should end early.
        last_closed_round: With overlap, the last submitted round that waits for no further
            commitment. None if the link cannot tell.
        is_stop_decided: The vote to stop has passed.
    """

    has_outcome: bool = False
    last_cut_round: int = -1
    last_closed_round: int | None = None
    is_stop_decided: bool = False


class NodeLink:
    """A trainer's connection to its node.

    This class itself drops every message, so it is the link of a rank that does not talk to the
    node. Only the calls that return the node's reply block.

    Attributes:
        jobs: Runs the node's side jobs. None if the node sends none.
        compares_setup: ``announce_setup`` and ``announce_lists`` have an effect.
    """

    jobs: JobRunner | None = None
    compares_setup = False

    def start(self, initial: AgreedState) -> AgreedState:
        """Offer this member's initial state, and return the agreed state to continue from.

        A member without weights offers a ``StateShard``, which has only the layout.
        """
        raise NotImplementedError

    def next_round(self) -> RoundStart | RunOver:
        """Wait for the next round that this member takes part in."""
        raise NotImplementedError

    def submit(
        self,
        round: int,
        payload: bytes | memoryview,
        trace_root: bytes,
        seconds: float = 0.0,
        steps: int = 0,
    ) -> None:
        """Submit this member's update.

        Args:
            round: The round's number on the ledger.
            payload: The encoded update. A memoryview is valid until ``outcome`` returns.
            trace_root: The 32-byte root of the round's transcript, or zeros without audits.
            seconds: How long the inner steps took.
            steps: How many they were, if ``signals`` has ended the round early. Otherwise 0.
        """

    def abstain(self, round: int, reason: str) -> None:
        """Contribute nothing in a round. Called in place of ``submit``; ``outcome`` follows."""

    def give_up(self, round: int, steps: int) -> None:
        """Abstain, after ``steps`` steps, from a round that ``signals`` has named."""

    def outcome(self, round: int) -> RoundOutcome | RunOver:
        """Wait for the end of a round, after ``submit``."""
        raise NotImplementedError

    def signals(self) -> Signals:
        """Return what has arrived, in a run whose rounds may overlap or end early."""
        return Signals()

    def poll(self, timeout: float = 0.0) -> RunOver | None:
        """Return how the run ended if it has, waiting up to ``timeout`` seconds for that.

        With a timeout, first run the side jobs until ``signals`` change. May be called at any time
        after ``start``. Between ``submit`` and ``outcome``, that needs overlap.
        """
        return None

    def await_reply(self, is_interrupted: Callable[[], bool]) -> bool | None:
        """Wait until ``next_round`` or ``outcome`` would not block, and return whether that is so.

        Once ``is_interrupted()`` is true, read only the messages that have already arrived. Returns
        None if the link cannot tell.
        """
        return None

    def report(
        self,
        round: int,
        loss: float,
        accuracy: float | None,
        train_loss: float | None,
        seconds: float = 0.0,
    ) -> None:
        """Report an evaluation of the agreed model after a round, and how long it took.

        A framework evaluates later: once the next round has opened, or after ``leave``.
        """

    def report_training(self, round: int, loss: float) -> None:
        """Report the mean training loss of a round, before ``submit``."""

    def report_judged_loss(self, round: int, loss: float) -> None:
        """Report the loss of one batch at the model from which a round started."""

    def report_fit(self, round: int, fit: Fit) -> None:
        """Let all members know how that model compares with a blank one on this member's data."""

    def report_metrics(
        self, round: int, values: dict[str, float | None], samples: int, *, is_public: bool
    ) -> None:
        """Report named metrics of the agreed model after a round. Only public ones are shared."""

    def known_metrics(self) -> Mapping[int, RoundMetrics] | None:
        """Return the metrics that this member has made or received, if the link keeps them."""
        return None

    def vote_stop(self) -> None:
        """Vote to end the run early. The vote stands until the run ends."""

    def announce_data(self, digest: bytes) -> None:
        """Publish a 32-byte digest of the assigned dataset.

        If this member is the odd one, the wait after its first update raises ``ConfigError``. The
        others log a warning. See ``protocols.fingerprints``.
        """

    def announce_setup(self, fingerprints: Mapping[str, bytes]) -> None:
        """Have the node compare this member's setup with the others'.

        Call it once, before the first step. If the member is the odd one, the wait after its first
        update raises ``ConfigError``. See ``protocols.fingerprints``.
        """

    def announce_lists(self) -> None:
        """Have the node compare the lists that are now in the member's directory."""

    def announce_optimizer(self, name: str) -> None:
        """Name the planner's profile for the inner optimizers, on which the node's advice rests."""

    def announce_judging(self, cause: AbstentionCause | None) -> None:
        """Let the other members know why this one judges no updates, or that it does again."""

    def leave(self) -> None:
        """Leave the run. May be called more than once."""


class TrainerHook(Protocol):
    """Intercepts a trainer's batches and updates, to simulate an attack."""

    def batch(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Return the batch to train on instead of (x, y)."""

    def update(
        self,
        round: int,
        update: Update,
        codec: object,
        layout: StateLayout,
        history: Sequence[Tensor],
    ) -> Update | bytes:
        """Return what to send instead of the honest update. Bytes are sent without encoding.

        Args:
            round: The round's number on the ledger.
            update: The honest update.
            codec: The run's codec.
            layout: The tensors in ``update``.
            history: The aggregates of earlier rounds as flat float32 tensors, oldest first.
        """
