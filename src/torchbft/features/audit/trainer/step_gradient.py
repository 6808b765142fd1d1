"""The gradient of an audited step: its digest, a copy for a dispute, and a substitute for it."""

from __future__ import annotations

from torchbft.features.audit.trainer import snapshots
from torchbft.features.audit.trainer.gathering import SnapshotCollectives, like_parameter
from torchbft.features.audit.trainer.snapshots import GRADIENT, TensorSnapshot
from torchbft.pytorch.round.state_files import TensorForm


class StepGradient:
    """What an ``AuditedRound`` knows about the gradient of its latest step.

    Args:
        collectives: Gathers the ranks' parts.
        has_several_optimizers: ``read`` is called once for each optimizer of a step.

    Attributes:
        digest: The gradient's digest, if the step is digested.
        is_kept: Copy each step's gradient, from all ranks, to ``whole``.
        substitute: A gradient that the optimizer gets instead of the computed one.
    """

    def __init__(self, collectives: SnapshotCollectives, *, has_several_optimizers: bool) -> None:
        self._collectives = collectives
        self._has_several = has_several_optimizers
        self.digest = snapshots.digest({})
        self.whole: TensorSnapshot = {}
        self.is_kept = False
        self.substitute: TensorSnapshot | None = None

    def clear(self) -> None:
        """Note a step without a gradient."""
        self.digest = snapshots.digest({})
        self.whole = {}

    def read(self, gradients: TensorSnapshot, *, is_first: bool, is_digested: bool) -> None:
        """Note the gradients of an optimizer, which ``is_first`` in its step or not. Collective."""
        # One digest covers the gradients of all optimizers, so those of the earlier ones are kept.
        if self.is_kept or (self._has_several and is_digested):
            earlier = self.whole if self._has_several and not is_first else {}
            self.whole = earlier | self._collectives.copy(gradients)
            whole = self.whole
        else:
            self.whole = {}
            whole = self._collectives.view(gradients) if is_digested else {}
        if is_digested:
            self.digest = self._collectives.decide(lambda: snapshots.digest(whole))


def gradients_of(parameters: TensorSnapshot) -> TensorSnapshot:
    """Return the gradients of those parameters that have one, as entries of a snapshot."""
    return {
        GRADIENT + name: like_parameter(parameter.grad, parameter)
        for name, parameter in parameters.items()
        if parameter.grad is not None
    }


def set_gradients(parameters: TensorSnapshot, state: TensorSnapshot) -> None:
    """Give each parameter its gradient in ``state``, or none if that does not fit it."""
    for name, parameter in parameters.items():
        parameter.grad = None
        found = state.get(GRADIENT + name)
        if found is not None and TensorForm.of(found) == TensorForm.of(parameter):
            parameter.grad = found.to(parameter.device, copy=True)
