"""Keep a trainer's inner optimizers and learning-rate schedulers in step with the run.

A round depends only on the agreed state. With ``inner_state = "reset"``, optimizer state returns to
what it was at ``join``, and schedulers are always positioned at the agreed step. So they are
rewound after a void round, and fast-forwarded over rounds that this process missed. Schedulers that
step on a metric cannot be fast-forwarded, and are restored from a file instead (``plateau``).

A scheduler's *cadence* is the number of times that the training loop steps it per round.
"""

from __future__ import annotations

import copy
import logging
import operator
import warnings
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from torchbft.pytorch.round.optimizers import plateau
from torchbft.pytorch.round.optimizers.cadence_file import (
    SavedCadences,
    decode_cadences,
    read_cadences,
    save_cadences,
)
from torchbft.pytorch.round.optimizers.optimizer_state import (
    OPTIONS,
    OptimizerState,
    hookable,
)
from torchbft.pytorch.round.optimizers.skipped_steps import SkippedSteps
from torchbft.pytorch.round.step_hooks import Stage, StepHooks
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.tensors.state import AgreedState

NEVER_STEPPED = (
    "a scheduler took no step in a round. One loop over batches() runs through all rounds, so step"
    " schedulers inside that loop, or once per round in swarm.on_round"
)

_log = logging.getLogger(__name__)


class _RoundPosition(NamedTuple):
    """Where the schedulers and the run were when a round began."""

    schedulers: list[SchedulerSnapshot]
    agreed_step: int


class InnerState:
    """Resets optimizers between rounds, and positions schedulers at the agreed step.

    A scheduler that was already stepped before ``resume`` is left where it is.

    Args:
        optimizers: The inner optimizers.
        schedulers: Their learning-rate schedulers.
        hooks: The round's step hooks.
        steps: Inner steps per round, which is the assumed cadence until a round has been observed.
        reset: Reset the optimizers at the start of each round.
        cadence_path: Rank 0's file of the observed cadences and positions. Without it, a scheduler
            that steps once per round is wrong in the first round after a restart. Schedulers that
            step on a metric are saved in the same directory.
        ranks: The member's processes, which all reset their state if one must.

    Attributes:
        cadences: Each scheduler's cadence, as last observed or assumed.
    """

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        schedulers: Sequence[LRScheduler],
        hooks: StepHooks,
        *,
        steps: int,
        reset: bool,
        cadence_path: Path | None = None,
        ranks: Ranks | None = None,
    ) -> None:
        self._ranks = ranks or Ranks()
        self.optimizers = tuple(optimizers)
        self.schedulers = tuple(map(unwrap_scheduler, schedulers))
        self._steps = steps
        self._reset = reset
        self._cadence_path = cadence_path
        self._states = [
            OptimizerState(optimizer, hooks, is_kept=not reset) for optimizer in self.optimizers
        ]
        self._plateaus = [
            scheduler for scheduler in self.schedulers if plateau.needs_metric(scheduler)
        ]
        self._plateau_file: Path | None = None
        if cadence_path is not None and self._plateaus and self._ranks.size == 1:
            self._plateau_file = cadence_path.with_name(plateau.PLATEAU_FILE)
        self._unseen = 0
        """Rounds whose metrics the plateau schedulers missed, until that is logged."""
        self._restarted = False
        """This process joined a run in progress without its state, which is yet to be logged."""
        self._awaiting_step = False
        """No optimizer with a scheduler has stepped in this round yet."""
        self._early_steps: list[int] | None = None
        """Scheduler steps before this process's first optimizer step, which a restart repeats."""
        self._late_steps: list[int] | None = None
        """Those that belong to a round, but that the script takes once the next has begun."""
        for scheduler in self.schedulers:
            target = hookable(scheduler.optimizer)
            if target is not None:
                hooks.before_step(Stage.SCHEDULERS, target, self._before_step)
        self._agreed_step = 0
        self._start: list[SchedulerSnapshot] = []
        """The schedulers when the latest round began. Empty if it cannot show their cadences."""
        self._before_run_ahead: _RoundPosition | None = None
        data = self._ranks.broadcast(read_cadences(cadence_path)) if schedulers else b""
        self._saved = decode_cadences(data, len(schedulers))
        """What an earlier process saved, until the schedulers have been moved there."""
        self.cadences = [_assumed_cadence(scheduler, steps) for scheduler in schedulers]
        if self._saved is not None:
            self.cadences = [*self._saved.cadences]
        self._usual_cadences = [*self.cadences]
        """Without the steps that a GradScaler has skipped."""
        self._initial: list[SchedulerSnapshot] = []
        """The schedulers before any fast-forwarding. Kept until a round has been observed."""
        self._skipped = [SkippedSteps() for _ in schedulers]
        self._missed = 0
        """Rounds that were fast-forwarded since then, with the assumed cadences."""
        self._expected_counts: list[int] = []
        """The step counts after fast-forwarding."""

    def resume(self, state: AgreedState, *, is_restored: bool = False) -> None:
        """Fast-forward schedulers that have not stepped yet to the agreed step of ``state``."""
        self._restarted = state.inner_step > 0 and not is_restored
        if any(count > 0 for count in self._counts()):
            self._agreed_step = state.inner_step
            self._saved = None
            return
        self._initial = self._snapshots()
        if self._restarted:
            self._restore_plateaus(state.inner_step)
        self._catch_up(state.inner_step)

    def begin(self, state: AgreedState, *, is_restored: bool = False) -> None:
        """Prepare for a round from ``state``. ``is_restored``: a restart has lost no state."""
        if is_restored:
            self._restarted = False
        self._begin(state.inner_step)

    def run_ahead(self) -> None:
        """End a round and begin the next, assuming that the first will count."""
        is_first = self._before_run_ahead is None
        self._before_run_ahead = _RoundPosition(self._start, self._agreed_step)
        self.end(void=False)
        if is_first:  # a scheduler that steps in on_round has had no step yet
            self._start = []
        self._begin(self._agreed_step)

    def fall_back(self) -> None:
        """Undo ``run_ahead`` and the steps since then."""
        assert self._before_run_ahead is not None, "run_ahead has been called"
        self.end(void=True)
        self._start = self._before_run_ahead.schedulers
        self._agreed_step = self._before_run_ahead.agreed_step

    def note_step(self) -> None:
        """Count a step of a round that may end early."""
        for skipped, ticks in zip(self._skipped, self._taken(), strict=True):
            skipped.note_step(ticks)

    def complete(self) -> None:
        """After a round of fewer steps, move the schedulers to the end of a full round."""
        positions = zip(self.schedulers, self._skipped, self.cadences, strict=True)
        for scheduler, skipped, cadence in positions:
            due = skipped.end_round(self._steps, is_per_step=cadence > 1)
            if scheduler not in self._plateaus:
                with suppress(ValueError):  # a OneCycleLR has reached its end
                    _step(scheduler, due)

    def _begin(self, inner_step: int) -> None:
        if self._reset:
            self.reset()
        else:
            self._check_kept_state()
        # Measure before catching up, which uses the cadences and takes steps of its own.
        if self._start:
            self._observe_cadences()
        elif self._expected_counts != self._counts():
            self._initial = []  # the script positioned them itself
        self._catch_up(inner_step)
        self._saved = None
        self._start = self._snapshots()
        for skipped in self._skipped:
            skipped.begin_round()
        self._report_unseen()
        self._save_plateaus()
        self._awaiting_step = True
        if self._late_steps is not None:  # in case the script ends before its next step
            self._save_position(map(operator.add, self._counts(), self._late_steps, strict=True))

    def end(self, *, void: bool) -> None:
        """Finish a round in which this member trained, rewinding the schedulers if it was void.

        If the run has advanced by more than this round, the next ``begin`` catches up.
        """
        if void:
            for scheduler, start in zip(self.schedulers, self._start, strict=True):
                start.restore(scheduler)
            self._start = []
        else:
            self._agreed_step += self._steps

    def reset(self) -> None:
        """Restore the state that every optimizer had at ``join``."""
        for state in self._states:
            state.reset()

    def _check_kept_state(self) -> None:
        """Report optimizer state that a restart lost, and drop state that a bad batch poisoned."""
        restarted = self._restarted
        self._restarted = False
        for state in self._states:
            if restarted and state.is_missing():
                _log.warning(
                    'inner_state = "keep", but this member has no saved optimizer state, so %s'
                    " starts with empty state",
                    state.name,
                )
            if self._ranks.any([not state.is_finite()])[0]:
                _log.warning("the state of %s contains NaN or Inf and was reset", state.name)
                state.reset()

    def _save_plateaus(self) -> None:
        if self._plateau_file is not None:
            plateau.save_plateaus(self._plateau_file, self._agreed_step, self._plateaus)

    def _before_step(self, *_: Any) -> None:
        """Frameworks validate, and step on the metric, after the next round has begun."""
        is_first = self._awaiting_step
        self._awaiting_step = False
        if not (is_first and self._start):
            return
        if self._counts() != [start.count for start in self._start]:
            self._save_plateaus()
        taken = self._taken()
        if self._early_steps is None:
            self._early_steps = taken
        else:
            self._late_steps = [*map(operator.sub, taken, self._early_steps, strict=True)]
        self._save_position(map(operator.sub, self._counts(), self._early_steps, strict=True))

    def _taken(self) -> list[int]:
        """Return each scheduler's steps since the round began."""
        return [now - start.count for now, start in zip(self._counts(), self._start, strict=True)]

    def _save_position(self, counts: Iterable[int]) -> None:
        if not self._initial:  # the position is more than a guess
            self._save_cadences(self._usual_cadences, self._agreed_step // self._steps, [*counts])

    def _restore_plateaus(self, inner_step: int) -> None:
        if self._plateau_file is None:
            return
        saved = plateau.load_plateaus(self._plateau_file, self._plateaus)
        if saved is None:
            return
        # The saved learning rates include the other schedulers' steps up to that round.
        self._catch_up(min(saved.inner_step, inner_step))
        plateau.restore_plateaus(saved, self._plateaus)
        self._unseen = 0
        self._initial = []

    def _report_unseen(self) -> None:
        rounds = self._unseen
        self._unseen = 0
        if rounds > 0 and self._plateaus:
            _log.warning(
                "%s missed the metrics of %d round(s), so this member's learning rate (%.3g) may"
                " differ from the other members'. A schedule that depends only on the step is"
                " caught up exactly",
                type(self._plateaus[0]).__name__,
                rounds,
                float(self._plateaus[0].optimizer.param_groups[0]["lr"]),
            )

    def _counts(self) -> list[int]:
        return [step_count(scheduler) for scheduler in self.schedulers]

    def _snapshots(self) -> list[SchedulerSnapshot]:
        return [SchedulerSnapshot.of(scheduler) for scheduler in self.schedulers]

    def _observe_cadences(self) -> None:
        """Measure the cadences in the last round.

        If the first measurement contradicts the assumption, redo the fast-forwarding with it.
        """
        assumed = self.cadences
        initial = self._initial
        self._initial = []
        taken = self._taken()
        self.cadences = list(map(_infer_cadence, taken, assumed, strict=True))
        self._usual_cadences = [*self.cadences]
        if self._late_steps is None and taken == assumed:
            self._late_steps = [0] * len(taken)
        if self.cadences != assumed:
            cadences = zip(self.schedulers, self.cadences, strict=True)
            if any(has_step_count(scheduler) and not cadence for scheduler, cadence in cadences):
                _log.warning(NEVER_STEPPED)
            if initial:  # otherwise the file has a position, which the next step renews
                self._save_cadences(self.cadences, 0, [0] * len(taken))
            if initial and self._missed:
                self._redo_fast_forward(initial)
        self.cadences = taken  # rounds missed from now on are caught up with the exact counts

    def _redo_fast_forward(self, initial: list[SchedulerSnapshot]) -> None:
        """Rewind to ``initial``, and take the steps of the missed rounds and the observed one."""
        for scheduler, position in zip(self.schedulers, initial, strict=True):
            if scheduler not in self._plateaus:
                position.restore(scheduler, with_state=False)
        self._fast_forward(self._missed + 1)

    def _save_cadences(self, cadences: list[int], rounds: int, counts: list[int]) -> None:
        if self._cadence_path is not None and self.schedulers:
            save_cadences(self._cadence_path, SavedCadences(cadences, counts, rounds))

    def _catch_up(self, inner_step: int) -> None:
        rounds = (inner_step - self._agreed_step) // self._steps
        self._agreed_step = inner_step
        if rounds:
            self._fast_forward(rounds)
            self._missed += rounds
            self._unseen += rounds
        self._expected_counts = self._counts()

    def _fast_forward(self, rounds: int) -> None:
        """Take the scheduler steps of rounds that this process did not train."""
        offsets = [0] * len(self.schedulers)
        if self._saved is not None and self._saved.rounds:
            offsets = self._saved.offsets()
            self._initial = []
        self._saved = None
        with warnings.catch_warnings():
            # PyTorch warns of scheduler steps without optimizer steps; these took place elsewhere.
            warnings.simplefilter("ignore", UserWarning)
            for index, scheduler in enumerate(self.schedulers):
                if scheduler in self._plateaus:
                    continue
                before = SchedulerSnapshot.of(scheduler)
                try:
                    _step(scheduler, rounds * self.cadences[index] + offsets[index])
                except ValueError:  # a OneCycleLR ran out of steps, so its cadence must be 1
                    before.restore(scheduler)
                    self.cadences[index] = 1
                    _step(scheduler, rounds)


@dataclass(frozen=True)
class SchedulerSnapshot:
    """A scheduler's state, and the options of its optimizer's param groups."""

    count: int
    state: dict[str, Any]
    options: list[dict[str, Any]]

    @staticmethod
    def of(scheduler: LRScheduler) -> SchedulerSnapshot:
        """Return a copy of a scheduler's state."""
        options = [
            {key: value for key, value in group.items() if key != "params"}
            for group in scheduler.optimizer.param_groups
        ]
        return SchedulerSnapshot(
            count=step_count(scheduler),
            state=copy.deepcopy(scheduler.state_dict()),
            options=copy.deepcopy(options),
        )

    def restore(self, scheduler: LRScheduler, *, with_state: bool = True) -> None:
        """Rewind the scheduler and its options, and ``with_state`` the groups' other entries."""
        scheduler.load_state_dict(copy.deepcopy(self.state))
        for group, options in zip(scheduler.optimizer.param_groups, self.options, strict=False):
            keys = options.keys() if with_state else options.keys() & OPTIONS
            group.update({key: _restored_option(group.get(key), options[key]) for key in keys})


def _restored_option(current: object, saved: object) -> object:
    """A tensor keeps its address, which a CUDA graph of the step may hold."""
    if isinstance(current, Tensor) and isinstance(saved, Tensor) and current.shape == saved.shape:
        current.detach().copy_(saved)
        return current
    return copy.deepcopy(saved)


def unwrap_scheduler(scheduler: LRScheduler) -> LRScheduler:
    """Return the scheduler inside a wrapper such as Accelerate's, or ``scheduler`` itself."""
    if hasattr(scheduler, "optimizer"):
        return scheduler
    return getattr(scheduler, "scheduler", scheduler)


def has_step_count(scheduler: LRScheduler) -> bool:
    """Return whether ``step_count`` can tell a scheduler's position."""
    return hasattr(scheduler, "last_epoch") or bool(getattr(scheduler, "_schedulers", None))


def step_count(scheduler: LRScheduler) -> int:
    """Return the steps taken. A ``ChainedScheduler`` has those of its first scheduler."""
    if hasattr(scheduler, "last_epoch"):
        return int(scheduler.last_epoch)
    parts = getattr(scheduler, "_schedulers", None)
    return step_count(parts[0]) if parts else 0


def _assumed_cadence(scheduler: Any, steps: int) -> int:
    """Accelerate's wrapper steps its scheduler once for each process."""
    if plateau.needs_metric(unwrap_scheduler(scheduler)):
        return 1
    is_repeated = getattr(scheduler, "step_with_optimizer", False) and not scheduler.split_batches
    return steps * dist.get_world_size() if is_repeated and dist.is_initialized() else steps


def _infer_cadence(taken: int, assumed: int) -> int:
    """Infer a cadence from one round's steps, allowing for a few that a GradScaler skipped."""
    if taken == 0 and assumed == 1:  # a loop may take that step after the next round has opened
        return 1
    return assumed if assumed / 2 < taken < assumed else taken


def _step(scheduler: LRScheduler, times: int) -> None:
    for _ in range(times):
        scheduler.step()
