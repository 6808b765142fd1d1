"""The rollout settings and state on the ledger, and the format of a batch.

The structs are hashed or signed, so their fields must not change.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.wire import Bytes32, Count, Name, Wire
from torchbft.protocols.round.ledger.assignment import Cursor, assign_samples, sample_indices

Finding = Literal[
    "pass",
    "unavailable",
    "empty",
    "oversized",
    "malformed",
    "copied",
    "truncated",
    "wrong-tokens",
    "wrong-reward",
]
"""What a learner reports about a batch."""


class RolloutSettings(Wire, frozen=True, tag="rl"):
    """The part of the run file that the rules for rollouts depend on.

    Attributes:
        start_root: The root of policy 0.
        learners_only: The founders that generate no rollouts.
    """

    max_staleness: Count
    batches_per_round: Count
    suspension_rounds: Count
    max_batch_bytes: Count
    timeout: float
    start_root: bytes
    learners_only: tuple[Name, ...]


def rollout_features(run: RunSpec) -> tuple[RolloutSettings, ...]:
    """Return the ledger settings of a run's ``[rl]`` table, if it has one."""
    if (rl := run.rl) is msgspec.UNSET:
        return ()
    settings = RolloutSettings(
        rl.max_staleness,
        rl.batches_per_round,
        rl.suspension_rounds,
        rl.max_batch_bytes,
        float(rl.timeout),
        bytes.fromhex(run.task.start_root),
        tuple(member.name for member in run.members if member.rollouts is False),
    )
    return (settings,)


class Policy(Wire, frozen=True):
    """An agreed model. ``version`` is the number of signed rounds that led to it."""

    version: Count
    root: Bytes32


class Ticket(Wire, frozen=True):
    """A worker's assignment. The seed determines its prompts and its sampling noise.

    Attributes:
        issued: The newest policy's version when the ticket was issued.
    """

    number: Count
    worker: Name
    seed: Bytes32
    issued: Count


class Order(Wire, frozen=True):
    """A ticket, and the policy that its worker samples from. They determine the rollouts."""

    ticket: Ticket
    policy: Policy


class RolloutBatch(Wire, frozen=True):
    """The payload that a worker announces. It lists the rollouts prompt by prompt."""

    order: Order
    completions: tuple[tuple[Count, ...], ...]
    rewards: tuple[float, ...]


class AnnouncedBatch(Wire, frozen=True):
    """A batch that is on the ledger, and not closed yet.

    Attributes:
        root: The root of its payload.
        learner: Who is to train on it. Empty while it waits in the pool.
        round: The round for which it is assigned.
        staleness: The versions between its policy and that round's.
        rejected_by: Each learner that found it wrong, with the finding.
        missed_by: The learners that could not fetch it.
    """

    order: Order
    root: Bytes32
    length: Count
    learner: str = ""
    round: Count = 0
    staleness: Count = 0
    passed_by: tuple[Name, ...] = ()
    rejected_by: tuple[tuple[Name, Finding], ...] = ()
    missed_by: tuple[Name, ...] = ()

    @property
    def number(self) -> int:
        """The number of its ticket."""
        return self.order.ticket.number

    @property
    def worker(self) -> str:
        """The member that announced it."""
        return self.order.ticket.worker

    def is_judged_by(self, name: str) -> bool:
        """Return whether a learner has passed or rejected it."""
        return name in self.passed_by or name in dict(self.rejected_by)


class RolloutStanding(Wire, frozen=True):
    """A member's record as a worker, and as a judge of others.

    Attributes:
        withheld: Its tickets that expired, and its batches that nobody could fetch.
        unused: Its batches that no learner passed or that became too stale, through no fault.
        suspensions: How often it has been suspended.
        suspended_until: The first policy version at which it gets tickets again.
        reason: The finding for which it was last suspended.
        contradicted: Its rejections of batches that f + 1 learners passed.
        ignored_until: The first policy version at which its rejections start reviews again.
    """

    name: Name
    tickets: Count = 0
    passed: Count = 0
    failed: Count = 0
    withheld: Count = 0
    unused: Count = 0
    suspensions: Count = 0
    suspended_until: Count = 0
    reason: str = ""
    contradicted: Count = 0
    ignored_until: Count = 0


class RolloutState(Wire, frozen=True, tag="rl"):
    """The ledger extension of a run with rollouts.

    Attributes:
        policies: Those that are not too stale, oldest first. Empty before the first signed round.
        tickets: The open tickets, at most one per worker.
        batches: In the order of their announcement.
        standings: Sorted by name.
        issued: The number of tickets so far.
        earned: For each batch that passed recently, the round that pays for it and its worker.
    """

    policies: tuple[Policy, ...] = ()
    tickets: tuple[Ticket, ...] = ()
    batches: tuple[AnnouncedBatch, ...] = ()
    standings: tuple[RolloutStanding, ...] = ()
    issued: Count = 0
    earned: tuple[tuple[Count, Name], ...] = ()


def prompts_per_batch(run: RunSpec) -> int:
    """Return the number of prompts of a ticket."""
    assert run.rl is not msgspec.UNSET, "the run has no [rl] table"
    training = run.training
    share = training.inner_steps * training.accumulate * training.batch_size
    return share // run.rl.batches_per_round


def prompt_indices(seed: bytes, count: int, samples: int) -> list[int]:
    """Return a ticket's prompts: the first of a permutation of the dataset that its seed selects.

    Example:
        >>> sorted(prompt_indices(bytes(32), 6, samples=3))
        [0, 0, 1, 1, 2, 2]
    """
    ((_, parts),), _, _ = assign_samples(
        [""], Cursor(seed, 0, 0), (), size=count, samples=samples, beacon=seed, run_id=b""
    )
    return [index for part in parts for index in sample_indices(part)]
