"""Carry out the rollout role's plans: keep the policies, move the batches, and run the jobs.

The peer directory holds, under their roots:

    policies/ROOT   an agreed state that is still fresh enough, or that an open batch names
    rollouts/ROOT   an open batch, from which it is served again after a restart
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from torchbft.features.rollouts import interface as io
from torchbft.features.rollouts.ledger.records import Finding, Order
from torchbft.node.context import NodeContext
from torchbft.node.feature_service import FeatureService
from torchbft.node.transient_blobs import TransientBlobs
from torchbft.primitives import wire
from torchbft.primitives.errors import StorageError
from torchbft.primitives.ids import Round
from torchbft.storage.fsync import link_file, prune_by_digest, sync_directory

GENERATE_JOB = "generate"
CHECK_JOB = "check-rollouts"
POLICIES = "policies"
BATCHES = "rollouts"


class RolloutJob(wire.Wire, frozen=True):
    """The request of a side job, with the paths of the policy and of the batch to check.

    A check returns an encoded ``Finding``. Generation returns an encoded ``bytes | None``.
    """

    order: Order
    round: int
    policy: str
    batch: str = ""


class RolloutService(FeatureService):
    """Connects the rollout role to the disk, the data plane and the trainer."""

    def __init__(self, node: NodeContext) -> None:
        super().__init__(node)
        self._policies = node.folder.absolute() / POLICIES
        self._batches = TransientBlobs(node, node.folder.absolute() / BATCHES, "rollouts")
        self._plan: io.RolloutPlan | None = None
        self._reported: set[bytes] = set()
        self._made: dict[bytes, int] = {}
        """The round of each batch of this member's that may not be on the ledger yet."""
        self._kept: frozenset[bytes] = frozenset()

    def handlers(self) -> Mapping[type, Callable[[Any], None]]:
        return {io.RolloutPlan: self.on_plan}

    def on_plan(self, plan: io.RolloutPlan) -> None:
        """Start the new work of a plan, and cancel what it no longer lists."""
        node = self._node
        before = self._plan
        self._plan = plan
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

    def _policy(self, root: bytes) -> Path:
        return self._policies / root.hex()

    def _keep_files(self, plan: io.RolloutPlan, *, is_first: bool) -> None:
        saved = self._node.model.saved()
        link_file(saved.path, self._policy(root := saved.state.root()))
        if plan.policies != self._kept and not is_first:  # at first the ledger may be behind
            self._made = {k: number for k, number in self._made.items() if number >= plan.round - 2}
            prune_by_digest(self._policies, {root, *plan.policies})
            self._batches.prune({*self._made, *(batch.root for batch in plan.batches)})
        self._kept = plan.policies

    def _generate(self, order: Order, number: Round) -> None:
        node = self._node

        def store(data: bytes) -> io.Generated:
            root = node.payloads.put(data, Round(node.state.current.number), transient=True)
            self._made = self._made | {root: node.state.current.number}
            link_file(node.payloads.path(root), path := self._batches.path(root))
            sync_directory(path.parent)
            return io.Generated(order, root, len(data))

        def done(result: bytes | None) -> None:
            data = wire.decode(result, bytes | None, limit=len(result)) if result else None  # type: ignore[arg-type]
            if data is None:
                node.effects.feed(io.Generated(order))
            elif not node.effects.stopped:
                node.effects.in_thread(lambda: store(data), node.effects.feed)

        job = RolloutJob(order, number, str(self._policy(order.policy.root)))
        node.jobs.submit(GENERATE_JOB, order, wire.encode(job), done)

    def _check(self, check: io.BatchCheck, number: int, priority: int) -> None:
        def done(result: bytes | None) -> None:
            finding: Finding | None = wire.decode(result, Finding) if result else None  # type: ignore[arg-type]
            self._node.effects.feed(io.BatchChecked(check.order.ticket.number, finding))

        policy = self._policy(check.order.policy.root)
        job = RolloutJob(check.order, number, str(policy), str(self._batches.path(check.root)))
        self._node.jobs.submit(CHECK_JOB, check, wire.encode(job), done, priority)

    def _obtain(self, batch: io.WantedBatch, number: Round) -> None:
        def stored() -> None:
            if batch.root not in self._reported:
                self._reported.add(batch.root)
                self._node.effects.feed(io.BatchStored(batch.root))

        self._batches.obtain(batch.root, batch.length, batch.holders, number, stored)
