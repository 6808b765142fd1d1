"""Simulate unequal steps and overlap. The harness's trainers already take their assigned steps."""

from __future__ import annotations

from random import Random

from msgspec.structs import replace

from torchbft.primitives.effects import Effect
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.ledger.assignment import Assignment, sample_count
from torchbft.protocols.round.roles.interface import StartTraining
from torchbft.sim.round.harness import FeaturePart


class AdaptiveSteps(FeaturePart):
    """Makes trainers unequally fast, and checks that each is assigned whole steps."""

    @staticmethod
    def enable(run: RunSpec, random: Random) -> RunSpec:
        """Switch ``adaptive_steps`` on."""
        return replace(run, training=replace(run.training, adaptive_steps=True))

    def disturb(self, random: Random) -> None:
        """Slow some honest trainers down. Attackers may skip their training."""
        for name in self.harness.names:
            factors = [1.0, 1.0, 1.0, 3.0] if name in self.harness.honest else [0.01, 1.0, 5.0]
            self.harness.slowness[name] = random.choice(factors)

    def on_effect(self, peer: PeerId, effect: Effect) -> bool:
        """Check an assignment."""
        if isinstance(effect, StartTraining):
            training = self.harness.run.training
            size = training.accumulate * training.batch_size
            steps, rest = divmod(sample_count(effect.assignment), size)
            if rest or not 1 <= steps <= training.inner_steps:
                self.violations.append(f"{peer} is assigned {steps} steps and {rest} samples")
        return False


class OverlapPart(FeaturePart):
    """Checks that a round has the samples with which its trainer began it ahead of time."""

    def __init__(self) -> None:
        super().__init__()
        self._promised: dict[tuple[PeerId, int], Assignment] = {}

    @staticmethod
    def enable(run: RunSpec, random: Random) -> RunSpec:
        """Switch ``overlap`` on."""
        return replace(run, training=replace(run.training, overlap=True))

    def on_effect(self, peer: PeerId, effect: Effect) -> bool:
        """Check an assignment."""
        if isinstance(effect, StartTraining):
            self._promised[peer, effect.round + 1] = effect.upcoming
            if self._promised.get((peer, effect.round), effect.assignment) != effect.assignment:
                self.violations.append(f"{peer}'s samples for round {effect.round} have changed")
        return False
