"""Train and audit real rounds without a network, for calibration, benchmarks and tests.

The member and its auditor share one directory, which stands in for the data plane. So rounds that
one process trained can be audited by another with different CPU settings.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import msgspec
from msgspec.structs import replace

from torchbft.bench.in_process import next_state, train_round
from torchbft.features.audit.interface import AuditResult, AuditTask, Duty
from torchbft.features.audit.ledger.bisection import exhaustive_step, midpoint, narrow
from torchbft.features.audit.ledger.records import AuditSettings, Claim, Opened
from torchbft.features.audit.ledger.selection import LINKS_KEPT
from torchbft.features.audit.storage import AuditFiles
from torchbft.features.audit.trainer.member import AuditDuties
from torchbft.features.audit.trainer.replica import run_to_end
from torchbft.features.audit.trainer.task_audits import MemberAudits
from torchbft.features.audit.trainer.trial import trial_subject
from torchbft.primitives.digests import payload_root
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.wire import Wire
from torchbft.protocols.round.ledger.assignment import sample_indices
from torchbft.pytorch.data import Feed
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.links.base import RoundOutcome, RoundStart, TrainerHook
from torchbft.pytorch.round.attacker import hooked_step, intercept_updates
from torchbft.pytorch.task import Task, TaskStep, build_model
from torchbft.tensors import aggregation


class Presented(Wire, frozen=True):
    """A claim with the payload roots of its openings.

    Attributes:
        carry_opening: Empty in a run without carries.
        full_opening: Empty if a dispute is a bisection.
        states: For a bisection, the opening of the state after each step.
    """

    claim: Claim
    carry_opening: bytes
    full_opening: bytes
    states: tuple[Opened, ...] = ()

    def task(self, duty: Duty, step: int = 0, low: int = 0, high: int = 0) -> AuditTask:
        """Return a judge's task, by default with all openings."""
        if duty == Duty.REPLAY or not self.states:
            root = self.carry_opening if duty == Duty.REPLAY else self.full_opening
            return AuditTask(0, duty, self.claim, root, step)
        carry = (Opened(0, self.carry_opening, 0),) if self.carry_opening else ()
        states = (x for x in self.states if not high or x.step in (low, step, high))
        high, opened = high or self.claim.steps, (*carry, *states)
        return AuditTask(0, duty, self.claim, step=step, low=low, high=high, opened=opened)


@dataclass(frozen=True)
class TrialVerdict:
    """How an audit went: whether it was disputed, the wrong step, and the steps that it opened."""

    is_disputed: bool
    wrong_step: int | None = None
    probes: tuple[int, ...] = ()


class SoloMember:
    """The first member of a run, as if every one of its updates were accepted on its own.

    Args:
        task: The task to train.
        run: A run with audits.
        folder: Receives the member's audit files, its payloads and the agreed states.
        hook: A simulated attacker.

    Attributes:
        audits: The member's side of its audits.
        work: Its round in progress.
        state: The agreed state.
    """

    def __init__(
        self, task: Task, run: RunSpec, folder: Path, hook: TrainerHook | None = None
    ) -> None:
        self._run, self._folder, self._hook = run, folder, hook
        name, model = run.members[0].name, build_model(task, run)
        optimizer = task.build_optimizer(model)
        self.state = initial_state(model, run)
        self.audits = MemberAudits(task, run, name, folder, hook=hook)
        self.work = self.audits.local_round(model, [optimizer], (), run, start=self.state)
        intercept_updates(self.work, hook, run)
        step = hooked_step(TaskStep(task, model, optimizer, run, name), hook, model, optimizer)
        self._step = self.audits.recording(step)
        self._feed = Feed(task.train_set, run.training.batch_size)
        self.links: tuple[bytes, ...] = ()

    def train(self, steps: int = 0) -> Claim:
        """Train the next round, by default with all inner steps, and apply its update."""
        run, state, work, number = self._run, self.state, self.work, self.state.round
        claim = trial_subject(run, state, number, steps or run.training.inner_steps).claim
        positions = [index for part in claim.assignment for index in sample_indices(part)]
        AuditFiles(self._folder).path("states", state.root()).write_bytes(state.encode())
        start = RoundStart(number, positions, state, last_accepted=number - 1)
        train_round(work, self._step, start, self._feed.batches(positions), self._hook)
        made = work.finish()
        payload = bytes(made.payload)
        (self._folder / payload_root(payload).hex()).write_bytes(payload)
        updates = [(PeerId(claim.member), work.codec.read(payload, state.layout))]
        self.state = next_state(run, state, updates, aggregation.get("mean"), 0)
        work.settle(RoundOutcome(number, True, False, "", self.state))
        roots = {"payload_root": payload_root(payload), "trace_root": made.trace_root}
        claim = replace(claim, links=self.links, **roots)
        self.links = (made.trace_root, *self.links)[:LINKS_KEPT]
        return claim

    def open_all(self, claim: Claim) -> bytes:
        """Write the full opening of one of the member's rounds, and return its root."""
        task = AuditTask(0, Duty.OPEN_ALL, claim)
        return run_to_end(self.audits.run_task(task, self._folder)).opening_root

    def present(self, claim: Claim) -> Presented:
        """Write all openings of one of the member's rounds."""
        settings = AuditSettings.from_run(self._run)
        assert settings is not None, "the run has audits"
        task, carry = AuditTask(0, Duty.OPEN_CARRY, claim), b""
        if settings.carries:
            carry = run_to_end(self.audits.run_task(task, self._folder)).opening_root
        if settings.exact or not self._run.format.has_bisection:
            return Presented(claim, carry, self.open_all(claim))
        states: list[Opened] = []
        for step in range(1, claim.steps + 1):
            task = AuditTask(0, Duty.OPEN_STATE, claim, step=step, opened=(*states,))
            task = replace(task, low=step - 1, high=claim.steps)
            found = run_to_end(self.audits.run_task(task, self._folder))
            states.append(Opened(step, found.opening_root, found.opening_length))
        return Presented(claim, carry, b"", tuple(states))


def audit(
    auditor: AuditDuties,
    folder: Path,
    presented: Presented,
    opening_tx: bytes = b"",
    open_all: Callable[[Claim], bytes] | None = None,
) -> TrialVerdict:
    """Take a claim through the stages of an audit, with one auditor in every role.

    ``open_all`` is the member's ``SoloMember.open_all``, in case a bisection is not enough.
    """
    claim = presented.claim

    def do(duty: Duty, *place: int) -> AuditResult:
        task = replace(presented.task(duty, *place), opening_tx=opening_tx)
        return run_to_end(auditor.run_task(task, folder / claim.payload_root.hex()))

    if not do(Duty.REPLAY).is_failure:
        return TrialVerdict(is_disputed=False)
    low, high, probes = 0, claim.steps, [claim.steps]
    while (named := do(Duty.LOCATE, probes[-1], low, high)).is_failure and presented.states:
        if not 0 < named.step <= claim.steps:
            break
        low, high = narrow(low, high, probes[-1], named.step)
        if high == low + 1:
            break
        probes.append(midpoint(low, high))
    if named.step == exhaustive_step(claim.steps) and do(Duty.REPLAY, named.step).is_failure:
        assert open_all is not None, "a round that is far off needs its member"
        presented = replace(presented, full_opening=open_all(claim), states=())
        named, probes = do(Duty.LOCATE), [*probes, *range(1, claim.steps + 1)]
    has_failed = named.is_failure and named.step <= claim.steps + 1
    has_failed = has_failed and do(Duty.JUDGE, named.step).is_failure
    return TrialVerdict(True, named.step if has_failed else None, tuple(probes))


def save_presented(folder: Path, rounds: list[Presented]) -> None:
    """List a directory's rounds for another process."""
    (folder / "rounds.json").write_bytes(msgspec.json.encode(rounds))


def load_presented(folder: Path) -> list[Presented]:
    """Return the rounds that ``save_presented`` listed."""
    return msgspec.json.decode((folder / "rounds.json").read_bytes(), type=list[Presented])
