"""Simulate light members, and validators that offer them false aggregates."""

from __future__ import annotations

from collections import Counter
from random import Random

from msgspec.structs import replace

from torchbft.features.credit.ledger.queries import scoring_of
from torchbft.features.screening.ledger.transition import open_screening
from torchbft.primitives.effects import Effect
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec, new_member
from torchbft.protocols.round.ledger.rules import is_light
from torchbft.protocols.round.roles.interface import Advance, FetchAggregate, FetchPayload
from torchbft.sim.round.harness import FeaturePart, identity_of, key_of
from torchbft.sim.round.model import aggregate_root

LIGHT_FOUNDERS = ("w0", "w1")


class LightMembers(FeaturePart):
    """Fetches aggregates, and checks that light members get the true ones and need no payloads.

    Attributes:
        applied: How many aggregates each honest light member has applied.
    """

    def __init__(self) -> None:
        super().__init__()
        self.applied: Counter[str] = Counter()
        self._fetching: dict[tuple[PeerId, bytes], FetchAggregate] = {}

    @staticmethod
    def enable(run: RunSpec, random: Random) -> RunSpec:
        """Round the aggregates, and add honest founders that do not vote."""
        names = LIGHT_FOUNDERS[: random.choice([1, 2])]
        added = (new_member(x, identity_of(x), key_of(x), validator=False) for x in names)
        members = tuple(sorted((*run.members, *added), key=lambda member: member.name))
        return replace(run, members=members, aggregation=replace(run.aggregation, aggregate_bits=4))

    def disturb(self, random: Random) -> None:
        """Let the attackers agree on a false aggregate."""
        forges = random.random() < 0.7
        for name in self.harness.byzantine:
            self.harness.models[name].forges_aggregates = forges

    def on_effect(self, peer: PeerId, effect: Effect) -> bool:
        """Carry out a download of an aggregate, and check what an honest peer fetches and uses."""
        if isinstance(effect, FetchAggregate):
            self._fetch(peer, effect)
        elif isinstance(effect, Advance) and effect.aggregate and peer in self.harness.honest:
            self.applied[peer] += 1
            if effect.aggregate != aggregate_root(effect):
                self.violations.append(f"{peer} applies a false aggregate of round {effect.round}")
        elif isinstance(effect, FetchPayload) and peer in self.harness.honest:
            self._check_fetch(peer, effect)
        return isinstance(effect, FetchAggregate)

    def on_stored(self, peer: PeerId, root: bytes) -> bool:
        """Take an aggregate."""
        if (wanted := self._fetching.pop((peer, root), None)) is not None:
            self.harness.models[peer].store_aggregate(wanted.round, root, wanted.length)
        return wanted is not None

    def _fetch(self, peer: PeerId, effect: FetchAggregate) -> None:
        plane, model = self.harness.plane, self.harness.models[peer]
        self._fetching[peer, effect.root] = effect
        if plane.has(peer, effect.root):
            self.on_stored(peer, effect.root)
        else:
            place = effect.root, effect.length, effect.holders
            plane.fetch(peer, *place, lambda: model.number < effect.round)

    def _check_fetch(self, peer: PeerId, effect: FetchPayload) -> None:
        state = self.harness.application(peer).state
        if (found := open_screening(state)) is not None and peer in found[0].judges:
            return  # without a committee, light members judge
        known, scoring = state.round_of(effect.round), scoring_of(state, effect.round)
        is_scored = (
            scoring is not None and peer in scoring.scorers and effect.author in scoring.authors
        )
        if known is not None and is_light(state, known, peer) and not is_scored:
            self.violations.append(f"the light member {peer} fetches {effect.author}'s payload")
