"""Choose the tensors of a member's update, and mark the parts that its steps did not use."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import compress

from torch import Tensor
from torch.optim import Optimizer

from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.round.edits import EditWatch
from torchbft.pytorch.round.gradients import GradientWatch
from torchbft.pytorch.round.model_sync import ModelSync, Origin
from torchbft.pytorch.round.optimizers.weight_copies import WeightCopies
from torchbft.pytorch.round.parameter_use import ParameterUse
from torchbft.pytorch.round.step_hooks import StepHooks
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.tensors.layout import StateLayout


class SentTensors:
    """Watches a round's steps, and then selects what its update contains.

    Args:
        run: The run's settings.
        layout: The tensors of the state before round 0.
        sync: Reads the model.
        optimizers: The inner optimizers.
        hooks: Runs the watchers in their steps.
        copies: The optimizers' copies of the weights.
        gradients: In a run that sends gradients, their source.
        ranks: The member's processes.

    Attributes:
        layout: The tensors of the latest update.
        edits: Finds the weights that the script changes between steps, if the run marks them.
    """

    def __init__(
        self,
        run: RunSpec,
        layout: StateLayout,
        sync: ModelSync,
        optimizers: Sequence[Optimizer],
        hooks: StepHooks,
        copies: WeightCopies,
        gradients: GradientWatch | None,
        ranks: Ranks,
    ) -> None:
        self.layout = layout
        self._sync = sync
        self._gradients = gradients
        self._ranks = ranks
        self._use: ParameterUse | None = None
        if run.format.has_marks and not run.is_gossip:
            mirrors = copies.mirrors
            self._use = ParameterUse(optimizers, hooks, mirrors, reads_gradients=not run.audit)
        self.edits: EditWatch | None = None
        # An audit repeats the marks from one step, and master weights are copied after every step.
        can_tell_edits = not (run.audit or copies.mirrors or gradients)
        if run.format.marks_edits and self._use is not None and can_tell_edits:
            self.edits = EditWatch(optimizers, hooks, ranks)

    def live(self) -> dict[str, Tensor]:
        """Return the model's own tensors."""
        return self._sync.live(self.layout)

    def watch_use(self) -> None:
        """Begin to record which parameters get a gradient."""
        if self._use is not None:
            self._use.begin(self.layout, self.live())

    def watch_edits(self) -> None:
        """Begin to look for edits, from the weights that the model holds."""
        if self.edits is not None:
            self.edits.begin(self.live())

    def select(self, origin: Origin, edited: set[str], residuals: Mapping[str, Tensor]) -> None:
        """Set ``layout`` to the tensors of the update that began at ``origin``.

        Args:
            origin: The weights that the round's steps started from.
            edited: What ``edits`` has found.
            residuals: The residuals that must be sent even if their tensors did not change.
        """
        layout = origin.state.layout
        live = self.live()
        if layout.format.has_partial_updates:
            names = self._changed(origin)
            if self._gradients is not None:
                buffers = {name for name in names if layout.specs[name].kind != "parameter"}
                names = buffers | self._gradients.trainable()
            else:
                names |= {name for name in residuals if live[name].requires_grad}
            layout = layout.select(names)
        if self._use is not None and self._gradients is None:
            layout = self._use.mark(layout, origin, live, self._ranks, edited)
        self.layout = layout

    def _changed(self, origin: Origin) -> set[str]:
        """Return the tensors that have changed on any rank."""
        names = origin.state.layout.specs
        changed_here = self._sync.changed(origin)
        return set(compress(names, self._ranks.any([name in changed_here for name in names])))
