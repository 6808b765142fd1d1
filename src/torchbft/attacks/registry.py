"""The registry of attacks by name, in the order in which reports list them.

Classes are imported on demand: protocol attacks need no torch, and ``--help`` needs no class.
"""

from __future__ import annotations

from importlib import import_module

from torchbft.attacks.declaration import Attack, Expectation, Kind
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.spelling import did_you_mean

_STANDARD: dict[str, str] = {
    "sign_flip": "gradient.scaling:SignFlip",
    "ipm": "gradient.scaling:InnerProductManipulation",
    "alie": "gradient.alie:ALittleIsEnough",
    "gaussian": "gradient.noise:Gaussian",
    "nan": "gradient.noise:NotANumber",
    "inf": "gradient.noise:Infinite",
    "scaled": "gradient.scaling:Scaled",
    "label_flip": "gradient.poisoning:LabelFlip",
    "copycat": "gradient.scaling:Copycat",
    "equivocator": "protocol.contribution:Equivocator",
    "withholder": "protocol.contribution:Withholder",
    "bad_opener": "protocol.contribution:BadOpener",
    "replayer": "protocol.delivery:Replayer",
    "straggler": "protocol.delivery:Straggler",
    "crasher": "protocol.delivery:Crasher",
    "double_voter": "protocol.ordering:DoubleVoter",
    "forger": "protocol.delivery:Forger",
    "oversized": "protocol.contribution:Oversized",
    "censoring_leader": "protocol.ordering:CensoringLeader",
    "selective_sender": "protocol.delivery:SelectiveSender",
    "flickerer": "protocol.contribution:Flickerer",
    "silent_validator": "protocol.contribution:SilentValidator",
}
"""The location of each attack that a run is expected to withstand, relative to this package. A test
checks that each key equals the class's ``name``."""
_ADAPTIVE: dict[str, str] = {
    "optimal_ipm": "gradient.scaling:OptimalInnerProductManipulation",
    "mimic": "gradient.mimicry:Mimic",
    "min_max": "gradient.bounded:MinMax",
    "min_sum": "gradient.bounded:MinSum",
    "fang": "gradient.directed:Fang",
    "rop": "gradient.relocation:RelocatedOrthogonalPerturbation",
    "drift": "gradient.bounded:DriftAttack",
    "backdoor": "gradient.poisoning:Backdoor",
    "focus": "gradient.focus:Focus",
    "turned": "gradient.uphill:Turned",
    "slow_drift": "gradient.uphill:SlowDrift",
    "free_rider": "gradient.free_riding:FreeRider",
    "stale_copy": "gradient.free_riding:StaleCopy",
    "colluding_scorers": "protocol.scoring:ColludingScorers",
    "staller": "protocol.stalling:Staller",
    "dissensus": "dissensus:Dissensus",
}
"""Attacks that adapt to the rule or have a goal of their own. There is no accuracy guarantee
against them; ``torchbft bench accuracy`` measures their effect."""


_CHEATS: dict[str, str] = {
    "skip_steps": "cheats.training:SkipSteps",
    "wrong_data": "cheats.training:WrongData",
    "half_batch": "cheats.training:HalfBatch",
    "low_precision": "cheats.training:LowPrecision",
    "foreign_payload": "cheats.training:ForeignPayload",
    "stale_state": "cheats.training:StaleState",
    "interpolated": "cheats.training:Interpolated",
    "no_answer": "cheats.auditing:NoAnswer",
    "false_accuser": "cheats.auditing:FalseAccuser",
    "lazy_auditor": "cheats.auditing:LazyAuditor",
}
"""Attacks that leave no trace unless the run has audits."""

_ROLLOUTS: dict[str, str] = {
    "wrong_model": "rollouts:WrongModel",
    "stale_policy": "rollouts:StalePolicy",
    "forged_reward": "rollouts:ForgedReward",
    "cherry_picked": "rollouts:CherryPicked",
    "truncated": "rollouts:Truncated",
    "injected_tokens": "rollouts:InjectedTokens",
    "copied_rollouts": "rollouts:CopiedRollouts",
    "empty_rollouts": "rollouts:EmptyRollouts",
    "oversized_rollouts": "rollouts:OversizedRollouts",
    "malformed_rollouts": "rollouts:MalformedRollouts",
    "withheld_rollouts": "rollouts:WithheldRollouts",
    "byzantine_learner": "rollouts:ByzantineLearner",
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
    prefixes = {"vector": "gradient.", "agent": "protocol.", "cheat": "cheats."}
    prefixes |= {"gossip": "dissensus", "rollout": "rollouts"}
    prefix = "" if kind is None else prefixes[kind]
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
    attack: type[Attack] = getattr(import_module(f"torchbft.attacks.{module}"), class_name)
    return attack


def expectation(attack: str | type[Attack]) -> Expectation:
    """Return how a demo at default strength reports the attackers.

    Args:
        attack: An attack's name or class.

    Raises:
        ConfigError: If there is no such attack.
    """
    return (get(attack) if isinstance(attack, str) else attack).expected
