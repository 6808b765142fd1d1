"""Replay rounds with a training loop's step function, on the loop's own model."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import nn
from torch.optim.lr_scheduler import LRScheduler

from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.audit.audited_round import AuditedRound
from torchbft.pytorch.audit.borrow import ReplayHooks, TrainingState
from torchbft.pytorch.audit.own_rounds import MemberRound
from torchbft.pytorch.audit.replica import BaseReplica, Steps
from torchbft.pytorch.audit.schedule import Options, Schedule
from torchbft.pytorch.data import Feed, part_of
from torchbft.pytorch.jobs import isolated
from torchbft.pytorch.links.base import TrainerHook
from torchbft.pytorch.replays import LoopStep, ReplayPosition
from torchbft.pytorch.round.optimizer_state import hookables, optimizer_chain
from torchbft.pytorch.round.randomness import seed_all
from torchbft.pytorch.task import derive_seed
from torchbft.tensors.dtensors import reshard
from torchbft.tensors.state import AgreedState


def batch_seed(run: RunSpec, purpose: str, member: str, round: int, index: int, rank: int) -> int:
    """Return the public seed with which one rank of a loop reads or trains a batch."""
    return derive_seed(run, f"loop/{purpose}", round, index, rank, peer=member)


class ModelFlags:
    """The train modes and the frozen parameters with which a model is replayed.

    Attributes:
        modes: Each module, and whether it is in train mode.
        trained: Each parameter, and its ``requires_grad``.
    """

    def __init__(self, model: nn.Module) -> None:
        reshard(model)
        self._model, self._parameters = model, [*model.parameters()]
        self.note()

    def note(self) -> None:
        """Take the model's present flags."""
        self.modes = [(module, module.training) for module in self._model.modules()]
        self.trained = [(each, each.requires_grad) for each in self._parameters]

    def are_current(self) -> bool:
        """Return whether the model still has them."""
        is_alike = all(module.training == mode for module, mode in self.modes)
        return is_alike and all(each.requires_grad == flag for each, flag in self.trained)


class LoopReplica(BaseReplica):
    """Use it only within ``borrowed``.

    Args:
        member: The member's own round, which has the model.
        schedulers: The loop's schedulers.
        schedule: What they do.
        step: The loop's step function.
        share: (index, count) of this process among those that train on different samples.
        flags: The model's flags in training.

    Attributes:
        position: Where the replay is, while the model is borrowed.
        options: The optimizers' options in the last replayed step.
    """

    def __init__(
        self,
        member: MemberRound,
        schedulers: Sequence[LRScheduler],
        schedule: Schedule,
        step: LoopStep,
        share: tuple[int, int],
        flags: ModelFlags,
    ) -> None:
        run, self._flags = member.run, flags
        self._member, self._schedulers, self._schedule = member, schedulers, schedule
        self._step, self._share, self._run = step, share, run
        self._feed = Feed(step.dataset, run.training.batch_size // share[1], step.collate)
        model, optimizers = member.model, member.optimizers
        self._hooks = ReplayHooks(optimizers)
        with self._hooks.collecting():
            options = {"is_task": False, "start": member.state, "ranks": member.wholes.ranks}
            self.work = AuditedRound(model, optimizers, run, **options)  # type: ignore[arg-type]
            hookables(optimizers[0])[0].register_step_pre_hook(self._note_options)
        self.options: Options = []
        self.position: ReplayPosition | None = None
        self._paused: TrainingState | None = None
        self._is_busy = False

    @property
    def initial(self) -> AgreedState:  # type: ignore[override]
        """The member's latest agreed state."""
        return self._member.state

    @contextmanager
    def borrowed(self) -> Iterator[None]:
        """Set the member's training aside, and continue the replay in progress, if any."""
        with ExitStack() as stack:
            stack.callback(self._capture().restore)
            stack.enter_context(self._hooks.installed())
            stack.enter_context(self._step.quiet())
            stack.callback(setattr, self, "position", None)
            for optimizer in self._member.optimizers:
                for each in optimizer_chain(optimizer):
                    each.state.clear()
            if self._paused is not None:
                self._paused.restore()
            for parameter, is_trained in self._flags.trained:
                parameter.requires_grad = is_trained
            yield
            self._paused = self._capture() if self._is_busy else None

    def busy_with(self, job: Steps[bytes]) -> Steps[bytes]:
        """Run a job that may have to give the model back between its steps."""
        self._is_busy = True
        try:
            return (yield from job)
        finally:
            self._is_busy, self._paused = False, None
            self.work.release()

    def _capture(self) -> TrainingState:
        member, layout = self._member, self._member.state.layout
        live = layout.find(member.model)
        stored = (live[spec.name] for spec in layout.tensors if spec.kind == "parameter")
        moving = {*stored, *(each for each, is_trained in self._flags.trained if is_trained)}
        moving.update(each for each in member.model.parameters() if each.requires_grad)
        return TrainingState(member.model, member.optimizers, self._schedulers, moving)

    def _note_options(self, *_: Any) -> None:
        self.options = self._schedule.current()

    def _open(self, hook: TrainerHook | None) -> None:
        self._own = part_of(self._positions, self._run.training.batch_size, *self._share)

    def _train(self) -> Steps[None]:
        work, claim, size = self.work, self._subject.claim, self._feed.batch_size
        base, first, batches = self._subject.state.inner_step, work.batches, []

        def seed(purpose: str, index: int) -> None:
            seed_all(
                batch_seed(self._run, purpose, claim.member, claim.round, index, self._share[0])
            )

        def enter(part: int) -> None:
            self.position = ReplayPosition(claim.round, base, first + part)
            seed("train", first + part)

        for index in range(first, first + self._run.training.accumulate):
            seed("read", index)
            batches.append(next(self._feed.batches(self._own[index * size : (index + 1) * size])))
        for module, is_training in self._flags.modes:
            vars(module)["training"] = is_training
        self._schedule.apply(self._schedule.at(base)[work.steps_done])
        with self.evaluating():
            self._step.take(batches, enter)
            for _ in batches:
                work.batch_done()
        yield


@contextmanager
def trying(replica: LoopReplica) -> Iterator[None]:
    """Borrow the model outside a side job."""
    with isolated(), replica.borrowed():
        yield
    replica.work.release()
