"""Carry out the rollout role's plans: keep the policies, move the batches, and run the jobs.

The peer directory holds, under their roots:

    policies/ROOT   an agreed state that is still fresh enough, or that an open batch names
    rollouts/ROOT   an open batch, from which it is served again after a restart
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from pathlib import Path

from torchbft.node.context import NodeContext
from torchbft.primitives import wire
from torchbft.primitives.errors import StorageError
from torchbft.primitives.filemap import map_file
from torchbft.primitives.ids import Round
from torchbft.protocols.peer import BlockCommitted
from torchbft.protocols.round.features.rollouts import interface as io
from torchbft.protocols.round.features.rollouts.events import TicketClosed, TicketOutcome
from torchbft.protocols.round.features.rollouts.records import Finding, Order
from torchbft.storage.fsync import link_file, sync_directory

GENERATE_JOB, CHECK_JOB = "generate", "check-rollouts"
POLICIES, BATCHES = "policies", "rollouts"


class RolloutJob(wire.Wire, frozen=True):
    """The request of a side job, with the paths of the policy and of the batch to check.

    A check returns an encoded ``Finding``. Generation returns an encoded ``bytes | None``.
    """

    order: Order
    round: int
    policy: str
    batch: str = ""


class RolloutService:
    """Connects the rollout role to the disk, the data plane and the trainer."""

    def __init__(self, node: NodeContext) -> None:
        self._node, self._folder = node, node.folder.absolute()
        self._plan: io.RolloutPlan | None = None
        self._storing: set[bytes] = set()
        self._reported: set[bytes] = set()
        self._made: dict[bytes, int] = {}
        """The round of each batch of this member's that may not be on the ledger yet."""
        self._kept: frozenset[bytes] = frozenset()

    @property
    def training(self) -> tuple[int, ...] | None:
        """The ticket numbers of the batches to train on, or None in a run without rollouts."""
        return self._plan.training if self._plan else None

    def on_plan(self, plan: io.RolloutPlan) -> None:
        """Start the new work of a plan, and cancel what it no longer lists."""
        node, before, self._plan = self._node, self._plan, plan
        try:
            self._keep_files(plan, is_first=before is None)
        except (OSError, StorageError) as error:
            node.notice(f"cannot keep the files for rollouts: {error}", logging.WARNING)
        wanted = {(batch.root, batch.length) for batch in plan.batches}
        for old in before.batches if before else ():
            if (old.root, old.length) not in wanted:
                node.data.abandon(old.root, old.length)
        self._reported &= {root for root, _ in wanted}
        for batch in plan.batches:
            self._obtain(batch, Round(plan.round))
        if before and before.order and before.order != plan.order:
            node.jobs.cancel(GENERATE_JOB, before.order)
        if plan.order and not (before and before.order == plan.order):
            self._generate(plan.order, Round(plan.round))
        for check in set(before.checks if before else ()).difference(plan.checks):
            node.jobs.cancel(CHECK_JOB, check)
        for place, check in enumerate(plan.checks):
            if not (before and check in before.checks):
                self._check(check, plan.round, place)

    def on_stored(self, root: bytes) -> None:
        """Take note of a completed download, which may be a batch."""
        if (plan := self._plan) is not None:
            for batch in (batch for batch in plan.batches if batch.root == root):
                self._obtain(batch, Round(plan.round))

    def on_block(self, block: BlockCommitted) -> None:
        """Log the failed and withheld tickets."""
        for event in block.events:
            if isinstance(event, TicketClosed) and (text := _describe(event)):
                self._node.notice(text, logging.WARNING)

    def _path(self, shelf: str, root: bytes) -> Path:
        return self._folder / shelf / root.hex()

    def _keep_files(self, plan: io.RolloutPlan, *, is_first: bool) -> None:
        saved = self._node.model.saved()
        link_file(Path(saved.file.name), self._path(POLICIES, root := saved.state.root()))
        if plan.policies != self._kept and not is_first:  # at first the ledger may be behind
            self._made = {k: number for k, number in self._made.items() if number >= plan.round - 2}
            self._prune(POLICIES, {root, *plan.policies})
            self._prune(BATCHES, {*self._made, *(batch.root for batch in plan.batches)})
        self._kept = plan.policies

    def _prune(self, shelf: str, kept: Collection[bytes]) -> None:
        names = {root.hex() for root in kept}
        for path in (self._folder / shelf).glob("*"):
            if path.name not in names and not path.suffix:
                path.unlink(missing_ok=True)

    def _generate(self, order: Order, number: Round) -> None:
        node = self._node

        def store(data: bytes) -> io.Generated:
            root = node.payloads.put(data, Round(node.state.current.number), transient=True)
            self._made = self._made | {root: node.state.current.number}
            link_file(node.payloads.path(root), path := self._path(BATCHES, root))
            sync_directory(path.parent)
            return io.Generated(order, root, len(data))

        def done(result: bytes | None) -> None:
            data = wire.decode(result, bytes | None, limit=len(result)) if result else None  # type: ignore[arg-type]
            if data is None:
                node.effects.feed(io.Generated(order))
            elif not node.effects.stopped:
                node.effects.in_thread(lambda: store(data), node.effects.feed)

        job = RolloutJob(order, number, str(self._path(POLICIES, order.policy.root)))
        node.jobs.submit(GENERATE_JOB, order, wire.encode(job), done)

    def _check(self, check: io.BatchCheck, number: int, priority: int) -> None:
        def done(result: bytes | None) -> None:
            finding: Finding | None = wire.decode(result, Finding) if result else None  # type: ignore[arg-type]
            self._node.effects.feed(io.BatchChecked(check.order.ticket.number, finding))

        policy = self._path(POLICIES, check.order.policy.root)
        job = RolloutJob(check.order, number, str(policy), str(self._path(BATCHES, check.root)))
        self._node.jobs.submit(CHECK_JOB, check, wire.encode(job), done, priority)

    def _obtain(self, batch: io.WantedBatch, number: Round) -> None:
        node, root, path = self._node, batch.root, self._path(BATCHES, batch.root)

        def store() -> None:
            if not node.payloads.has(root):
                node.payloads.put(map_file(path), number, transient=True)
            link_file(node.payloads.path(root), path)

        def stored(_: None) -> None:
            self._storing.discard(root)
            self._reported.add(root)
            node.effects.feed(io.BatchStored(root))

        def failed(error: BaseException) -> None:
            self._storing.discard(root)
            node.notice(f"cannot store a batch of rollouts: {error}", logging.WARNING)

        is_served = node.payloads.keep(root, number, pushed=True)
        if root in self._storing or (is_served and root in self._reported):
            return
        if is_served or path.exists():
            self._storing.add(root)
            node.effects.in_thread(store, stored, failed)
        elif batch.holders:
            label = (number, batch.holders[0])
            node.data.fetch(root, batch.length, batch.holders, label, transient=True)


def _describe(event: TicketClosed) -> str:
    worker, batch = event.ticket.worker, event.batch
    if event.reason and batch is not None:
        judges = sorted([*dict(batch.rejected_by), *batch.missed_by])
        why = " (not what the agreed policy samples)" * (event.reason == "wrong-tokens")
        return f"{worker} is suspended as a worker by {', '.join(judges)}: {event.reason}{why}"
    if event.outcome == TicketOutcome.WITHHELD:
        return f"{worker} did not deliver the rollouts of ticket {event.ticket.number} in time"
    return ""
