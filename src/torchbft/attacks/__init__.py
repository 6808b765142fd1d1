"""Simulated adversaries that torchbft is tested and benchmarked against.

A gradient attack (kind ``"vector"``) changes the update that a Byzantine peer contributes. A
protocol attack (kind ``"agent"``) changes the messages that it sends. Each class declares what the
attacker knows, its default strength and the evidence it leaves; docs/reference/attacks.md lists
them all.

A run does not need this package, and node code must not import it. Gradient attacks, and torch with
them, are imported on first use.

Example:
    >>> import torch
    >>> from torchbft import attacks
    >>> honest = torch.tensor([[1.0, 2.0], [3.0, 4.0]])
    >>> view = attacks.VectorView(own_D=honest[0], honest_ND=honest, n=4, f=1)
    >>> attacks.get("sign_flip")(strength=2.0).forge(view)
    tensor([-4., -6.])
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from torchbft.attacks.declaration import Attack, EvidenceKind, Expectation, Knowledge
from torchbft.attacks.registry import adaptive, get, known, names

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
    "get",
    "known",
    "names",
]

_LAZY_EXPORTS = {
    "ALIE": ("gradient.alie", "ALittleIsEnough"),
    "Adversary": ("adversary", "Adversary"),
    "HonestWitness": ("adversary", "HonestWitness"),
    "Oracle": ("oracle", "Oracle"),
    "VectorAttack": ("gradient.view", "VectorAttack"),
    "VectorView": ("gradient.view", "VectorView"),
}


def __getattr__(name: str) -> Any:
    if name not in _LAZY_EXPORTS:
        raise AttributeError(f"module 'torchbft.attacks' has no attribute {name!r}")
    module, attribute = _LAZY_EXPORTS[name]
    return getattr(import_module(f"torchbft.attacks.{module}"), attribute)
