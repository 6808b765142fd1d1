"""Simulate short rounds. The harness's trainers already send their steps when they are stopped."""

from __future__ import annotations

from random import Random

from msgspec.structs import replace

from torchbft.primitives.effects import Effect
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.roles.interface import Advance
from torchbft.sim.round.harness import FeaturePart


class ShortRounds(FeaturePart):
    """Makes trainers unequally fast, and checks that honest peers weigh each update alike."""

    def __init__(self) -> None:
        super().__init__()
        self._steps: dict[int, tuple[tuple[str, int], ...]] = {}

    @staticmethod
    def enable(run: RunSpec, random: Random) -> RunSpec:
        """Switch ``short_rounds`` on."""
        return replace(run, training=replace(run.training, short_rounds=True))

    def disturb(self, random: Random) -> None:
        """Slow some trainers down."""
        for name in self.harness.names:
            self.harness.slowness.setdefault(name, random.choice([1.0, 1.0, 1.0, 5.0]))

    def on_effect(self, peer: PeerId, effect: Effect) -> bool:
        """Check the steps with which a round is aggregated."""
        if isinstance(effect, Advance) and peer in self.harness.honest:
            full = self.harness.run.training.inner_steps
            is_shared = self._steps.setdefault(effect.round, effect.steps) == effect.steps
            if not is_shared or not all(1 <= count <= full for _, count in effect.steps):
                self.violations.append(f"{peer} weighs round {effect.round} by {effect.steps}")
        return False
