"""Attacks on the audits themselves. The attackers train honestly."""

from __future__ import annotations

from dataclasses import replace
from typing import ClassVar

from torchbft.attacks.declaration import Kind
from torchbft.attacks.protocol.agent import Agent
from torchbft.features.audit.interface import (
    OPENING_DUTIES,
    AuditDone,
    AuditPlan,
    AuditResult,
    AuditTask,
    Duty,
)
from torchbft.features.audit.ledger.commitments import WITNESS_LOSSES, encode_witness
from torchbft.primitives.effects import Effect


class AuditAgent(Agent):
    """An agent that does not do the work of some audit duties.

    Attributes:
        results: What it claims for each of those duties. None stands for saying nothing.
    """

    kind: ClassVar[Kind] = "cheat"
    results: ClassVar[dict[Duty, AuditResult | None]]

    def on_effect(self, effect: Effect, now: float) -> list[Effect]:
        """Take those duties out of a plan, and hand their results to the machine."""
        if not isinstance(effect, AuditPlan):
            return [effect]
        honest = tuple(task for task in effect.tasks if task.duty not in self.results)
        for task in (task for task in effect.tasks if task not in honest):
            done = self.machine.handle(AuditDone(task, self.result_of(task)), now)
            return self._filter(done, now)  # which includes a plan without that task
        return [replace(effect, tasks=honest)]

    def result_of(self, task: AuditTask) -> AuditResult | None:
        """Return the claimed result. A bisection gets the end of the part with the claimed step."""
        result = self.results[task.duty]
        if result is None or task.duty != Duty.LOCATE or not task.high or not result.step:
            return result
        return AuditResult(result.is_failure, task.step if result.step <= task.step else task.high)


class NoAnswer(AuditAgent):
    """Never answer an audit."""

    name = "no_answer"
    defence = "Suspension; with stake and ``--exact``, conviction after ``silence_limit``"
    results: ClassVar = dict.fromkeys((Duty.ANSWER, *OPENING_DUTIES))


class FalseAccuser(AuditAgent):
    """Accuse every audited member of a wrong first step, and vote against it on every panel."""

    name = "false_accuser"
    defence = "It is flagged, and the panel clears its victims"
    results: ClassVar = dict.fromkeys((Duty.REPLAY, Duty.LOCATE, Duty.JUDGE), AuditResult(True, 1))


class LazyAuditor(AuditAgent):
    """Pass every audited member without a replay, and guess its witness."""

    name = "lazy_auditor"
    defence = "It is flagged, and a second auditor takes over"
    results: ClassVar = dict.fromkeys(
        (Duty.REPLAY, Duty.LOCATE, Duty.JUDGE),
        AuditResult(witness=encode_witness([1.0] * WITNESS_LOSSES)),
    )
