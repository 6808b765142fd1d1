"""Simulate a run with rollouts. A check gives the finding that the test assigns to its order."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Any

from msgspec.structs import replace

from torchbft.features.rollouts import interface as io
from torchbft.features.rollouts.ledger import queries
from torchbft.features.rollouts.ledger.events import TicketClosed, TicketOutcome
from torchbft.features.rollouts.ledger.records import Finding, Order
from torchbft.primitives.digests import sha256
from torchbft.primitives.effects import Effect
from torchbft.primitives.ids import PeerId
from torchbft.primitives.rl import Rl
from torchbft.primitives.runspec import LATEST_VERSION, RunSpec, Task
from torchbft.primitives.wire import encode
from torchbft.protocols.round.ledger.state import LedgerState
from torchbft.protocols.round.roles.interface import StartTraining
from torchbft.sim.round.harness import simulated_run
from torchbft.sim.round.model import START_ROOT
from torchbft.sim.round.side_jobs import JobPart, draw_tricks

BATCH_BYTES = 10_000

TRICKS = ("forge", "accuse", "shield", "hide")
"""An attacker may send wrong rollouts, reject honest ones, pass its accomplices', and announce a
batch that it never serves."""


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


class SimulatedRollouts(JobPart):
    """Carries out the peers' rollout plans, and checks what they train on and whom they suspend.

    Args:
        findings: Takes a learner and an order, and returns what that learner's check finds.

    Attributes:
        generation_seconds: The time that a batch takes. A check takes a tenth of it.
        slowdowns: By worker, the factor by which it is slower.
        lengths: By worker, the length that it announces for a batch that it never serves.
        tricks: Which of ``TRICKS`` each attacker plays.
        trained: For each start of training, the learner, its policy version and its orders.
    """

    def __init__(self, findings: Callable[[str, Order], Finding | None] | None = None) -> None:
        super().__init__()
        self._findings, self.generation_seconds = findings or self._find, 1.0
        self.slowdowns: dict[str, float] = {}
        self.lengths: dict[str, int] = {}
        self.tricks: dict[str, set[str]] = {}
        self.trained: list[tuple[str, int, list[Order]]] = []
        self._orders: dict[int, Order] = {}
        self._generated_in: dict[int, int] = {}
        """The round in which each ticket's batch was made. It may be assigned to a later one."""
        self._passed: set[tuple[PeerId, int]] = set()
        self._plans: dict[PeerId, io.RolloutPlan] = {}

    @staticmethod
    def enable(run: RunSpec, random: Random) -> RunSpec:
        """Draw the staleness and the number of batches. Every member is also a worker."""
        rl = Rl(
            max_staleness=random.choice([0, 1, 2]),
            batches_per_round=random.choice([1, 1, 2]),
            suspension_rounds=random.choice([1, 64]),
            timeout=random.choice([5.0, 30.0]),
        )
        return replace(run, task=Task(start_root=START_ROOT.hex()), rl=rl)

    def disturb(self, random: Random) -> None:
        """Draw the attackers' tricks."""
        super().disturb(random)
        self.generation_seconds = random.choice([0.1, 1.0])
        self.tricks = draw_tricks(TRICKS, self.harness.byzantine, random)
        self.lengths = {name: BATCH_BYTES for name, own in self.tricks.items() if "hide" in own}

    def _find(self, learner: str, order: Order) -> Finding:
        tricks, worker = self.tricks.get(learner, set()), order.ticket.worker
        if worker in self.harness.honest:
            return "wrong-tokens" if "accuse" in tricks else "pass"
        is_wrong = "forge" in self.tricks.get(worker, ()) and "shield" not in tricks
        return "wrong-tokens" if is_wrong else "pass"

    def on_effect(self, peer: PeerId, effect: Effect) -> bool:
        """Carry out a plan, and check the batches of a round that begins."""
        if isinstance(effect, StartTraining):
            self.check_training(peer, [self._orders[number] for number in effect.batches or ()])
        if not isinstance(effect, io.RolloutPlan):
            return False
        if (before := self._plans.get(peer, effect).order) != effect.order:
            self.forget(peer, before)
        self._plans[peer] = effect
        self._carry_out(peer)
        return True

    def check_training(self, peer: PeerId, orders: list[Order]) -> None:
        """Check that a learner trains only on fresh batches that it found correct."""
        assert isinstance(self.harness.run.rl, Rl)
        now = queries.version(self.harness.application(peer).state)
        self.trained.append((peer, now, orders))
        for order in orders:
            is_stale = now - order.policy.version > self.harness.run.rl.max_staleness
            if is_stale or (peer, order.ticket.number) not in self._passed:
                self.violations.append(f"{peer} trained policy {now} on {order}")

    def on_stored(self, peer: PeerId, root: bytes) -> bool:
        """Take a batch."""
        if is_wanted := peer in self._plans and self._wants(peer, root):
            self._carry_out(peer)
        return is_wanted

    def _carry_out(self, peer: PeerId) -> None:
        plan, plane, cluster = self._plans[peer], self.harness.plane, self.harness.cluster
        if plan.order and self.is_new(peer, plan.order):
            seconds = self.generation_seconds * self.slowdowns.get(peer, 1.0)
            done = partial(self.generated, peer, plan.order)
            self.run_job(peer, "generate", seconds, done, io.Generated(plan.order))
        for batch in plan.batches:
            if plane.has(peer, batch.root) and self.is_new(peer, batch.root):
                cluster.feed(peer, io.BatchStored(batch.root))
            elif not plane.has(peer, batch.root) and self.is_new(peer, batch):
                wanted = partial(self._wants, peer, batch.root)
                plane.fetch(peer, batch.root, batch.length, batch.holders, wanted)
        for check in (check for check in plan.checks if self.is_new(peer, check)):
            self._orders[number := check.order.ticket.number] = check.order
            checked = io.BatchChecked(number, self._findings(peer, check.order))
            done = partial(self._checked, peer, checked)
            failure = io.BatchChecked(number, None)
            self.run_job(peer, "check", self.generation_seconds / 10, done, failure)

    def _checked(self, peer: PeerId, checked: io.BatchChecked) -> None:
        if checked.finding == "pass":
            self._passed.add((peer, checked.number))
        self.harness.cluster.feed(peer, checked)

    def generated(self, peer: PeerId, order: Order) -> None:
        """Give a worker the batch for an order."""
        root = sha256("sim/rollouts", encode(order))
        self._generated_in[order.ticket.number] = self.harness.state.current.number
        if peer not in self.lengths:
            self.harness.plane.put(peer, root, BATCH_BYTES)
        made = io.Generated(order, root, self.lengths.get(peer, BATCH_BYTES))
        self.harness.cluster.feed(peer, made)

    def _wants(self, peer: PeerId, root: bytes) -> bool:
        return any(batch.root == root for batch in self._plans[peer].batches)

    def on_block(self, events: Sequence[object], state: LedgerState) -> None:
        """Check that a batch fails only if an honest learner finds it wrong or cannot fetch it."""
        honest = self.harness.honest
        for closed in (event for event in events if isinstance(event, TicketClosed)):
            batch, worker = closed.batch, closed.ticket.worker
            if batch is None or worker not in honest or worker in self.lengths:
                continue
            is_sound = all(self._findings(name, batch.order) == "pass" for name in honest)
            is_missed = closed.outcome == "withheld" and self.is_after_healing(batch.round - 3)
            is_lost = self._generated_in[batch.number] <= self.harness.lost_in.get(worker, -1)
            if is_sound and (closed.outcome == TicketOutcome.FAILED or (is_missed and not is_lost)):
                what = f"{worker} is suspended for its honest batch {batch.number}"
                self.violations.append(f"{what}: {closed.outcome}")
