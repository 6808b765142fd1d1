"""Replay rounds with a training loop's step function, on the loop's own model."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import Tensor, nn
from torch.optim.lr_scheduler import LRScheduler

from torchbft.features.audit.trainer.audited_round import AuditedRound
from torchbft.features.audit.trainer.opening import Subject
from torchbft.features.audit.trainer.own_rounds import MemberRound
from torchbft.features.audit.trainer.replica import BaseReplica, Steps
from torchbft.features.audit.trainer.schedule import Options, Schedule
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.data import Batch, Feed, part_of
from torchbft.pytorch.extensions.loop_step import LoopStep, ReplayPosition
from torchbft.pytorch.extensions.training_state import TrainingState
from torchbft.pytorch.links.base import TrainerHook
from torchbft.pytorch.links.jobs import isolated
from torchbft.pytorch.loading.prefetch import tensors_in
from torchbft.pytorch.randomness import seed_all
from torchbft.pytorch.round.optimizers.optimizer_state import hookables, optimizer_chain
from torchbft.pytorch.round.step_hooks import Stage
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
        self.trained = [(parameter, parameter.requires_grad) for parameter in model.parameters()]
        self.modes = [(module, module.training) for module in model.modules()]

    def note_modes(self) -> None:
        """Take the modules' present train modes."""
        self.modes = [(module, module.training) for module, _ in self.modes]

    def are_modes_alike(self) -> bool:
        """Return whether the modules still have them."""
        return all(module.training == mode for module, mode in self.modes)

    def are_trained_alike(self) -> bool:
        """Return whether the same parameters are still frozen."""
        return all(parameter.requires_grad == flag for parameter, flag in self.trained)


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
        self._member = member
        self._run = member.run
        self._schedulers = schedulers
        self._schedule = schedule
        self._step = step
        self._flags = flags
        self._share_index, self._share_count = share
        batch_size = self._run.training.batch_size // self._share_count
        self._feed = Feed(step.dataset, batch_size, step.collate)
        self.work = AuditedRound(
            member.model,
            member.optimizers,
            self._run,
            is_task=False,
            start=member.state,
            ranks=member.collectives.ranks,
        )
        first = hookables(member.optimizers[0])[0]
        self.work.hooks.before_step(Stage.REPLAY_OPTIONS, first, self._note_options)
        self.work.hooks.is_paused = True
        self.options: Options = []
        self.position: ReplayPosition | None = None
        self._paused: TrainingState | None = None
        """The replay of an unfinished job, while the member has the model."""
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
            stack.enter_context(self.work.hooks.replacing_others())
            stack.enter_context(self._step.quiet())
            stack.callback(setattr, self, "position", None)
            for optimizer in self._member.optimizers:
                for wrapped in optimizer_chain(optimizer):
                    wrapped.state.clear()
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
            self._is_busy = False
            self._paused = None
            self.work.release()

    def _capture(self) -> TrainingState:
        member = self._member
        layout = member.state.layout
        live = layout.find(member.model)
        moving = {live[spec.name] for spec in layout.tensors if spec.kind == "parameter"}
        moving.update(parameter for parameter, is_trained in self._flags.trained if is_trained)
        moving.update(
            parameter for parameter in member.model.parameters() if parameter.requires_grad
        )
        return TrainingState(member.model, member.optimizers, self._schedulers, moving)

    def _note_options(self, *_: Any) -> None:
        self.options = self._schedule.current()

    def _open(self, hook: TrainerHook | None) -> None:
        batch_size = self._run.training.batch_size
        self._own = part_of(self._positions, batch_size, self._share_index, self._share_count)

    def check_reading(self, subject: Subject) -> None:
        """Raise ConfigError unless a round's first batch is the same each time that it is read."""
        self.begin(subject)
        first = [*tensors_in(self._read(0))]
        second = [*tensors_in(self._read(0))]
        differs = any(map(_differs, first, second, strict=False))
        if self.work.collectives.ranks.any([differs])[0]:
            raise ConfigError(
                "reading the same samples twice gives different batches, which no audit can replay",
                where="[audit]",
                hint="let the dataset and the collator draw from the global generators of torch,"
                " NumPy or random, and not from their own; remove a seed argument",
                code="not-replayable",
            )

    def _seed(self, purpose: str, index: int) -> None:
        claim = self._subject.claim
        seed = batch_seed(self._run, purpose, claim.member, claim.round, index, self._share_index)
        seed_all(seed)

    def _read(self, index: int) -> Batch:
        self._seed("read", index)
        size = self._feed.batch_size
        return next(self._feed.batches(self._own[index * size : (index + 1) * size]))

    def _train(self) -> Steps[None]:
        work = self.work
        base = self._subject.state.inner_step
        first = self.work.batches

        def enter(part: int) -> None:
            self.position = ReplayPosition(self._subject.claim.round, base, first + part)
            self._seed("train", first + part)

        batches = [self._read(first + part) for part in range(self._run.training.accumulate)]
        for module, is_training in self._flags.modes:
            vars(module)["training"] = is_training
        self._schedule.apply(self._schedule.at(base)[work.steps_done])
        with self.evaluating():
            self._step.take(batches, enter)
            for _ in batches:
                work.batch_done()
        yield


def _differs(first: Tensor, second: Tensor) -> bool:
    """Positions at which ``first`` is NaN do not count."""
    if first.shape != second.shape:
        return True
    return bool((first.ne(second) & first.eq(first)).any())


@contextmanager
def trying(replica: LoopReplica) -> Iterator[None]:
    """Borrow the model outside a side job."""
    with isolated(), replica.borrowed():
        yield
    replica.work.release()
