"""One member's node that takes a script through its audits, first as member and then as auditor."""

from __future__ import annotations

import contextlib
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from paced_link import ScriptedNode
from torchbft.features.audit.bench import Presented, load_presented, save_presented
from torchbft.features.audit.interface import AuditResult, AuditTask, Duty
from torchbft.features.audit.ledger.records import AuditSettings, Opened
from torchbft.features.audit.storage import JOB_KIND, AuditFiles, AuditJob
from torchbft.features.audit.trainer.extension import AuditExtension
from torchbft.features.audit.trainer.trial import trial_subject
from torchbft.primitives import wire
from torchbft.primitives.digests import payload_root
from torchbft.protocols.round.ledger.assignment import sample_indices
from torchbft.pytorch.links.jobs import JobRunner
from torchbft.tensors.files.state_file import START_FILE


@contextlib.contextmanager
def keeping_files_in(folder: Path):
    """A member with a ``link`` has no directory of its own."""
    for_loop = AuditExtension.for_loop
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AuditExtension, "for_loop", lambda x, peer, _: for_loop(x, peer, folder))
        yield


class AuditedNode(ScriptedNode):
    """Opens all rounds at the end, or with ``audits`` replays the stored ones during training.

    Attributes:
        verdicts: For each stored round, whether its replay and each level of a dispute failed.
        setup: The member's fingerprints.
    """

    def __init__(self, run, folder: Path, *, audits: bool = False, **options):
        super().__init__(run, **options)
        self._folder, self._files, self._is_auditor = folder, AuditFiles(folder), audits
        self.jobs, self.claims, self.verdicts, self.setup = JobRunner(self._done), [], [], {}
        self._links, self._duties = (), None

    compares_setup = True

    def announce_setup(self, fingerprints):
        self.setup = dict(fingerprints)

    def start(self, initial):
        self._state = super().start(initial)
        if not (path := self._folder / START_FILE).exists():
            path.write_bytes(self._state.encode())
        return self._state

    def _claim(self, round):
        steps = self._steps.get(round, self._run.training.inner_steps)
        return trial_subject(self._run, self._state, round, steps).claim

    def plan(self, round):
        positions = [i for part in self._claim(round).assignment for i in sample_indices(part)]
        return replace(super().plan(round), positions=positions)

    def next_round(self):
        start = super().next_round()
        self._state = start.state
        if not (path := self._files.path("states", start.state.root())).exists():
            path.write_bytes(start.state.encode())
        if self._is_auditor and self._duties is None:
            self._begin(self._audit())
        return start

    def submit(self, round, payload, trace_root, *rest):
        super().submit(round, payload, trace_root, *rest)
        roots = {"payload_root": payload_root(payload), "trace_root": trace_root}
        self.claims.append(msgspec.structs.replace(self._claim(round), links=self._links, **roots))
        if not self._is_auditor:
            (self._folder / roots["payload_root"].hex()).write_bytes(payload)
        if self._is_last() and not self._is_auditor:
            self._begin(self._open())

    def outcome(self, round):
        self.jobs.run_until(lambda: not self._is_last())
        outcome = super().outcome(round)
        if outcome.accepted:
            self._links = (self.claims[-1].trace_root, *self._links[:1])
        return outcome

    def poll(self, timeout=0.0):
        """Give a job one step between two of the loop's."""
        if not self.jobs.is_paused:
            self.jobs.run_until(iter([False, True]).__next__)
        return super().poll(timeout)

    def _is_last(self):
        training = self._run.training
        return self._state.inner_step == (training.rounds - 1) * training.inner_steps

    def _begin(self, duties):
        self._duties = duties
        self._send(None)

    def _done(self, kind, result, failure):
        assert not failure, failure
        self._send(wire.decode(result, AuditResult))

    def _send(self, result):
        with contextlib.suppress(StopIteration):
            task = self._duties.send(result)
            payload = self._folder / task.claim.payload_root.hex()
            self.jobs.add(JOB_KIND, wire.encode(AuditJob(task, str(payload))), 0)

    def _open(self):
        rounds = []
        for claim in self.claims:
            carry, states = b"", ()
            if AuditSettings.from_run(self._run).carries:
                carry = (yield AuditTask(0, Duty.OPEN_CARRY, claim)).opening_root
            for step in range(1, claim.steps + 1):
                place = {"step": step, "low": step - 1, "high": claim.steps, "opened": states}
                found = yield AuditTask(0, Duty.OPEN_STATE, claim, **place)
                states += (Opened(step, found.opening_root, found.opening_length),)
            rounds.append(Presented(claim, carry, b"", states))
        save_presented(self._folder, rounds)

    def _audit(self):
        for presented in load_presented(self._folder):
            found = [(yield presented.task(Duty.REPLAY)).is_failure]
            for step in range(1, presented.claim.steps + 2):
                result = yield presented.task(Duty.JUDGE, step)
                found.append(result.is_failure)
            self.verdicts.append(found)


def cross_audit(member, auditor, run, folder, **options):
    """Run two scripts, which take a link, and return the auditor's verdicts on each round."""
    with keeping_files_in(folder):
        member(AuditedNode(run, folder, **options))
        auditor(node := AuditedNode(run, folder, audits=True))
    assert len(node.verdicts) >= run.training.rounds
    return node.verdicts


def all_pass(verdicts):
    return not any(map(any, verdicts))
