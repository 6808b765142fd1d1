"""All attacks by name, in the order in which reports list them.

A class is imported when it is asked for: agents need no torch, and help needs no class.
"""

from __future__ import annotations

from importlib import import_module

from torchbft.attacks.declaration import Attack, Expectation, Kind
from torchbft.primitives.errors import ConfigError

_HOMES: dict[str, str] = {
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
"""Module and class of each, below this package; a test holds the keys to the classes' names."""
_ADAPTIVE: dict[str, str] = {
    "optimal_ipm": "gradient.scaling:OptimalInnerProductManipulation",
    "mimic": "gradient.mimicry:Mimic",
    "min_max": "gradient.bounded:MinMax",
    "min_sum": "gradient.bounded:MinSum",
    "fang": "gradient.directed:Fang",
    "rop": "gradient.relocation:RelocatedOrthogonalPerturbation",
    "drift": "gradient.bounded:Drift",
    "backdoor": "gradient.poisoning:Backdoor",
}
"""Likewise: attacks on a rule or on a goal of their own. What a run promises is checked against
those above; how far these get is measured (``torchbft bench accuracy``)."""


def names() -> tuple[str, ...]:
    """Every attack's name."""
    return (*_HOMES, *_ADAPTIVE)


def adaptive() -> tuple[str, ...]:
    """The names of those that are measured, not promised against."""
    return tuple(_ADAPTIVE)


def known(kind: Kind | None = None) -> dict[str, type[Attack]]:
    """Every attack by name, or those of one kind: agents come without torch."""
    wanted = f"{kind}s." if kind else ""
    homes = _HOMES | _ADAPTIVE
    return {name: get(name) for name, home in homes.items() if home.startswith(wanted)}


def get(name: str) -> type[Attack]:
    """The attack of this name (``sign-flip`` means ``sign_flip``). Raises ConfigError."""
    home = (_HOMES | _ADAPTIVE).get(name.replace("-", "_"))
    if home is None:
        hint = f"choose one of {', '.join(names())}"
        raise ConfigError(f"unknown attack {name[:40]!r}", code="unknown-attack", hint=hint)
    module, _, held = home.partition(":")
    found: type[Attack] = getattr(import_module(f"torchbft.attacks.{module}"), held)
    return found


def expectation(attack: str | type[Attack]) -> Expectation:
    """Where a demo at default strength shows the liars: named, suspected, down-weighted."""
    return (get(attack) if isinstance(attack, str) else attack).expected
