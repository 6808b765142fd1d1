"""Run credit and stake in the simulator, with a given quality for each member's updates."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property, partial
from random import Random

from msgspec.structs import replace

from torchbft.features.credit.interface import (
    Scored,
    ScoreUpdates,
    SetStakeOrders,
    StakeOrderEnded,
)
from torchbft.features.credit.ledger.bridge import SeatClaim, sign_claim, stake_state
from torchbft.features.credit.ledger.claims import Seat, StakeOrder
from torchbft.features.credit.ledger.events import RoundRated
from torchbft.features.credit.ledger.grants import free_grants
from torchbft.features.credit.ledger.scores import MAX_CREDIT, MIN_CREDIT, normalize_gains
from torchbft.features.credit.simulator.observers import AdmissionObserver, PayObserver
from torchbft.features.scoring.ledger import MAX_SCORE
from torchbft.primitives.effects import Effect
from torchbft.primitives.ids import PeerId
from torchbft.primitives.incentives import Credit, Stake
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.ledger.changes import Admit
from torchbft.protocols.round.ledger.events import Convicted
from torchbft.protocols.round.ledger.state import LedgerState
from torchbft.sim.round.harness import FeaturePart, certificate_of, identity_of, key_of
from torchbft.sim.round.side_jobs import JobPart

SCORING_SECONDS = 0.03
NOISE = 0.2
"""A simulated score is off by up to this fraction."""
APPLICANT = "newcomer"
"""The peer of a fuzzed run that is not in the run file, and may buy a seat."""
SILENCE_LIMIT = 200.0
"""Longer than any simulated outage."""
ENDLESS_PROBATION = 1000
"""An attacker that completed its probation would count, and the attackers would exceed f."""


def application_of(run: RunSpec, name: str, address: bytes = b"") -> SeatClaim:
    """Return a simulated peer's application for a seat by stake."""
    key, identity = key_of(name), identity_of(name)
    certificate = certificate_of(run, name, key)
    admit = Admit(name, identity.public, key.public, certificate, "", 0, 1, True, False)
    return sign_claim(run.run_id, identity, address, admit)


def funds_violations(state: LedgerState, honest: Iterable[str]) -> list[str]:
    """Check that units are conserved, no amount is negative and no honest member was slashed."""
    funds, found = stake_state(state).funds, []
    if funds.total != funds.issued:
        found.append(f"the accounts hold {funds.total} units, but {funds.issued} were issued")
    lots = (lot.amount for x in funds.accounts for lot in (*x.escrow, *x.unbonding))
    if min(funds.pool, funds.burned, *lots, *(min(x.balance, x.stake) for x in funds.accounts)) < 0:
        found.append("an amount is negative")
    if free_grants(state) < 0:
        found.append("more seats are granted than the run has grants")
    slashed = {account.identity for account in funds.accounts if account.slashed}
    names = {member.name for member in state.members if member.identity in slashed}
    return found + [f"{name} is honest but was slashed" for name in names.intersection(honest)]


class Scores(JobPart):
    """Scores the updates, and checks that their credit lies within the honest scores.

    Args:
        quality: Takes an author and a round, and returns by how much that update lowers the loss.

    Attributes:
        mute: The peers whose scoring never finishes.
        colluding: The peers that give attackers the highest score, and the others the lowest.
    """

    def __init__(self, quality: Callable[[str, int], float] = lambda author, number: 1.0) -> None:
        super().__init__()
        self.quality = quality
        self.mute: set[str] = set()
        self.colluding: set[str] = set()
        self._honest_scores: dict[tuple[int, str], list[int]] = {}

    @staticmethod
    def enable(run: RunSpec, random: Random) -> RunSpec:
        """Draw the length of a probation."""
        return replace(run, credit=run.credit or Credit(probation_rounds=random.choice([1, 2])))

    def disturb(self, random: Random) -> None:
        """Let attackers send useless or harmful updates, and score falsely or not at all."""
        super().disturb(random)
        worth: dict[str, float] = {
            name: random.choice([1.0, 0.0, -1.0]) for name in self.harness.byzantine
        }
        self.quality = lambda author, number: worth.get(author, 1.0)
        for name in self.harness.byzantine:
            random.choice([self.mute, self.colluding, self.colluding, set()]).add(name)

    def on_effect(self, peer: PeerId, effect: Effect) -> bool:
        """Start to score a round."""
        if isinstance(effect, ScoreUpdates) and peer not in self.mute:
            done = partial(self._finish, peer, effect)
            self.run_job(peer, "score", SCORING_SECONDS, done, Scored(effect.round, None))
        return isinstance(effect, ScoreUpdates)

    def score(self, peer: PeerId, effect: ScoreUpdates) -> tuple[int, ...] | None:
        """Return a peer's scores for a round."""
        harness, authors = self.harness, [item.author for item in effect.updates]
        if peer in self.colluding:
            return tuple(-MAX_SCORE if x in harness.honest else MAX_SCORE for x in authors)
        noise = partial(harness.random.uniform, 1 - NOISE, 1 + NOISE)
        gains, reference = (
            [self.quality(item.author, effect.round) * noise() for item in items]
            for items in (effect.updates, effect.reference)
        )
        return normalize_gains(gains, reference)

    def _finish(self, peer: PeerId, effect: ScoreUpdates) -> None:
        scores = self.score(peer, effect)
        if scores is not None and peer in self.harness.honest:
            for item, score in zip(effect.updates, scores, strict=True):
                self._honest_scores.setdefault((effect.round, item.author), []).append(score)
        self.harness.cluster.feed(peer, Scored(effect.round, scores))

    def on_block(self, events: Sequence[object], state: LedgerState) -> None:
        """Check the credits of each rated round."""
        for rated in (event for event in events if isinstance(event, RoundRated)):
            for name, credit in rated.credits:
                scores = self._honest_scores.get((rated.round, name), ())
                worth = [min(x, MAX_CREDIT) * (x >= MIN_CREDIT) for x in scores]
                is_worker = bool(self.harness.run.rl)  # which earns for its batches too
                most = math.inf if is_worker else max(worth, default=0)
                if not min(worth, default=0) <= credit <= most:
                    what = f"{name}'s credit for round {rated.round}, {credit}, is outside {worth}"
                    self.violations.append(what)


class Stakes(FeaturePart):
    """Gives the peers their operators' orders, and checks the accounts after every block.

    Attributes:
        rejected: Why each order that failed was dropped.
    """

    def __init__(self) -> None:
        super().__init__()
        self.rejected: dict[StakeOrder, str] = {}
        self._convicted: set[PeerId] = set()

    @staticmethod
    def enable(run: RunSpec, random: Random) -> RunSpec:
        """Draw the settings. Most runs admit ``APPLICANT``, by stake or on a grant."""
        stake = Stake(unbonding_rounds=random.choice([5, 32]))
        if run.format.slashes_silence and run.is_exact:
            stake = replace(stake, silence_limit=SILENCE_LIMIT)
        if random.random() < 0.3:
            return replace(Scores.enable(run, random), stake=stake)
        balances = {identity_of(APPLICANT).public.hex(): stake.minimum}
        stake = replace(stake, admission="stake", balances=balances)
        if run.format.has_grants and run.audit and random.random() < 0.5:
            stake = replace(stake, balances={}, grants=1)
        if random.random() < 0.4:
            return replace(Scores.enable(run, random), stake=replace(stake, probation_limit=8))
        stake = replace(stake, probation_limit=2 * ENDLESS_PROBATION)
        return replace(run, stake=stake, credit=Credit(probation_rounds=ENDLESS_PROBATION))

    @staticmethod
    def outsiders(run: RunSpec) -> dict[str, bool]:
        """``APPLICANT`` may buy a seat, and attacks if its probation never ends."""
        if not (run.stake and run.stake.admission == "stake" and run.scoring):
            return {}
        return {APPLICANT: run.scoring.probation_rounds == ENDLESS_PROBATION}

    def disturb(self, random: Random) -> None:
        """Let an operator relay the application, and others change their stake or leave."""
        harness, after = self.harness, self.harness.cluster.clock.after
        founders = [PeerId(member.name) for member in harness.run.members]
        for name in harness.names:
            if random.random() < 0.3:
                amount = random.choice([0, 10_000, 10_500])
                after(random.uniform(2.0, 20.0), partial(self.order, name, amount))
        if APPLICANT in harness.names:
            seat = Seat(application_of(harness.run, APPLICANT), sponsored=False)
            for name in random.sample(founders, min(2, len(founders))):
                after(random.uniform(0.0, 2.0), partial(self.order, name, seat))

    @cached_property
    def pay(self) -> PayObserver:
        """Checks the rewards."""
        return PayObserver(self.harness.run, self.harness.genesis)

    @cached_property
    def admission(self) -> AdmissionObserver:
        """Checks when ``APPLICANT`` comes to count."""
        return AdmissionObserver(self.harness.run, APPLICANT)

    def order(self, name: PeerId, *orders: StakeOrder) -> None:
        """Make these the open orders of a peer's operator."""
        self.harness.cluster.feed(name, SetStakeOrders(orders))

    def on_effect(self, peer: PeerId, effect: Effect) -> bool:
        """Record why an order failed."""
        if isinstance(effect, StakeOrderEnded) and effect.error:
            self.rejected[effect.order] = effect.error
        return isinstance(effect, StakeOrderEnded)

    def on_block(self, events: Sequence[object], state: LedgerState) -> None:
        """Check the accounts."""
        # HonestAreNotNamed checks the convictions themselves.
        self._convicted.update(event.peer for event in events if isinstance(event, Convicted))
        found = funds_violations(state, {*self.harness.honest} - self._convicted)
        found += self.pay.violations(events, state)
        found += self.admission.violations(events, state)
        self.violations += [text for text in found if text not in self.violations]
