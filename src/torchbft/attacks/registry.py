"""The registry of attacks by name, in the order in which reports list them.

Classes are imported on demand: protocol attacks need no torch, and ``--help`` needs no class.
"""

from __future__ import annotations

from importlib import import_module

from torchbft.attacks.declaration import Attack, Kind
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.spelling import did_you_mean

_OF_AUDITS = "torchbft.features.audit.attacks"
_OF_GOSSIP = "torchbft.features.gossip.attacks"
_OF_ROLLOUTS = "torchbft.features.rollouts.attacks"
_OF_SCORES = "torchbft.features.scoring.attacks"
_MODULES_OF_KIND: dict[Kind | None, tuple[str, ...]] = {
    "vector": (".gradient.",),
    "agent": (".protocol.", _OF_SCORES),
    "cheat": (".cheats", _OF_AUDITS),
    "gossip": (_OF_GOSSIP,),
    "rollout": (_OF_ROLLOUTS,),
    None: ("",),
}

_STANDARD: dict[str, str] = {
    "sign_flip": ".gradient.scaling:SignFlip",
    "ipm": ".gradient.scaling:InnerProductManipulation",
    "alie": ".gradient.alie:ALittleIsEnough",
    "gaussian": ".gradient.noise:Gaussian",
    "nan": ".gradient.noise:NotANumber",
    "inf": ".gradient.noise:Infinite",
    "scaled": ".gradient.scaling:Scaled",
    "label_flip": ".gradient.poisoning:LabelFlip",
    "copycat": ".gradient.scaling:Copycat",
    "equivocator": ".protocol.contribution:Equivocator",
    "withholder": ".protocol.contribution:Withholder",
    "bad_opener": ".protocol.contribution:BadOpener",
    "replayer": ".protocol.delivery:Replayer",
    "straggler": ".protocol.delivery:Straggler",
    "crasher": ".protocol.delivery:Crasher",
    "double_voter": ".protocol.ordering:DoubleVoter",
    "forger": ".protocol.delivery:Forger",
    "oversized": ".protocol.contribution:Oversized",
    "censoring_leader": ".protocol.ordering:CensoringLeader",
    "selective_sender": ".protocol.delivery:SelectiveSender",
    "flickerer": ".protocol.contribution:Flickerer",
    "silent_validator": ".protocol.contribution:SilentValidator",
}
"""The location of each attack that a run is expected to withstand. A test checks that each key
equals the class's ``name``."""
_ADAPTIVE: dict[str, str] = {
    "optimal_ipm": ".gradient.scaling:OptimalInnerProductManipulation",
    "mimic": ".gradient.mimicry:Mimic",
    "min_max": ".gradient.bounded:MinMax",
    "min_sum": ".gradient.bounded:MinSum",
    "fang": ".gradient.directed:Fang",
    "rop": ".gradient.relocation:RelocatedOrthogonalPerturbation",
    "drift": ".gradient.bounded:DriftAttack",
    "backdoor": ".gradient.poisoning:Backdoor",
    "focus": ".gradient.focus:Focus",
    "turned": ".gradient.uphill:Turned",
    "slow_drift": ".gradient.uphill:SlowDrift",
    "free_rider": ".gradient.free_riding:FreeRider",
    "stale_copy": ".gradient.free_riding:StaleCopy",
    "colluding_scorers": f"{_OF_SCORES}:ColludingScorers",
    "staller": ".protocol.stalling:Staller",
    "dissensus": f"{_OF_GOSSIP}:Dissensus",
}
"""Attacks that adapt to the rule or have a goal of their own. There is no accuracy guarantee
against them; ``torchbft bench accuracy`` measures their effect."""


_CHEATS: dict[str, str] = {
    "skip_steps": ".cheats:SkipSteps",
    "wrong_data": ".cheats:WrongData",
    "half_batch": ".cheats:HalfBatch",
    "low_precision": ".cheats:LowPrecision",
    "foreign_payload": ".cheats:ForeignPayload",
    "stale_state": ".cheats:StaleState",
    "interpolated": ".cheats:Interpolated",
    "no_answer": f"{_OF_AUDITS}:NoAnswer",
    "false_accuser": f"{_OF_AUDITS}:FalseAccuser",
    "lazy_auditor": f"{_OF_AUDITS}:LazyAuditor",
}
"""Attacks that leave no trace unless the run has audits."""

_ROLLOUTS: dict[str, str] = {
    "wrong_model": f"{_OF_ROLLOUTS}:WrongModel",
    "stale_policy": f"{_OF_ROLLOUTS}:StalePolicy",
    "forged_reward": f"{_OF_ROLLOUTS}:ForgedReward",
    "cherry_picked": f"{_OF_ROLLOUTS}:CherryPicked",
    "truncated": f"{_OF_ROLLOUTS}:Truncated",
    "injected_tokens": f"{_OF_ROLLOUTS}:InjectedTokens",
    "copied_rollouts": f"{_OF_ROLLOUTS}:CopiedRollouts",
    "empty_rollouts": f"{_OF_ROLLOUTS}:EmptyRollouts",
    "oversized_rollouts": f"{_OF_ROLLOUTS}:OversizedRollouts",
    "malformed_rollouts": f"{_OF_ROLLOUTS}:MalformedRollouts",
    "withheld_rollouts": f"{_OF_ROLLOUTS}:WithheldRollouts",
    "byzantine_learner": f"{_OF_ROLLOUTS}:ByzantineLearner",
}
"""Attacks on reinforcement learning."""


def names() -> tuple[str, ...]:
    """Return the names of all attacks."""
    return (*_STANDARD, *_ADAPTIVE, *_CHEATS, *_ROLLOUTS)


def adaptive() -> tuple[str, ...]:
    """Return the names of the adaptive attacks, against which there is no accuracy guarantee."""
    return tuple(_ADAPTIVE)


def known(kind: Kind | None = None) -> dict[str, type[Attack]]:
    """Return the attack classes by name.

    Args:
        kind: ``"vector"`` for gradient attacks, ``"agent"`` for protocol attacks (which does not
            import torch), ``"cheat"`` for attacks on audited training, ``"gossip"`` for those on
            gossip, ``"rollout"`` for those on reinforcement learning, or None for all.
    """
    prefix = _MODULES_OF_KIND[kind]
    locations = _STANDARD | _ADAPTIVE | _CHEATS | _ROLLOUTS
    return {name: get(name) for name, location in locations.items() if location.startswith(prefix)}


def get(name: str) -> type[Attack]:
    """Return the attack class with the given name.

    Args:
        name: The attack's name. Hyphens are read as underscores.

    Raises:
        ConfigError: If there is no such attack.

    Example:
        >>> get("sign-flip").default_strength
        4.0
    """
    location = (_STANDARD | _ADAPTIVE | _CHEATS | _ROLLOUTS).get(name.replace("-", "_"))
    if location is None:
        hint = f"{did_you_mean(name, names())}choose one of {', '.join(names())}"
        raise ConfigError(f"unknown attack {name[:40]!r}", code="unknown-attack", hint=hint)
    module, _, class_name = location.partition(":")
    attack: type[Attack] = getattr(import_module(module, __package__), class_name)
    return attack
