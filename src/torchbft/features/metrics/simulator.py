"""Share metrics in the simulator, where attackers forge, inflate and equivocate on theirs."""

from __future__ import annotations

from collections import defaultdict
from random import Random

from msgspec.structs import replace

from torchbft.features.metrics.interface import Reports, signed
from torchbft.features.metrics.role import StoreRecord
from torchbft.primitives.effects import Effect, Received
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import Metrics, RunSpec
from torchbft.primitives.site_metrics import MAX_VALUE, RoundMetrics, SiteReport, add_record
from torchbft.primitives.wire import encode
from torchbft.protocols.peer import ROUND
from torchbft.protocols.round.roles.interface import MetricsReported, RootAgreed
from torchbft.sim.round.harness import FeaturePart, key_of

EVALUATION_SECONDS = 0.05


class SimulatedSites(FeaturePart):
    """Evaluates each signed model, and checks what the honest peers make of the reports.

    Attributes:
        views: Each honest peer's metrics by round.
    """

    def __init__(self) -> None:
        super().__init__()
        self.views: defaultdict[PeerId, dict[int, RoundMetrics]] = defaultdict(dict)
        self._losses: defaultdict[int, dict[str, float]] = defaultdict(dict)
        self._random = Random(0)

    @staticmethod
    def enable(run: RunSpec, random: Random) -> RunSpec:
        """Add the table."""
        return replace(run, metrics=Metrics())

    def disturb(self, random: Random) -> None:
        """Draw the values."""
        self._random = Random(random.random())

    def on_effect(self, peer: PeerId, effect: Effect) -> bool:
        """Evaluate a new model, or check a record that an honest peer stores."""
        is_honest = peer in self.harness.honest
        if isinstance(effect, RootAgreed) and effect.on_ledger:
            (self._evaluate if is_honest else self._attack)(peer, effect.round)
        if isinstance(effect, StoreRecord) and is_honest:
            add_record(self.views[peer], effect.record)
            self._check(peer, self.views[peer][effect.record.round])
        return isinstance(effect, StoreRecord)

    def _evaluate(self, peer: PeerId, number: int) -> None:
        loss = self._losses[number].setdefault(peer, 1.0 + self._random.random())
        measured = MetricsReported(number, {"loss": loss}, self._random.choice([0, 30, 20_000]))
        self.harness.cluster.feed(peer, measured, EVALUATION_SECONDS)

    def _attack(self, attacker: PeerId, number: int) -> None:
        """Send each peer another extreme value, as this site and in the name of an honest one."""
        harness = self.harness
        for victim in harness.honest:
            values = {"loss": self._random.choice([-MAX_VALUE, 0.0, MAX_VALUE, None])}
            sites = attacker, self._random.choice(harness.honest)
            drafts = (SiteReport(number, site, values, 2**62) for site in sites)
            reports = tuple(signed(x, harness.run.run_id, key_of(attacker)) for x in drafts)
            harness.cluster.feed(victim, Received(attacker, ROUND + encode(Reports(reports))))

    def _check(self, peer: PeerId, seen: RoundMetrics) -> None:
        harness, honest = self.harness, self._losses[seen.round]
        for site, values in seen.sites.items():
            if site in harness.honest and values != {"loss": honest.get(site)}:
                self.violations.append(f"{peer} holds forged metrics of {site}: {values}")
        if len(harness.byzantine.keys() & {*seen.counted}) > seen.f:
            return
        for name, value in seen.summary.items():
            if not (honest and min(honest.values()) <= value <= max(honest.values())):
                what = f"the {name} of round {seen.round} is outside the honest range"
                self.violations.append(f"at {peer}, {what}: {value}")
