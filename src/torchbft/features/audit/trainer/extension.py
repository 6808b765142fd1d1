"""The trainer's part in a run with audits."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from torchbft.features.audit.storage import JOB_KIND
from torchbft.features.audit.trainer.generators import check_generator
from torchbft.features.audit.trainer.loop import LoopAudits
from torchbft.features.audit.trainer.task_audits import MemberAudits
from torchbft.features.audit.trainer.trial import check_exact_version, check_replayable
from torchbft.primitives.errors import ConfigError, MisuseError
from torchbft.primitives.formats import Format
from torchbft.pytorch.data import check_dataset
from torchbft.pytorch.extensions.base import TaskMember, TrainerExtension
from torchbft.pytorch.round.attacker import TrainBatch
from torchbft.pytorch.round.local_round import LocalRound


class AuditExtension(TrainerExtension):
    """Commits to the member's rounds, and answers the node's audit jobs. It needs a node."""

    _audits: MemberAudits | None = None

    def prepare_task(self, member: TaskMember) -> None:
        """Audit the task's own steps, and register the jobs.

        Raises:
            ConfigError: The task cannot be replayed, or the exact arithmetic or the accelerator's
                generator is not the run's.
            MisuseError: The member has no directory.
        """
        run = self._run
        task = member.task
        train_set = member.train_set
        if not member.node.sends_jobs:
            return
        if member.folder is None:
            raise MisuseError(
                "a run with audits needs the member's directory",
                where="train_with",
                hint="pass folder=...",
                code="missing-member-directory",
            )
        check_exact_version(run)
        check_generator(run, member.model)
        dataset = task.train_set if train_set is None else train_set
        check_dataset(dataset, samples=run.data.samples, digest="")
        self._audits = MemberAudits(task, run, member.name, member.folder, train_set, member.hook)
        check_replayable(self._audits.replica, run)
        member.node.jobs.register(JOB_KIND, self._audits.run_job)

    def for_loop(self, peer: str, folder: Path | None) -> LoopAudits:
        """Audit a plain loop. Raises ConfigError if the run's members train a task."""
        if self._run.task.digest:
            raise ConfigError(
                "the run pins a task, and its auditors replay that and not this loop",
                where="join",
                hint="use torchbft join or torchbft.train, or create a run without --task",
                code="audit-needs-task",
            )
        self._run.format.require(Format.has_loop_audits, "[audit] without a task")
        return LoopAudits(self._run, peer, folder)

    def round_factory(self) -> Callable[..., LocalRound] | None:
        """Train in rounds that keep a transcript."""
        return self._audits.local_round if self._audits else None

    def wrap_step(self, step: TrainBatch) -> TrainBatch:
        """Give the transcript the losses."""
        return self._audits.recording(step) if self._audits else step
