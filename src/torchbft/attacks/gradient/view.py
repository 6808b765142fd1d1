"""What a liar sees when it forges an update, and the base of the attacks that do so.

Shapes: N honest peers, D parameters, T earlier rounds. All tensors float32, on one device;
random numbers are drawn on the CPU, so that they are the same for each.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import ClassVar

import torch
from torch import Tensor

from torchbft.attacks.declaration import Attack, Kind, Knowledge
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import PreconditionError
from torchbft.tensors.aggregation import Rule, get

KnownRule = Callable[[Tensor], Tensor]
"""The swarm's rule as a liar may run it: updates (n, D) -> aggregate (D)."""


@dataclass(frozen=True)
class VectorView:
    """One round through a liar's eyes. Attacks never change its tensors."""

    own_D: Tensor
    """The update that this peer would send if it were honest."""
    honest_ND: Tensor | None = None
    """The honest updates of this round (from the oracle), rows in order of peer id."""
    aggregate_history: Sequence[Tensor] = ()
    """Aggregates (D each) of earlier rounds, oldest first."""
    n: int = 1
    f: int = 0
    round: int = 0
    seed: bytes = field(default=b"", repr=False)
    rule: KnownRule | None = None
    """A function of all updates, or a rule of ``robust`` or its name, which is told f."""

    def __post_init__(self) -> None:
        if self.rule is not None and self.honest_ND is not None and len(self.honest_ND) > self.n:
            raise PreconditionError(
                f"honest_ND has {len(self.honest_ND)} updates, which is more than n={self.n}",
                code="invalid-attack-view",
                where="VectorView",
                hint="pass n and f: without attackers, a search against the rule has no effect",
            )
        if isinstance(self.rule, Rule | str):
            object.__setattr__(self, "rule", partial(get(self.rule), f=self.f, mode="fast"))

    def generator(self, purpose: str) -> torch.Generator:
        """Randomness of this liar, round and purpose: the same in every repetition."""
        digest = sha256(f"attack/{purpose}", self.seed, self.round.to_bytes(8, "big"))
        return torch.Generator().manual_seed(int.from_bytes(digest[:8], "big") >> 1)


class VectorAttack(Attack):
    """Changes a contribution's values; the protocol itself is followed.

    strength: see the attack; ``None`` takes its default. knowledge: at most what the attack can
    use; with less it falls back from the honest mean to the last aggregate to its own update. One
    that could then only be honest refuses so little; it is honest while its view holds nothing
    more, as with ``history`` in the first round.
    """

    kind: ClassVar[Kind] = "vector"
    most_knowledge: ClassVar[Knowledge]
    least_knowledge: ClassVar[Knowledge] = Knowledge.OWN

    def __init__(
        self, strength: float | None = None, *, knowledge: Knowledge | str | None = None
    ) -> None:
        self.strength = self.default_strength if strength is None else float(strength)
        levels = list(Knowledge)
        if knowledge is not None and knowledge not in levels:
            raise PreconditionError(
                f"knowledge must be one of {', '.join(levels)}, got {knowledge!r}",
                code="unknown-knowledge",
            )
        self.knowledge = self.most_knowledge if knowledge is None else Knowledge(knowledge)
        if levels.index(self.knowledge) > levels.index(self.most_knowledge):
            raise PreconditionError(
                f"{self.name} uses at most knowledge '{self.most_knowledge}', got '{knowledge}'",
                code="unused-knowledge",
            )
        if levels.index(self.knowledge) < levels.index(self.least_knowledge):
            raise PreconditionError(
                f"{self.name} would send an honest update with knowledge '{knowledge}'",
                code="insufficient-knowledge",
                hint=f"it needs '{self.least_knowledge}'; sign_flip and ipm work at any level",
            )

    def batch(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """The batch that the liar trains on in the place of (x, y); unchanged by default."""
        return x, y

    def forge(self, view: VectorView) -> Tensor:
        """The update (float32 D) to send in the place of ``view.own_D``."""
        raise NotImplementedError

    def reference_D(self, view: VectorView) -> Tensor:
        """Best estimate of the honest mean that this liar's knowledge allows (float32 D)."""
        if self.knowledge is Knowledge.OMNISCIENT and view.honest_ND is not None:
            return view.honest_ND.mean(dim=0)
        if self.knowledge is not Knowledge.OWN and view.aggregate_history:
            return view.aggregate_history[-1]
        return view.own_D

    def rows_ND(self, view: VectorView) -> Tensor | None:
        """Several updates that tell how honest ones spread, as far as this liar knows: this
        round's, or the aggregates of earlier rounds (float32 N, D); None if it knows neither."""
        if self.knowledge is Knowledge.OMNISCIENT and view.honest_ND is not None:
            return view.honest_ND
        if self.knowledge is not Knowledge.OWN and view.aggregate_history:
            return torch.stack(list(view.aggregate_history))
        return None
