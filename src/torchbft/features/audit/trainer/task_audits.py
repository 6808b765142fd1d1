"""The audits of a member that trains a ``Task``."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from torchbft.features.audit.trainer.generators import checking_step
from torchbft.features.audit.trainer.member import AuditDuties
from torchbft.features.audit.trainer.own_rounds import MemberRound
from torchbft.features.audit.trainer.replica import Replica
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.data import Batch, MapStyle
from torchbft.pytorch.links.base import TrainerHook
from torchbft.pytorch.round.attacker import TrainBatch
from torchbft.pytorch.task import Task
from torchbft.tensors.state import AgreedState


class MemberAudits(AuditDuties):
    """Keeps a task's rounds, and replays on a second copy of its model.

    Args:
        task: The task that the run pins.
        run: The run's settings. It must have audits.
        name: The member's name.
        folder: Its peer directory.
        train_set: The assigned dataset, if it is not ``task.train_set``.
        hook: A simulated attacker.
    """

    def __init__(
        self,
        task: Task,
        run: RunSpec,
        name: str,
        folder: Path,
        train_set: MapStyle | None = None,
        hook: TrainerHook | None = None,
    ) -> None:
        super().__init__(Replica(task, run, train_set, folder), run, folder, hook)
        self._name = name
        self._round: MemberRound | None = None

    def local_round(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        schedulers: object,
        run: RunSpec,
        **options: Any,
    ) -> MemberRound:
        """Create the member's ``LocalRound``. A task has no schedulers."""
        work = MemberRound(model, optimizers, run, **options)
        work.member = self._name
        work.own = self.own
        work.carries = self._settings.carries
        self._round = work
        return work

    def recording(self, train: TrainBatch) -> TrainBatch:
        """Wrap the member's training step, so that the transcript gets its losses."""

        def recorded(batch: Batch, *, round: int, index: int, base: int) -> Tensor:
            assert self._round is not None, "local_round has been called"
            with checking_step(self._run, round, index, self._name, self._hook):
                loss = train(batch, round=round, index=index, base=base)
                self._round.record(loss)
            return loss

        return recorded

    def _start_state(self) -> AgreedState:
        return self.replica.initial

    def _known_state(self) -> AgreedState:
        return self._round.state if self._round else self.replica.initial
