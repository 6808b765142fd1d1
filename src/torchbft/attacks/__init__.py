"""Adversaries: *vectors* act on what a liar contributes, *agents* on what its protocol sends.

``names()`` lists them, ``get(name)`` gives the class; each class declares what it knows, how
strong it is and what it leaves behind. Nothing in a run needs this room; a node may not import it.
What acts on tensors is loaded, and torch with it, once it is asked for.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from torchbft.attacks.declaration import Attack, EvidenceKind, Expectation, Knowledge
from torchbft.attacks.registry import adaptive, expectation, get, known, names

if TYPE_CHECKING:
    from torchbft.attacks.adversary import Adversary, HonestWitness
    from torchbft.attacks.gradient.alie import ALittleIsEnough as ALIE
    from torchbft.attacks.gradient.view import VectorAttack, VectorView
    from torchbft.attacks.oracle import Oracle

__all__ = [
    "ALIE",
    "Adversary",
    "Attack",
    "EvidenceKind",
    "Expectation",
    "HonestWitness",
    "Knowledge",
    "Oracle",
    "VectorAttack",
    "VectorView",
    "adaptive",
    "expectation",
    "get",
    "known",
    "names",
]

_HOMES = {
    "ALIE": ("gradient.alie", "ALittleIsEnough"),
    "Adversary": ("adversary", "Adversary"),
    "HonestWitness": ("adversary", "HonestWitness"),
    "Oracle": ("oracle", "Oracle"),
    "VectorAttack": ("gradient.view", "VectorAttack"),
    "VectorView": ("gradient.view", "VectorView"),
}


def __getattr__(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module 'torchbft.attacks' has no attribute {name!r}")
    module, held = _HOMES[name]
    return getattr(import_module(f"torchbft.attacks.{module}"), held)
