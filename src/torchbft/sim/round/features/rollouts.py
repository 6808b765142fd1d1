"""Simulate a run with rollouts. A check gives the finding that the test assigns to its order."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from msgspec.structs import replace

from torchbft.primitives.digests import sha256
from torchbft.primitives.effects import Effect
from torchbft.primitives.ids import PeerId
from torchbft.primitives.rl import Rl
from torchbft.primitives.runspec import LATEST_VERSION, RunSpec, Task
from torchbft.primitives.wire import encode
from torchbft.protocols.peer import BlockCommitted
from torchbft.protocols.round.features.rollouts import interface as io
from torchbft.protocols.round.features.rollouts import queries
from torchbft.protocols.round.features.rollouts.events import TicketClosed, TicketOutcome
from torchbft.protocols.round.features.rollouts.records import Finding, Order
from torchbft.protocols.round.ledger.events import FeatureEvent
from torchbft.protocols.round.roles.interface import StartTraining
from torchbft.sim.round.harness import RoundHarness, simulated_run
from torchbft.sim.round.model import START_ROOT

BATCH_BYTES = 10_000


def rollout_run(
    learners: int, workers: int, *, rounds: int, version: int = LATEST_VERSION, **rl: Any
) -> RunSpec:
    """Return a run of validating learners ``l0``, ``l1``, ... and workers ``w0``, ``w1``, ..."""
    names = [*(f"l{index}" for index in range(learners)), *(f"w{i}" for i in range(workers))]
    run = simulated_run(names, rounds=rounds, version=version, validators=learners)
    members = tuple(
        replace(member, contributor=member.validator, rollouts=not member.validator)
        for member in run.members
    )
    return replace(run, members=members, task=Task(start_root=START_ROOT.hex()), rl=Rl(**rl))


class RolloutHarness(RoundHarness):
    """A ``RoundHarness`` whose peers carry out their rollout plans.

    Args:
        run: A run with rollouts; see ``rollout_run``.
        findings: Takes a learner and an order, and returns what that learner's check finds.
        options: As for ``RoundHarness``.

    Attributes:
        generation_seconds: The time that a batch takes. A check takes a tenth of it.
        slowdowns: By worker, the factor by which it is slower.
        lengths: By worker, the length that it announces for a batch that it never serves.
        events: The events of all features, in order.
        trained: For each start of training, the learner, its policy version and its orders.
    """

    def __init__(
        self,
        run: RunSpec,
        findings: Callable[[str, Order], Finding | None] = lambda learner, order: "pass",
        **options: Any,
    ) -> None:
        super().__init__(run, **options)
        self._findings, self.generation_seconds = findings, 1.0
        self.slowdowns: dict[str, float] = {}
        self.lengths: dict[str, int] = {}
        self.events: list[FeatureEvent] = []
        self.trained: list[tuple[str, int, list[Order]]] = []
        self._orders: dict[int, Order] = {}
        self._plans: dict[PeerId, io.RolloutPlan] = {}
        self._started: set[tuple[PeerId, int, object]] = set()
        self._generating: set[tuple[PeerId, int]] = set()
        self._height = 0

    def closed(self, *outcomes: TicketOutcome) -> list[TicketClosed]:
        """Return the tickets that ended in one of these ways."""
        return [e for e in self.events if isinstance(e, TicketClosed) and e.outcome in outcomes]

    def violations(self) -> list[str]:
        """Also report every batch that a learner trained on although it was stale or wrong."""
        limit = self.run.rl.max_staleness if isinstance(self.run.rl, Rl) else 0
        return super().violations() + [
            f"{learner} trained policy {now} on {order}"
            for learner, now, orders in self.trained
            for order in orders
            if now - order.policy.version > limit or self._findings(learner, order) != "pass"
        ]

    def _on_effect(
        self, peer: PeerId, effect: Effect, now: float
    ) -> Iterable[tuple[float, object]]:
        if isinstance(effect, io.RolloutPlan):
            if (before := self._plans.get(peer, effect).order) != effect.order:
                self._started.discard((peer, self.cluster.nodes[peer].life, before))
            self._plans[peer] = effect
            self._carry_out(peer)
            return ()
        if isinstance(effect, StartTraining):
            orders = [self._orders[number] for number in self._plans[peer].training]
            self.trained.append((peer, queries.version(self.application(peer).state), orders))
        if isinstance(effect, BlockCommitted) and effect.height > self._height:
            self._height = effect.height
            self.events += (event for event in effect.events if isinstance(event, FeatureEvent))
        return super()._on_effect(peer, effect, now)

    def _is_new(self, peer: PeerId, work: object) -> bool:
        key = peer, self.cluster.nodes[peer].life, work
        is_new = key not in self._started
        self._started.add(key)
        return is_new

    def _carry_out(self, peer: PeerId) -> None:
        plan, later = self._plans[peer], partial(self.cluster.call_later, peer)
        life = peer, self.cluster.nodes[peer].life
        if plan.order and life not in self._generating and self._is_new(peer, plan.order):
            self._generating.add(life)  # as in a trainer, a job that has started runs to its end
            seconds = self.generation_seconds * self.slowdowns.get(peer, 1.0)
            later(seconds, partial(self._generated, peer, plan.order))
        for batch in plan.batches:
            if self.plane.has(peer, batch.root) and self._is_new(peer, batch.root):
                later(0.0, partial(self.cluster.feed, peer, io.BatchStored(batch.root)))
            elif not self.plane.has(peer, batch.root) and self._is_new(peer, batch):
                wanted = partial(self._wants, peer, batch.root)
                self.plane.fetch(peer, batch.root, batch.length, batch.holders, wanted)
        for check in (check for check in plan.checks if self._is_new(peer, check)):
            self._orders[number := check.order.ticket.number] = check.order
            checked = io.BatchChecked(number, self._findings(peer, check.order))
            later(self.generation_seconds / 10, partial(self.cluster.feed, peer, checked))

    def _generated(self, peer: PeerId, order: Order) -> None:
        root = sha256("sim/rollouts", encode(order))
        if peer not in self.lengths:
            self.plane.put(peer, root, BATCH_BYTES)
        self._generating.discard((peer, self.cluster.nodes[peer].life))
        self.cluster.feed(peer, io.Generated(order, root, self.lengths.get(peer, BATCH_BYTES)))
        self._carry_out(peer)

    def _wants(self, peer: PeerId, root: bytes) -> bool:
        return any(batch.root == root for batch in self._plans[peer].batches)

    def _on_stored(self, peer: PeerId, root: bytes) -> None:
        if peer in self._plans and self._wants(peer, root):
            self._carry_out(peer)
        else:
            super()._on_stored(peer, root)
