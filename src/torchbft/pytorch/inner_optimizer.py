"""The inner optimizers and learning-rate schedulers of a trainer, seen from the round.

Shape suffix: D parameter values.

A round starts from the agreed state alone: what optimizers remember is put back to how they were
when the run was joined (``inner_state = "reset"``), and schedulers stand where the agreed step
says. A round that is void took no step, so schedulers go back; rounds that this peer missed, or
that ran before it started, are caught up. Schedulers that step on a metric cannot be caught up, so
they are restored from a file instead (``plateau``).
"""

from __future__ import annotations

import copy
import logging
import warnings
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from torchbft.primitives.errors import ConfigError
from torchbft.pytorch import plateau
from torchbft.pytorch.model_checks import unwrap_scheduler
from torchbft.pytorch.optimizer_state import OptimizerState, hookable
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.state import AgreedState

NEVER_STEPPED = (
    "a scheduler took no step in a round: one loop over batches() runs through all rounds, so step"
    " schedulers in it, or by the round in swarm.on_round"
)

_log = logging.getLogger("torchbft")


class InnerState:
    """Optimizers whose memory belongs to one round, and schedulers that follow the agreed step.

    ``steps`` is H: how often a scheduler is stepped in a round until one was watched. What was seen
    is written to the file ``habits``, for the next start; without it, a scheduler that is stepped
    once a round is wrong in the first one after a restart. One that was already stepped is left
    where it is. Schedulers that step on a metric are saved in the same directory.
    """

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        schedulers: Sequence[LRScheduler],
        *,
        steps: int,
        reset: bool,
        habits: Path | None = None,
    ) -> None:
        self.optimizers = tuple(optimizers)
        self.schedulers = tuple(map(unwrap_scheduler, schedulers))
        self._steps, self._reset, self._habits = steps, reset, habits
        self._states = [OptimizerState(optimizer) for optimizer in self.optimizers]
        self._plateaus = [each for each in self.schedulers if plateau.needs_metric(each)]
        self._plateau_file = (
            habits.with_name(plateau.PLATEAU_FILE) if habits and self._plateaus else None
        )
        self._unseen = 0
        """Rounds whose metrics the plateau schedulers missed, and that were not yet reported."""
        self._restarted = self._awaiting_step = False
        for scheduler in self._plateaus:
            if (target := hookable(scheduler.optimizer)) is not None:
                target.register_step_pre_hook(self._before_step)
        self._agreed_step = 0
        self._start: list[_Position] = []
        self._per_round = _read(habits, len(self.schedulers)) or [
            1 if each in self._plateaus else steps for each in self.schedulers
        ]
        self._built: list[_Position] = []
        """Where new schedulers stood; until a round was watched."""
        self._missed = 0
        """Rounds that were followed since, by that guess."""
        self._placed: list[int] = []
        """The steps at which that left them."""

    def resume(self, state: AgreedState) -> None:
        """Set schedulers that are new to where ``state`` is, whoever ran the rounds before."""
        self._restarted = state.inner_step > 0
        if any(count > 0 for count in self._counts()):
            self._agreed_step = state.inner_step
            return
        self._built = self._positions()
        if self._restarted:
            self._restore_plateaus(state.inner_step)
        self._catch_up(state.inner_step)

    def begin(self, state: AgreedState) -> None:
        """Before the first inner step of a round that starts from ``state``."""
        if self._reset:
            self.reset()
        else:
            self._check_kept_state()
        if self._start:
            self._watch()
        elif self._placed != self._counts():
            self._built = []  # the loop set them itself, and knows better
        self._catch_up(state.inner_step)
        self._start = self._positions()
        self._report_unseen()
        self._save_plateaus()
        self._awaiting_step = True

    def end(self, *, void: bool) -> None:
        """After a round in which this peer trained. What the agreed state gained beyond that one
        round is caught up when the next begins."""
        if void:
            for scheduler, start in zip(self.schedulers, self._start, strict=True):
                start.restore(scheduler)
            self._start = []
        else:
            self._agreed_step += self._steps

    def reset(self) -> None:
        """Put every optimizer's memory back to what it was when the run was joined."""
        for state in self._states:
            state.reset()

    def _check_kept_state(self) -> None:
        """Report optimizer state that a restart lost, and drop state that a bad batch poisoned."""
        restarted, self._restarted = self._restarted, False
        for state in self._states:
            if restarted and state.is_missing():
                _log.warning(
                    'inner_state = "keep" does not cover restarts: %s starts with empty state. To'
                    " keep it, save optimizer.state_dict() in swarm.on_round and load it before"
                    " join",
                    state.name,
                )
            if not state.is_finite():
                _log.warning("the state of %s contains NaN or Inf and was reset", state.name)
                state.reset()

    def _save_plateaus(self) -> None:
        if self._plateau_file is not None:
            plateau.save_plateaus(self._plateau_file, self._agreed_step, self._plateaus)

    def _before_step(self, *_: Any) -> None:
        """Frameworks validate, and step on the metric, after the next round has begun."""
        is_first, self._awaiting_step = self._awaiting_step, False
        if is_first and self._start and self._counts() != [each.count for each in self._start]:
            self._save_plateaus()

    def _restore_plateaus(self, inner_step: int) -> None:
        file = self._plateau_file
        if file is None or (saved := plateau.load_plateaus(file, self._plateaus)) is None:
            return
        # The saved learning rates include the other schedulers' steps up to that round.
        self._catch_up(min(saved.inner_step, inner_step))
        plateau.restore_plateaus(saved, self._plateaus)
        self._unseen, self._built = 0, []

    def _report_unseen(self) -> None:
        rounds, self._unseen = self._unseen, 0
        if rounds > 0 and self._plateaus:
            _log.warning(
                "%s missed the metrics of %d round(s), so this member's learning rate (%.3g) may"
                " differ from the other members'. A schedule that depends only on the step is"
                " caught up exactly",
                type(self._plateaus[0]).__name__, rounds,
                float(self._plateaus[0].optimizer.param_groups[0]["lr"]),
            )  # fmt: skip

    def _counts(self) -> list[int]:
        return [_count(scheduler) for scheduler in self.schedulers]

    def _positions(self) -> list[_Position]:
        return [_Position.of(scheduler) for scheduler in self.schedulers]

    def _watch(self) -> None:
        """Count the steps since the last round began. Where the first such count shows another
        habit than was guessed, begin anew with the rounds that were followed."""
        guess, built, self._built = self._per_round, self._built, []
        taken = [now - start.count for now, start in zip(self._counts(), self._start, strict=True)]
        self._per_round = list(map(_habit, taken, guess))
        if self._per_round != guess:
            if 0 in self._per_round:
                _log.warning(NEVER_STEPPED)
            self._write()
            if built and self._missed:
                for scheduler, position in zip(self.schedulers, built, strict=True):
                    if scheduler not in self._plateaus:
                        position.restore(scheduler)
                self._follow(self._missed + 1)
        self._per_round = taken

    def _write(self) -> None:
        if self._habits is not None:
            with suppress(OSError):  # a full disk: the next start guesses again
                self._habits.write_bytes(msgspec.json.encode(self._per_round))

    def _catch_up(self, inner_step: int) -> None:
        rounds = (inner_step - self._agreed_step) // self._steps
        self._agreed_step = inner_step
        if rounds:
            self._follow(rounds)
            self._missed += rounds
            self._unseen += rounds
        self._placed = self._counts()

    def _follow(self, rounds: int) -> None:
        """Take the scheduler steps of rounds that other processes ran."""
        with warnings.catch_warnings():
            # PyTorch warns of scheduler steps without optimizer steps; these took place elsewhere.
            warnings.simplefilter("ignore", UserWarning)
            for index, scheduler in enumerate(self.schedulers):
                if scheduler in self._plateaus:
                    continue
                before = _Position.of(scheduler)
                try:
                    _step(scheduler, rounds * self._per_round[index])
                except ValueError:  # a OneCycleLR over fewer steps: one of a round each, then
                    before.restore(scheduler)
                    self._per_round[index] = 1
                    _step(scheduler, rounds)


@dataclass(frozen=True)
class _Position:
    """Where a scheduler stood, and what its optimizer's groups were set to."""

    count: int
    state: dict[str, Any]
    options: list[dict[str, Any]]

    @staticmethod
    def of(scheduler: LRScheduler) -> _Position:
        groups = scheduler.optimizer.param_groups
        options = [{key: value for key, value in g.items() if key != "params"} for g in groups]
        return _Position(
            _count(scheduler), copy.deepcopy(scheduler.state_dict()), copy.deepcopy(options)
        )

    def restore(self, scheduler: LRScheduler) -> None:
        scheduler.load_state_dict(copy.deepcopy(self.state))
        for group, options in zip(scheduler.optimizer.param_groups, self.options, strict=False):
            group.update(copy.deepcopy(options))


def _count(scheduler: LRScheduler) -> int:
    """Steps taken; a chain of schedulers counts as its first does."""
    parts = getattr(scheduler, "_schedulers", None)
    return int(getattr(scheduler, "last_epoch", _count(parts[0]) if parts else 0))


def _read(habits: Path | None, count: int) -> list[int]:
    """Steps a round of each scheduler, as an earlier process saw them; empty if that is unknown."""
    try:
        known = msgspec.json.decode(habits.read_bytes(), type=list[int]) if habits else []
    except (OSError, msgspec.MsgspecError):
        return []
    return known if len(known) == count and all(0 <= steps < 1e6 for steps in known) else []


def _habit(taken: int, guess: int) -> int:
    """Steps a round, by those of one: a few that are missing were skipped by a GradScaler."""
    if taken >= 2 * guess or (not taken and guess > 1):
        return taken
    return 1 if 2 * taken <= guess else guess


def _step(scheduler: LRScheduler, times: int) -> None:
    for _ in range(times):
        scheduler.step()


class GradientWatch:
    """The gradients with which optimizers step, for contributions that are gradients (H = 1).

    Read just before the step, so clipping and unscaling count; after it where the step computes
    them itself, by a closure. A step that a GradScaler skips leaves zeros: this peer then
    contributes no gradient.
    """

    def __init__(
        self, optimizers: Sequence[Optimizer], layout: StateLayout, model: nn.Module
    ) -> None:
        self._layout, self._model = layout, model
        self._optimizers = optimizers
        self._gradients: dict[str, Tensor] = {}
        for optimizer in optimizers:
            if (target := hookable(optimizer)) is None:
                raise ConfigError(
                    f"{type(optimizer).__name__} has no step hooks to read gradients with",
                    where="join",
                    hint='use a torch.optim.Optimizer, or contribution = "pseudo_gradient"',
                )
            target.register_step_pre_hook(self._before_step)
            target.register_step_post_hook(self._after_step)

    def trainable(self) -> set[str]:
        """Return the names of the parameters that an optimizer steps."""
        groups = [group for optimizer in self._optimizers for group in optimizer.param_groups]
        own = {id(p) for group in groups for p in group["params"] if p.requires_grad}
        live = self._layout.tensors_of(self._model)
        return {name for name in self._layout.specs if id(live[name]) in own}

    def take(self, layout: StateLayout | None = None) -> Tensor:
        """The gradient since the last call (float32 D); zero where no step was taken."""
        layout, found = layout or self._layout, self._gradients
        self.clear()
        return layout.gather("parameter", lambda name: found.get(name, torch.zeros(1)))

    def clear(self) -> None:
        """Forget the gradients read so far."""
        self._gradients = {}

    def _before_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if not _has_closure(args, kwargs):
            self._read(optimizer)

    def _after_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if _has_closure(args, kwargs):
            self._read(optimizer)

    def _read(self, optimizer: Optimizer) -> None:
        scale = getattr(optimizer, "grad_scale", None)  # set by a GradScaler on fused optimizers
        found_inf = getattr(optimizer, "found_inf", None)
        if found_inf is not None and float(found_inf) > 0:
            return
        own = {id(p) for group in optimizer.param_groups for p in group["params"]}
        live = self._layout.tensors_of(self._model)
        for name in self._layout.specs:
            if id(live[name]) in own and (gradient := live[name].grad) is not None:
                dense = gradient.detach().to_dense().to("cpu", torch.float32, copy=True)
                self._gradients[name] = dense if scale is None else dense / float(scale)


def _has_closure(args: Any, kwargs: Any) -> bool:
    return any(callable(given) for given in (*args[1:], kwargs.get("closure")))
