"""Choose the Byzantine peers of a local run, and install their attack."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torchbft import attacks
from torchbft.local.swarm import InstalledAttack, LocalRun, SwarmPlan
from torchbft.primitives.console import print_status
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec

if TYPE_CHECKING:
    from torchbft.attacks.adversary import Adversary
    from torchbft.attacks.gradient.view import VectorAttack
    from torchbft.attacks.oracle import Oracle

NO_ATTACK = ("none", "")
DEMO_LEARNERS = 4


def _is_by_workers(attack: str) -> bool:
    return attack in NO_ATTACK or hasattr(attacks.get(attack), "forge_rollouts")


def demo_workers(data: str, attack: str, peers: int, given: int | None) -> int:
    """Return how many peers of a demo only generate. Attacks by learners need them to learn."""
    if given is not None:
        return given
    return max(peers - DEMO_LEARNERS, 0) if data == "rl" and _is_by_workers(attack) else 0


def suspects(plan: SwarmPlan, attack: str, byzantine: int) -> Sequence[PeerId]:
    """Return the peers among which a demo chooses its attackers.

    Raises:
        ConfigError: The attack does not fit the task.
    """
    is_supervised = plan.task != "rl" and ".py:" not in plan.task
    if is_supervised and attacks.get(attack).kind == "rollout":
        what, hint = f"{attack} attacks reinforcement learning", "add --task rl"
        raise ConfigError(what, code="unsupported-attack", where="--attack", hint=hint)
    learners = max(plan.peers - plan.workers, 0)
    wanted = plan.names[learners:] if _is_by_workers(attack) else plan.names[:learners]
    return wanted if len(wanted) >= byzantine else plan.names


def choose_attackers(names: Sequence[PeerId], byzantine: int, seed: int) -> tuple[PeerId, ...]:
    """Select ``byzantine`` of the peers by ``seed``. Raises ConfigError if there are too few."""
    if byzantine > len(names):
        what = f"must be at most --peers ({len(names)}), got {byzantine}"
        raise ConfigError(what, code="too-many-byzantine", where="--byzantine")
    # Changing this seed string would change which peers attack in every published result.
    return tuple(sorted(random.Random(f"liars/{seed}").sample(list(names), byzantine)))


def check_topology(plan: SwarmPlan, kind: str, attackers: Sequence[PeerId]) -> None:
    """Raise ConfigError unless a demo's graph can tolerate its attackers, of this attack kind."""
    if plan.gossip is None:
        if kind == "gossip":
            what, hint = "this attack works only in gossip runs", "add --topology exponential"
            raise ConfigError(what, where="--attack", code="unsupported-attack", hint=hint)
        return
    from torchbft.features.gossip.protocol.topology import build_topology

    topology = build_topology(plan.gossip, plan.names, plan.seed)
    honest = (others for name, others in topology.neighbours.items() if name not in attackers)
    try:
        topology.check_bound(max((len({*others} & {*attackers}) for others in honest), default=0))
    except ConfigError as error:
        hint = "use fewer attackers, --attack none, or a denser --topology such as exponential"
        raise ConfigError(error.what, where="--byzantine", code=error.code, hint=hint) from None


def install_attack(
    local: LocalRun,
    attack: str,
    attackers: Sequence[PeerId],
    strength: float | None,
    oracle_folder: Path | None = None,
) -> Oracle | None:
    """Install an attack in the attackers' nodes (protocol attack) or trainers (gradient attack).

    In a run with screening, attackers that aim at the loss also send false scores.

    Args:
        local: The run.
        attack: The attack's name.
        attackers: The peers that attack.
        strength: Its strength, or None for its default.
        oracle_folder: The oracle's directory, if another process has created it.

    Returns:
        For an omniscient attack, the oracle that exposes the honest updates. The caller must
        close it, unless it gave the directory.
    """
    oracle = _install(local, attack, attackers, strength, oracle_folder)
    folder = str(oracle.folder) if oracle else ""
    local.attack = InstalledAttack(attack, tuple(attackers), strength, folder)
    return oracle


def _install(
    local: LocalRun,
    attack: str,
    attackers: Sequence[PeerId],
    strength: float | None,
    oracle_folder: Path | None,
) -> Oracle | None:
    from torchbft.attacks.adversary import HonestWitness
    from torchbft.attacks.cheats import Cheat
    from torchbft.attacks.gradient.view import VectorAttack
    from torchbft.attacks.protocol.agent import Agent
    from torchbft.attacks.protocol.byzantine_peer import peer_builder
    from torchbft.features.gossip.attacks import Dissensus

    kind = attacks.get(attack)
    if issubclass(kind, Dissensus):
        local.gossip_builds.update(dict.fromkeys(attackers, kind(strength, attackers).build))
        return None
    if issubclass(kind, Agent):
        seed = local.plan.seed.to_bytes(8, "big")
        build: Any = peer_builder(kind, seed=seed, attackers=attackers, strength=strength)
        local.builds.update(dict.fromkeys(attackers, build))
        return None
    if issubclass(kind, Cheat):
        local.hooks.update({name: kind(strength) for name in attackers})
        return None
    if not issubclass(kind, VectorAttack):
        what = f"{attack} is neither a gradient attack nor an attack on the round protocol"
        raise ConfigError(what, code="unsupported-attack", where="--attack")
    if kind.needs_loss and local.run.screening:
        _install(local, "colluding_scorers", attackers, None, None)
    adversaries, oracle = _adversaries(
        local, kind, attackers, strength, oracle_folder, knows_rule=True
    )
    local.hooks.update(adversaries)
    if oracle is not None:
        local.hooks.update({name: HonestWitness(name, oracle) for name in local.without(attackers)})
        print_status(
            f"note: {attack} is given its neighbours' updates, which a member can wait for"
            if local.run.is_gossip
            else f"note: {attack} is given all honest updates outside the protocol; in a real run,"
            " a member must commit to its update before it sees any other"
        )
    return oracle


def _adversaries(
    local: LocalRun,
    kind: type[VectorAttack],
    attackers: Sequence[PeerId],
    strength: float | None,
    oracle_folder: Path | None = None,
    *,
    knows_rule: bool,
) -> tuple[dict[PeerId, Adversary], Oracle | None]:
    """Return each attacker's trainer hook, and their shared oracle if the attack is omniscient."""
    from torchbft.attacks.adversary import Adversary
    from torchbft.attacks.declaration import Knowledge
    from torchbft.attacks.gradient.known import StatefulRule
    from torchbft.attacks.oracle import Oracle, create_directory
    from torchbft.tensors import aggregation

    rule, f = local.run.aggregation.rule, local.run.contributor_faults.f
    oracle = None
    # With credit, the question is what a real copycat earns, and commit-reveal gives it no oracle.
    knowledge = Knowledge.HISTORY if local.run.scoring and kind.name == "copycat" else None
    attack = partial(kind, strength, knowledge=knowledge) if knowledge else partial(kind, strength)
    if attack().knowledge is Knowledge.OMNISCIENT:
        oracle = Oracle(oracle_folder or create_directory(), local.without(attackers))
    seed = local.plan.seed.to_bytes(8, "big")
    adversary = partial(Adversary, n=len(local.names), f=len(attackers))
    return {
        name: adversary(
            attack(),
            seed=seed + name.encode(),
            rule=StatefulRule(aggregation.get(rule), f) if knows_rule else None,
            oracle=_oracle_for(local.run, name, oracle),
        )
        for name in attackers
    }, oracle


def _oracle_for(run: RunSpec, attacker: PeerId, oracle: Oracle | None) -> Oracle | None:
    """Return an attacker's oracle. In gossip it shows the updates of its own honest neighbours."""
    if oracle is None or not run.is_gossip:
        return oracle
    from torchbft.features.gossip.protocol.topology import topology_of

    return type(oracle)(oracle.folder, {*oracle.honest} & {*topology_of(run).neighbours[attacker]})


def train_undefended[T](
    local: LocalRun,
    attack: str,
    attackers: Sequence[PeerId],
    strength: float | None,
    train: Callable[..., T],
    *,
    with_rule: bool = False,
) -> T | None:
    """Call ``train`` with the ``simulate`` options for an unchecked plain mean under attack.

    With ``with_rule``, the options are for the run's rule and its f, without screening.

    Returns:
        The result of ``train``. None without attackers, or unless the attack is a gradient attack.
    """
    from torchbft.attacks.gradient.view import VectorAttack

    if not attackers or not issubclass(kind := attacks.get(attack), VectorAttack):
        return None
    adversaries, oracle = _adversaries(local, kind, attackers, strength, knows_rule=with_rule)
    options: dict[str, Any] = {"checks": False}
    if with_rule:
        options = {"rule": local.run.aggregation.rule, "f": local.run.contributor_faults.f}
    try:
        return train(attackers=adversaries, publish=oracle.publish if oracle else None, **options)
    finally:
        if oracle is not None:
            oracle.close()
