"""Error feedback: add what compression dropped to the next update (Karimireddy et al. 2019).

The new residual depends on whether the round accepts the update, so it is computed in two steps.
Encoding returns a ``PendingResidual``, which is settled once the round is decided.

Shape suffix: D parameter values.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from torchbft.tensors.exact import all_finite, row_norms
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.workspace import lazy_zeros


@dataclass(frozen=True, eq=False)
class Residual:
    """The part of earlier updates that has not been sent yet. It never leaves the peer.

    Attributes:
        values_D: The residual, float32.
    """

    values_D: Tensor

    @staticmethod
    def zero(layout: StateLayout) -> Residual:
        """Return the initial residual for the parameters that ``layout`` stores."""
        return Residual(lazy_zeros(layout.parameter_count))

    def rejected(self, update_D: Tensor) -> Residual:
        """Return the residual after a rejected update. See ``PendingResidual.settled``."""
        limit = max(_norm(self.values_D), _norm(update_D))
        return _finite(_clipped(self.values_D + update_D, limit))


@dataclass(frozen=True, eq=False)
class PendingResidual:
    """The inputs of the next residual, kept until the round is decided.

    Attributes:
        before_D: The previous residual.
        update_D: The update before compression.
        sent_D: The values that the payload decodes to.
    """

    before_D: Tensor
    update_D: Tensor
    sent_D: Tensor

    def settled(self, accepted: bool, *, again: bool = False) -> Residual:
        """Return the residual for the next update.

        If the update was accepted, this is residual + update − sent. Otherwise it is
        residual + update, clipped to the larger of their two norms so that repeated rejections
        cannot make it grow. A result with NaN or Inf is reset to zero, since it would corrupt every
        later update.

        Args:
            accepted: The round aggregated the update.
            again: The work of a rejected update will be redone. Keep the previous residual, so that
                the work does not count twice.
        """
        if accepted:
            return self._accepted()
        return _finite(self.before_D) if again else Residual(self.before_D).rejected(self.update_D)

    def _accepted(self) -> Residual:
        return _finite((self.before_D + self.update_D).sub_(self.sent_D))


@dataclass(frozen=True, eq=False)
class PendingRemainder(PendingResidual):
    """The pending residual of a codec that sends few values. ``sent_D`` holds only those.

    Attributes:
        unsent_D: The next residual if the update is accepted, including the codec's decay.
    """

    unsent_D: Tensor

    def _accepted(self) -> Residual:
        is_finite = all_finite(self.sent_D)  # NaN or Inf anywhere makes every sent value NaN
        return Residual(self.unsent_D if is_finite else torch.zeros_like(self.unsent_D))


def _finite(values_D: Tensor) -> Residual:
    return Residual(values_D if all_finite(values_D) else torch.zeros_like(values_D))


def _norm(values_D: Tensor) -> float:
    if not all_finite(values_D):
        return float("nan")
    return row_norms(values_D[None])[0]


def _clipped(values_D: Tensor, limit: float) -> Tensor:
    norm = _norm(values_D)
    return values_D if norm <= limit else values_D * (limit / norm)
