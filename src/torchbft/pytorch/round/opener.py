"""Open the first round for a loop that begins to train without asking for one."""

from __future__ import annotations

from collections.abc import Callable

from torch import nn

from torchbft.pytorch.round.activity import TrainingObserver
from torchbft.pytorch.round.cycle import RoundCycle


class RoundOpener(TrainingObserver):
    """Opens the first round when a loop starts to train without ``Swarm.begin``.

    A forward pass alone may be a shape check before ``random_split``, so the round's generators
    stay in place only once a backward pass follows.
    """

    cycle: RoundCycle

    def __init__(
        self, open_round: Callable[[], bool], model: nn.Module, warn: Callable[[str], None]
    ) -> None:
        self._open = open_round
        self._model = model
        self._warn = warn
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
        """Open the round, and warn if the loop never counts its steps."""
        self._training = True
        self.stepped = True
        known = self.cycle.position.state.inner_step
        self._open()
        self.cycle.randomness.resume()
        if self.cycle.position.state.inner_step != known:
            self._model.zero_grad()  # they belong to the weights that were just replaced
        self._steps += 1
        # A loop may have several optimizers.
        if self._steps == self.cycle.position.round_batches + 2:
            self._warn(
                "the optimizer keeps stepping, but nothing is exchanged and these steps will be"
                " discarded; call swarm.step() after each optimizer step, or loop over"
                " swarm.batches()"
            )
