"""Simulate the audits of a run. A replay contradicts a member exactly if that member cheated."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from msgspec.structs import replace

from torchbft.primitives.digests import sha256
from torchbft.primitives.effects import Effect
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import LATEST_VERSION, Audit, RunSpec
from torchbft.primitives.wire import encode
from torchbft.protocols.peer import BlockCommitted
from torchbft.protocols.round.features.audit import commitments
from torchbft.protocols.round.features.audit import interface as io
from torchbft.protocols.round.features.audit.events import AuditClosed, AuditOutcome
from torchbft.protocols.round.features.audit.records import Claim
from torchbft.protocols.round.ledger.events import FeatureEvent
from torchbft.sim.round.harness import RoundHarness, simulated_run

OPENING_BYTES = 200_000
POLL_SECONDS = 1.0

_STATES, _CARRY = sha256("sim/states"), sha256("sim/carry")
_WITNESS = commitments.encode_witness([2.0, 1.5, 1.25, 1.125])


def audited_run(
    names: Iterable[str], *, rounds: int, seed: int = 0, version: int = LATEST_VERSION, **audit: Any
) -> RunSpec:
    """Return a simulated run with these ``[audit]`` settings. ``seed`` changes every secret."""
    run = simulated_run(names, rounds=rounds, version=version)
    return replace(run, seed=seed.to_bytes(32, "big").hex(), audit=Audit(**audit))


class AuditHarness(RoundHarness):
    """A ``RoundHarness`` whose peers carry out their audit plans.

    Args:
        run: A run with audits; see ``audited_run``.
        cheats: Returns whether the member of a claim cheated in that round.
        options: As for ``RoundHarness``.

    Attributes:
        events: The audit events on the ledger, in order.
        stalled: Peers whose trainers do no audit work for now. See ``resume``.
    """

    trace_root = commitments.trace_root(commitments.steps_root(_STATES, _WITNESS), _CARRY)

    def __init__(
        self, run: RunSpec, cheats: Callable[[Claim], bool] = lambda claim: False, **options: Any
    ) -> None:
        super().__init__(run, **options)
        self._cheats = cheats
        self.events: list[FeatureEvent] = []
        self.stalled: set[PeerId] = set()
        self._plans: dict[PeerId, io.AuditPlan] = {}
        self._started: set[tuple[PeerId, int, object]] = set()
        self._height = 0

    def resume(self, peer: PeerId) -> None:
        """Let a stalled trainer do its audit work."""
        self.stalled.discard(peer)
        self._carry_out(peer, self._plans[peer])

    def closed(self, *outcomes: AuditOutcome) -> list[AuditClosed]:
        """Return the audits that ended in one of these ways."""
        return [e for e in self.events if isinstance(e, AuditClosed) and e.outcome in outcomes]

    def violations(self) -> list[str]:
        """Also report every failed audit of a round in which the member did not cheat."""
        failed = self.closed(AuditOutcome.FAILED, AuditOutcome.CONVICTED)
        refuted = (event.case for event in failed if event.case.is_refuted)
        framed = (case for case in refuted if not self._cheats(case.claim))
        found = [
            f"{case.member} failed an audit of its honest round {case.round}" for case in framed
        ]
        return [*super().violations(), *found]

    def _on_effect(
        self, peer: PeerId, effect: Effect, now: float
    ) -> Iterable[tuple[float, object]]:
        if isinstance(effect, io.AuditPlan):
            life, before = self.cluster.nodes[peer].life, self._plans.get(peer, effect)
            self._started -= {(peer, life, x) for x in before.tasks if x not in effect.tasks}
            self._plans[peer] = effect
            self._carry_out(peer, effect)
            return ()
        if (
            isinstance(effect, BlockCommitted)
            and peer in self.honest
            and effect.height > self._height
        ):
            self._height = effect.height
            self.events += (event for event in effect.events if isinstance(event, FeatureEvent))
        return super()._on_effect(peer, effect, now)

    def _carry_out(self, peer: PeerId, plan: io.AuditPlan) -> None:
        life = self.cluster.nodes[peer].life
        for opening in plan.openings:
            if not self.plane.has(peer, opening.root):
                wanted = partial(self._wants, peer, opening.root)
                self.plane.fetch(peer, opening.root, opening.length, opening.holders, wanted)
                if (watch := (peer, life, ("progress", opening.root))) not in self._started:
                    self._started.add(watch)
                    self._report_progress(peer, opening)
            elif (key := (peer, life, opening.root)) not in self._started:
                self._started.add(key)
                self.cluster.feed(peer, io.OpeningChecked(opening.root, opening.length, True))
        for task in plan.tasks if peer not in self.stalled else ():
            if (peer, life, task) not in self._started:
                self._started.add((peer, life, task))
                seconds = 0.0 if task.duty == io.Duty.ANSWER else self.trainer.seconds
                self.cluster.call_later(peer, seconds, partial(self._finish, peer, task))

    def _report_progress(self, peer: PeerId, opening: io.WantedOpening) -> None:
        root = opening.root
        if self._wants(peer, root) and not self.plane.has(peer, root):
            later = partial(self.cluster.call_later, peer)
            later(POLL_SECONDS, partial(self._report_progress, peer, opening))
            if received := self.plane.received(peer, root):
                progress = io.OpeningProgress(root, opening.length, received)
                later(0.0, partial(self.cluster.feed, peer, progress))

    def _wants(self, peer: PeerId, root: bytes) -> bool:
        return any(opening.root == root for opening in self._plans[peer].openings)

    def _on_stored(self, peer: PeerId, root: bytes) -> None:
        if peer in self._plans and self._wants(peer, root):
            self._carry_out(peer, self._plans[peer])
        else:
            super()._on_stored(peer, root)

    def _finish(self, peer: PeerId, task: io.AuditTask) -> None:
        result = io.AuditResult(self._cheats(task.claim), 1, _WITNESS, _STATES, _CARRY)
        if task.duty in (io.Duty.OPEN_CARRY, io.Duty.OPEN_ALL):
            root = sha256("sim/opening", encode((task.case, task.duty)))
            self.plane.put(peer, root, OPENING_BYTES)
            result = io.AuditResult(opening_root=root, opening_length=OPENING_BYTES)
        self.cluster.feed(peer, io.AuditDone(task, result))
