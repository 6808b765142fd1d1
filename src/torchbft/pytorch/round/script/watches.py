"""Notice what a script does that the run would silently undo or miscount."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from torchbft.primitives.configuration import accept_hint, is_accepted
from torchbft.primitives.errors import MisuseError
from torchbft.pytorch.round.model_sync import checksum
from torchbft.pytorch.round.optimizers.optimizer_state import hookable, optimizer_chain
from torchbft.pytorch.round.optimizers.weight_copies import has_modes
from torchbft.pytorch.round.step_hooks import Stage, StepHooks
from torchbft.tensors.dtensors import reshard

Warn = Callable[[str], None]

EDITS = "edits"
"""The name under which a user accepts that changes to the weights between rounds are lost."""


class WeightWatch:
    """Notices trainable weights that the script writes while no round is open."""

    def __init__(self, model: nn.Module, optimizers: Sequence[Optimizer]) -> None:
        self._model = model
        # ``train()`` and ``eval()`` of a schedule-free optimizer write the weights.
        self._has_modes = any(has_modes(x) for outer in optimizers for x in optimizer_chain(outer))
        self._checksums: dict[str, tuple[torch.dtype, int]] = {}

    def note(self) -> None:
        """Remember the weights."""
        reshard(self._model)  # after a forward pass, FSDP2 may hold the whole parameters
        trained = ((name, x) for name, x in self._model.named_parameters() if x.requires_grad)
        # A forward pass clips these embeddings, and does so again in the next round.
        tables = (x for x in self._model.modules() if isinstance(x, nn.Embedding | nn.EmbeddingBag))
        clipped = {table.weight for table in tables if table.max_norm is not None}
        self._checksums = {name: (x.dtype, checksum(x)) for name, x in trained if x not in clipped}

    def take_changed(self) -> str:
        """Return one that has changed since ``note``, other than by a cast, and forget them."""
        before = self._checksums
        self._checksums = {}
        if not before:
            return ""
        reshard(self._model)
        for name, tensor in self._model.named_parameters():
            dtype, noted = before.get(name, (None, 0))
            if tensor.dtype == dtype and checksum(tensor) != noted:
                return name
        return ""

    def check(self, when: str) -> None:
        """Raise MisuseError if they have changed since ``note``."""
        if (name := self.take_changed()) and not (self._has_modes or is_accepted(EDITS)):
            raise MisuseError(
                f"the script changed {name!r} {when}, but every round starts from the agreed model,"
                " so that would be lost",
                where="model",
                hint="to prune or clip weights, do it in the loop after optimizer.step(), at every"
                " member. To go back to an earlier round, use torchbft continue --round. If an"
                " evaluation changes them, evaluate a copy of the model. If a layer only clips its"
                f" own weights, {accept_hint(EDITS)}",
                code="weights-between-rounds",
            )


class StepWatch:
    """Counts the batches after which an optimizer really stepped.

    Attributes:
        has_stepped: One has since the last ``end_batch``.
        count: The steps of this session.
    """

    def __init__(self, optimizers: Sequence[Optimizer], warn: Warn, hooks: StepHooks) -> None:
        self._warn = warn
        for target in map(hookable, optimizers):
            if target is not None:
                hooks.after_step(Stage.STEP_COUNT, target, self._after_step)
        self.has_stepped = False
        self.count = 0
        self._batches = 0
        self._gaps: list[int] = []
        """For each step of the round, the batches since the step before."""
        self._has_differed = False

    def _after_step(self, *_: object) -> None:
        self.has_stepped = True
        self.count += 1

    def begin_round(self) -> None:
        """Forget the steps of a round that was given up, or of a discarded head start."""
        self._gaps = []

    def end_batch(self) -> None:
        """Count the batch's step, if it had one."""
        self._batches += 1
        if self.has_stepped:
            self._gaps.append(self._batches)
            self._batches = 0
        self.has_stepped = False

    def end_round(self, batches: int, accumulate: int) -> None:
        """Warn if two rounds in a row had other steps. A loop or a GradScaler may skip a few."""
        steps = len(self._gaps)
        expected = batches // accumulate
        is_regular = len(set(self._gaps)) == 1
        differs = steps not in (0, expected) and (is_regular or 3 * steps < expected)
        if differs and self._has_differed:
            self._warn(
                f"the loop takes {steps} optimizer steps in a round, but the run has {expected},"
                f" each of {accumulate} batch(es). If it accumulates gradients, create the run with"
                f" torchbft init --accumulate {max(round(batches / steps), 1)}"
            )
        self._has_differed = differs


_TAKE_THE_STEP = (
    "loop with `for step in swarm.steps()`, or compute the rate from"
    " `swarm.inner_step + swarm.batch_index // accumulate`"
)


MAX_LAG = 0.2
"""The share of a run by which a schedule may be behind."""


class RateWatch:
    """Watches a learning rate that the script sets by hand, from a counter of its own.

    The counter is taken to be right whenever the script reads the run's step. After a restart it
    starts over, and so does the schedule, which is an error. It also runs on in a void round, and
    misses skipped steps. Other members can cause those, so they get a warning, until this member is
    so slow that its schedule is far behind.

    Args:
        optimizers: Those whose rates no known scheduler sets.
        batches: The batches of the whole run.
        warn: Logs a message once.
    """

    def __init__(self, optimizers: Sequence[Optimizer], batches: int, warn: Warn) -> None:
        self._max_lag = MAX_LAG * batches
        self._optimizers = optimizers
        self._warn = warn
        self._rates: list[object] | None = None
        self._is_set_by_hand = False
        self._counted = 0
        """The batches that the script's own counter has seen."""
        self._has_started_over = False

    def note_read(self, position: int) -> None:
        """Note that the script has learned the run's position, in batches."""
        self._counted = position
        self._has_started_over = False

    def end_batches(self, position: int, count: int, *, begins_round: bool) -> None:
        """Count batches that began at a position of the run.

        Raises:
            MisuseError: The counter has started over or is far behind, and the rate changes within
                a round. A change between rounds may follow the round's number, and is no error.
        """
        if self._counted == 0 < position:
            self._has_started_over = True
        groups = (group for optimizer in self._optimizers for group in optimizer.param_groups)
        rates = [_rate_mark(group.get("lr")) for group in groups]
        if self._rates is not None and len(rates) == len(self._rates) and rates != self._rates:
            self._is_set_by_hand = True
            if self._has_started_over and not begins_round:
                raise MisuseError(
                    "this member joined a run in progress, but the script sets the learning rate"
                    " without the run's step, so its schedule has started over",
                    where="learning rate",
                    hint=f"pass the scheduler to join. For a rate by hand, {_TAKE_THE_STEP}",
                    code="schedule-started-over",
                )
            if position - self._counted > self._max_lag and not begins_round:
                raise MisuseError(
                    "this member has skipped steps because it is slow or was away, but the script"
                    " sets the learning rate without the run's step, so its schedule is far behind",
                    where="learning rate",
                    hint=f"pass the scheduler to join. For a rate by hand, {_TAKE_THE_STEP}",
                    code="schedule-behind",
                )
        self._rates = rates
        if self._is_set_by_hand and self._counted != position:
            self._warn(
                "the script sets the learning rate by hand, but its own count of steps no longer"
                " matches the run's, as happens after a restart, a void round or skipped steps."
                f" To correct that, {_TAKE_THE_STEP}"
            )
        self._counted += count


def _rate_mark(rate: object) -> object:
    """Reading a tensor's value would wait for its device."""
    return (id(rate), rate._version) if isinstance(rate, Tensor) else rate
