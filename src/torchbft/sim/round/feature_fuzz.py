"""Fuzz runs with optional features, whose membership changes while attackers mix their tricks.

A seed draws all that ``fuzz`` does. It also draws a set of features that the table of conflicts
allows, and lets each feature's part draw its settings, its attacks and the faults of its jobs.
The run is short, and must end once the faults have.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from contextlib import suppress
from operator import attrgetter
from random import Random

from msgspec import UNSET
from msgspec.structs import replace

from torchbft.features.credit.simulator.churn import Churn, Visit
from torchbft.primitives import formats
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.features import Feature
from torchbft.primitives.ids import PeerId
from torchbft.primitives.incentives import Credit
from torchbft.primitives.runspec import LATEST_VERSION, Member, RunSpec, new_member
from torchbft.primitives.spelling import did_you_mean
from torchbft.protocols.peer import BlockCommitted
from torchbft.protocols.round.ledger.changes import Move, Proposal, Remove
from torchbft.protocols.round.ledger.membership.votes import is_in_force
from torchbft.protocols.round.ledger.messages import ParsedTx
from torchbft.protocols.round.ledger.rules import LEDGER_PARTS
from torchbft.sim.pbft.invariants import Checker
from torchbft.sim.round.adversaries import ATTACKERS, MALFORMED
from torchbft.sim.round.fuzz import SAFETY_SECONDS, RoundFuzzer, RoundSimResult
from torchbft.sim.round.harness import (
    SIMULATOR_PARTS,
    FeaturePart,
    RoundHarness,
    admission_of,
    identity_of,
    key_of,
)
from torchbft.sim.round.invariants import RuleToleratesAttackers
from torchbft.sim.round.mutator import draw_mixed, plain_attacker
from torchbft.sim.round.start import SimulatedStart

CHANGES = (
    (),
    ("join",),
    ("rotate",),
    ("join", "leave"),
    *(("admit-attacker",), ("remove-attacker",)) * 3,
    ("admit-attacker", "remove-attacker"),
    ("remove-attacker", "join"),
)
"""Sequences of membership changes, after each of which the attackers are at most f. An attacker
that is admitted is not a founder, so that its admission can raise f."""

MOVE_SHARE, REPLACE_SHARE = 0.2, 0.3
"""The shares of the runs that allow it in which a member moves, or is lost and replaced."""

MIXED_SHARE = 0.75
"""The share of attackers that mix behaviours. The others play one attack from the start."""

TRIGGERED_SHARE = 0.7

CALM_ROUNDS = 4
"""Odd seeds have this many more rounds, and end all faults at once, to check the recovery."""

OUTNUMBERED_PERIOD = 8
OUTNUMBERED_PHASE = 6
"""In these seeds most contributors are Byzantine light members, which abuse the features' duties.
The model is then theirs, but scores and verdicts must still rest on the validators."""

START_PERIOD = 3
START_PHASE = 2
"""In these seeds the peers first agree on the initial model, if the run pins none."""

CHURN_PERIOD = 16
CHURN_PHASE = 11
"""In these seeds, ``GUESTS`` buy seats in a longer run, and then vanish, pause or leave."""
GUESTS = tuple(PeerId(f"guest{number}") for number in range(3))
CHURN_ROUNDS = 22
MEAN_VISIT_ROUNDS = 5.0

RUN_FILE_KEYS = {"audit": "audits", "rl": "rollouts"}


def fuzzable() -> dict[str, Feature]:
    """Return the features that the simulator can switch on, by name. Others are always on."""
    simulated = ((x, SIMULATOR_PARTS.part_of(x)) for x in SIMULATOR_PARTS.features())
    return {x.name: x for x, part in simulated if part.enable is not FeaturePart.enable}


def parse_features(text: str) -> tuple[str, ...]:
    """Parse ``all``, or a list of features. Raises ConfigError for an unknown one.

    Example:
        >>> parse_features("stake, audit,adaptive-steps")
        ('audits', 'adaptive_steps', 'stake')
    """
    known, words = fuzzable(), text.lower().replace("-", "_").replace(",", " ").split()
    names = [RUN_FILE_KEYS.get(word, word) for word in words]
    for name in (name for name in names or [text] if name not in (*known, "all")):
        hint = f"{did_you_mean(name, known)}use all, or some of {', '.join(known)}"
        what = f"the simulator has no feature {name[:40]!r}"
        raise ConfigError(what, where="--features", hint=hint, code="unknown-feature")
    return tuple(name for name in known if name in names or "all" in names)


def _light_majority(run: RunSpec) -> dict[PeerId, Member]:
    """Return one more light member than the run has members."""
    names = (PeerId(f"x{number}") for number in range(len(run.members) + 1))
    return {x: new_member(x, identity_of(x), key_of(x), validator=False) for x in names}


def _open_to_guests(run: RunSpec) -> RunSpec:
    assert run.stake, "stake was enabled first"
    balances = {identity_of(name).public.hex(): run.stake.minimum for name in GUESTS}
    stake = replace(run.stake, admission="stake", balances=balances)
    training = replace(run.training, rounds=CHURN_ROUNDS)
    return replace(run, stake=stake, credit=Credit(probation_rounds=1), training=training)


class _Trigger(Checker):
    """Runs an action once, at the latest when an honest peer first sends one kind of statement."""

    def __init__(self, kind: type, action: Callable[[], None]) -> None:
        super().__init__()
        self._kind, self._pending = kind, [action]

    def on_message(self, peer: PeerId, message: object) -> None:
        if isinstance(message, ParsedTx) and isinstance(message.statement, self._kind):
            self.fire()

    def fire(self) -> None:
        if self._pending:
            self._pending.pop()()


class FeatureFuzzer(RoundFuzzer):
    """The run of one seed, with some of the ``allowed`` features, under a version's rules."""

    def __init__(
        self, seed: int, peers: int, byzantine: int, allowed: Sequence[str], version: int
    ) -> None:
        self._allowed, self._version = allowed, version
        can_outnumber = "light_members" in allowed and byzantine and formats.of(version).has_juries
        self._is_outnumbered = can_outnumber and seed % OUTNUMBERED_PERIOD == OUTNUMBERED_PHASE
        can_churn = "stake" in allowed and formats.of(version).changes_members_together
        self._guests = GUESTS if can_churn and seed % CHURN_PERIOD == CHURN_PHASE else ()
        super().__init__(seed, peers, byzantine)
        self._job_faults_last = self.random.choice([0.0, 20.0, 20.0]) * (1 - seed % 2)

    def build(self, names: Sequence[PeerId], attackers: tuple[PeerId, ...]) -> RoundHarness:
        """Draw the features, the changes of membership and the attackers."""
        random, self._attackers = self.random, attackers
        changes = tuple(x for x in random.choice(CHANGES) if attackers or "attacker" not in x)
        if self._is_outnumbered:
            changes = ()
        self.parameters = dataclasses.replace(
            self.parameters,
            rounds=random.choice([5, 7, 10]) + CALM_ROUNDS * (self.seed % 2),
            version=self._version,
            changes=changes,
            stop_share=self.parameters.stop_share * (random.random() < 0.3),
        )
        late = list(attackers[-1:]) if "admit-attacker" in changes else []
        run = self._with_features(self.plain_run([name for name in names if name not in late]))
        majority = _light_majority(run) if self._is_outnumbered else {}
        if majority and run.audit:  # more than f convictions would halt the run, as they should
            run = replace(run, audit=replace(run.audit, exact=False))
            run = replace(run, stake=run.stake and replace(run.stake, silence_limit=UNSET))
        run = replace(
            run, members=tuple(sorted((*run.members, *majority.values()), key=attrgetter("name")))
        )
        if not (late or majority):
            attackers = self._draw_operations(run)
        outsiders = {
            PeerId(name): attacks
            for part in SIMULATOR_PARTS.parts(run)
            for name, attacks in part.outsiders(run).items()
        }
        joiners = [*late, *[self.joiner] * ("join" in self.parameters.changes), *outsiders]
        joiners += self._guests
        everyone = (*attackers, *(name for name, attacks in outsiders.items() if attacks))
        peers = sorted({*(PeerId(member.name) for member in run.members), *joiners})
        drawn = {
            name: draw_mixed(random, run.training.rounds, peers, everyone) for name in everyone
        }
        for name, kind in zip(attackers, self.parameters.attackers, strict=False):
            if random.random() >= MIXED_SHARE and name not in late:
                attack = sha256("sim/attack", self.seed.to_bytes(8, "big"))
                drawn[name] = kind, ATTACKERS[kind](attack, everyone)
        for name in majority:
            drawn[name] = "light majority", plain_attacker(peers, (*everyone, *majority))
        self.parameters = dataclasses.replace(
            self.parameters,
            rounds=run.training.rounds,
            attackers=tuple(f"{name}: {kind}" for name, (kind, _) in drawn.items()),
            features=tuple(name for name, one in fuzzable().items() if one.is_enabled(run)),
        )
        harness = self.harness_for(
            run,
            byzantine={name: build for name, (_, build) in drawn.items()},
            malformed=[name for name, (kind, _) in drawn.items() if kind == MALFORMED],
            joiners=joiners,
        )
        if not majority:  # no rule tolerates one
            harness.checkers.append(RuleToleratesAttackers(everyone))
        for part in harness.parts:
            part.disturb(random)
        if run.agrees_on_start and not majority and self.seed % START_PERIOD == START_PHASE:
            SimulatedStart.draw(harness, Random(f"start/{self.seed}"))
        if self._guests:
            Churn(harness, {x: Visit.draw(random, 0, MEAN_VISIT_ROUNDS) for x in self._guests})
        return harness

    def _draw_operations(self, run: RunSpec) -> tuple[PeerId, ...]:
        """Draw a move and a replacement, and return the attackers.

        A lost member counts against f, so the last attacker is honest and is lost instead.
        """
        random = Random(f"operations/{self.seed}")  # which leaves the seed's other draws alone
        changes, attackers = self.parameters.changes, self._attackers
        flags = run.format
        can_replace = flags.changes_members_together if run.stake else flags.has_replacements
        if can_replace and attackers and random.random() < REPLACE_SHARE:
            changes, attackers = ("replace",), attackers[:-1]
        if run.format.has_moves and random.random() < MOVE_SHARE:
            changes = ("move", *changes)
        self.parameters = dataclasses.replace(self.parameters, changes=changes)
        return attackers

    def _with_features(self, run: RunSpec) -> RunSpec:
        """Enable one feature, and each further one with even odds, unless it conflicts."""
        order = self.random.sample(self._allowed, len(self._allowed))
        if self._is_outnumbered:  # the committee judges updates, but not rollouts
            order = ["light_members", *(x for x in order if x not in ("light_members", "rollouts"))]
        if self._guests:
            order.sort(key=lambda name: name != "stake")
        for place, name in enumerate(order):
            if not place or self._is_outnumbered or self.random.random() < 0.5:
                wider = SIMULATOR_PARTS.part_of(fuzzable()[name]).enable(run, self.random)
                with suppress(ConfigError):
                    wider.check()
                    run = wider
        return _open_to_guests(run) if self._guests else run

    def schedule_changes(self) -> None:
        """In most runs, begin during a feature's work, which a random time rarely hits."""
        rows = (
            x for rules in LEDGER_PARTS.parts(self.harness.run) for x in rules.statements.items()
        )
        kinds = [kind for kind, row in rows if self.harness.run.format.has(row.needs)]
        if not kinds or self.random.random() >= TRIGGERED_SHARE:
            return super().schedule_changes()
        clock = self.cluster.clock
        trigger = _Trigger(self.random.choice(kinds), lambda: clock.after(0.0, self.propose_next))
        self.harness.checkers.append(trigger)
        return clock.at(1.5 * SAFETY_SECONDS, trigger.fire)

    def propose_next(self) -> None:
        """Defer a replacement, which wipes a member that may still be handling a block."""
        if self.pending_changes[:1] == ["replace"]:
            self.proposal = None
            self.cluster.clock.after(0.0, super().propose_next)
        else:
            super().propose_next()

    def change_for(self, what: str) -> Proposal:
        """Also move a member, replace the lost one, or admit or remove the last attacker."""
        if what == "move":
            movable = [x.name for x in self.harness.run.members if x.name in self.harness.honest]
            return Move(self.random.choice(movable), "moved", 1, 0)
        if what == "replace":
            change = self.harness.lose(self._attackers[-1])
            self.harness.start(self._attackers[-1])
            return change
        if what == "admit-attacker":
            return admission_of(self.harness.run, self._attackers[-1])
        return (
            Remove(self._attackers[-1]) if what == "remove-attacker" else super().change_for(what)
        )

    def on_block(self, peer: PeerId, done: BlockCommitted) -> None:
        """Also go on after a move, which has no event."""
        super().on_block(peer, done)
        if isinstance(self.proposal, Move) and is_in_force(self.harness.state, self.proposal):
            self.propose_next()

    def liveness_phase(self) -> list[str]:
        """Also end the faults of the side jobs, which may outlast those of the network.

        A halt is a failure only the second time, since its void rounds may precede the healing.
        """
        for part in self.harness.parts:
            self.cluster.clock.after(self._job_faults_last, part.heal)
        failures = super().liveness_phase()
        return super().liveness_phase() if failures and self.has_halted() else failures

    def has_halted(self) -> bool:
        """A Byzantine majority can halt alone, since a restart resets a peer's void streak."""
        if self._is_outnumbered and self.harness.halted_attackers:
            return True
        return super().has_halted()

    def restart_all(self, core: Sequence[PeerId]) -> None:
        """Also restart a Byzantine majority, which halted too. No round counts without it."""
        super().restart_all(core)
        if self._is_outnumbered:
            for name in self.harness.byzantine:
                self.cluster.crash(name)
                self.harness.start(name)

    def has_progressed(self, core: Sequence[PeerId], before: int) -> bool:
        """Return whether the run has ended at every honest peer."""
        harness = self.harness
        has_ended = {*core} <= {*harness.finished, *harness.halted, *harness.switched_off}
        return has_ended or harness.halts.ended_untrained


def run(
    seed: int, peers: int, byzantine: int, allowed: Sequence[str], version: int = LATEST_VERSION
) -> RoundSimResult:
    """Simulate one seed, like ``fuzz.run``, with some of the ``allowed`` features.

    Example:
        >>> result = run(3, 1, 0, ["credit"])
        >>> result.parameters.features, result.safety_violations, result.liveness_failures
        (('credit',), [], [])
    """
    return FeatureFuzzer(seed, peers, byzantine, allowed, version).play()
