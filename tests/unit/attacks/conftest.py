"""A simulated run in which some peers run a protocol attack, with all checkers attached."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from torchbft import attacks
from torchbft.attacks.protocol.agent import Agent
from torchbft.primitives.ids import PeerId
from torchbft.sim.round.adversaries import BuildMachine, from_agent
from torchbft.sim.round.harness import RoundHarness, simulated_run
from torchbft.sim.runtime.network import NetworkConditions


class Attacked(RoundHarness):
    """A harness on a fast network in which some peers attack."""

    def __init__(
        self, names: list[str], rounds: int, byzantine: dict[PeerId, BuildMachine]
    ) -> None:
        conditions = NetworkConditions(latency=0.005, jitter=0.002)
        super().__init__(
            simulated_run(names, rounds=rounds), byzantine=byzantine, conditions=conditions
        )

    @property
    def named(self) -> dict[PeerId, set[str]]:
        return self.accusations.named

    @property
    def suspected(self) -> dict[PeerId, set[str]]:
        return self.accusations.suspected

    def run_to_end(self, seconds: float = 400.0) -> bool:
        """Run until every honest peer has finished or halted, and return whether all did."""
        self.start()
        return self.cluster.run(
            seconds, lambda: all(n in self.finished or n in self.halted for n in self.honest)
        )


@pytest.fixture
def attacked_run() -> Callable[..., Attacked]:
    def make(
        attack: str = "",
        *,
        rounds: int = 6,
        peers: int = 7,
        byzantine: tuple[str, ...] = ("peer-2", "peer-5"),
        strength: float | None = None,
    ) -> Attacked:
        names = [f"peer-{i}" for i in range(peers)]
        if not attack:
            return Attacked(names, rounds, {})
        kind = attacks.get(attack)
        assert issubclass(kind, Agent)
        attackers = tuple(PeerId(name) for name in byzantine)
        build = from_agent(kind, strength)(b"t" * 32, attackers)
        return Attacked(names, rounds, dict.fromkeys(attackers, build))

    return make
