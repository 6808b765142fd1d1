"""Open the first round for a loop that begins to train without asking for one."""

from __future__ import annotations

from collections.abc import Callable

from torch import nn

from torchbft.primitives.errors import MisuseError
from torchbft.pytorch.round.activity import TrainingObserver
from torchbft.pytorch.round.cycle import RoundCycle

WARM_UP_STEPS = 16
"""So many steps more than a round has may precede the loop, for example to compile it."""


def uncounted_steps_error() -> MisuseError:
    """Return the error for a script that trains outside any of torchbft's loops."""
    return MisuseError(
        "the optimizer steps, but nothing is exchanged, so this member trains alone",
        where="optimizer.step",
        hint="call swarm.step() after each optimizer step, or loop over swarm.batches()",
        code="steps-not-counted",
    )


class RoundOpener(TrainingObserver):
    """Opens the first round when a loop starts to train without ``Swarm.begin``.

    A forward pass alone may be a shape check before ``random_split``, so the round's generators
    stay in place only once a backward pass follows.
    """

    cycle: RoundCycle

    def __init__(self, open_round: Callable[[], bool], model: nn.Module, optimizers: int) -> None:
        self._open = open_round
        self._model = model
        self._optimizers = optimizers
        self._steps = 0
        self._training = False
        self.stepped = False

    def before_forward(self, inputs: object) -> None:
        """Open the round, and switch to its generators."""
        self._open()
        self.cycle.randomness.resume()

    def after_forward(self) -> None:
        """Return to the script's generators, unless training has begun."""
        if not self._training:
            self.cycle.randomness.pause()

    def on_backward(self) -> None:
        """Keep the round's generators."""
        self._training = True
        self.cycle.randomness.resume()

    def before_step(self, has_closure: bool) -> None:
        """Open the round, and raise MisuseError if the loop never counts its steps."""
        self._training = True
        self.stepped = True
        known = self.cycle.position.state.inner_step
        self._open()
        self.cycle.randomness.resume()
        if self.cycle.position.state.inner_step != known:
            self._model.zero_grad()  # they belong to the weights that were just replaced
        self._steps += 1
        if self._steps > self._optimizers * (self.cycle.position.round_batches + WARM_UP_STEPS):
            raise uncounted_steps_error()
