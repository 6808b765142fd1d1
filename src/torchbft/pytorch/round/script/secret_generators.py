"""Seed the generators that differential privacy rests on from the operating system's entropy.

Members share their scripts, so any seed in one is public. A seed from the member's key is no
better: a round that is repeated after a restart would add the same noise to other gradients.
"""

from __future__ import annotations

import os
import random
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import torch
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import ConfigError
from torchbft.pytorch.randomness import OwnGenerator, fill_generator
from torchbft.pytorch.round.optimizers.optimizer_state import (
    attributes,
    optimizer_chain,
    param_groups,
)
from torchbft.pytorch.round.script.samplers import visible_samplers
from torchbft.pytorch.sharding.ranks import Ranks


def check_generators(optimizers: Sequence[Optimizer]) -> None:
    """Raise ConfigError if noise or sampling comes from a generator that cannot be seeded."""
    for owner in (*_noisy(optimizers), *visible_samplers()):
        generator = attributes(owner).get("generator")
        if not isinstance(generator, OwnGenerator | None):
            raise ConfigError(
                f"the generator of {type(owner).__name__} is a {type(generator).__name__}, which"
                " cannot be given a secret seed",
                where="join",
                hint="pass a torch.Generator, or none",
                code="generator-not-secret",
            )


class _SecretGenerator(torch.Generator):
    def manual_seed(self, seed: int) -> torch.Generator:
        """Ignore the seed, which a sampler may set in each epoch."""
        return self


class SecretGenerators:
    """Gives private optimizers and Poisson samplers generators that the script does not hold.

    Creating it is collective, because ranks that train on the same samples must draw alike.

    Attributes:
        key: Seeds the global generators. It changes with each renewal.
    """

    def __init__(self, optimizers: Sequence[Optimizer], ranks: Ranks) -> None:
        self._optimizers = optimizers
        self._ranks = ranks
        self._shown: list[Any] = []
        self._found: dict[int, Any] = {}
        self._index = 0
        self._fresh: list[tuple[torch.Generator, torch.Tensor]] = []
        """The samplers' generators, each with its state at the last renewal."""
        self._has_drawn = False
        self.key = ranks.broadcast(os.urandom(32))

    def include(self, samplers: Sequence[object]) -> None:
        """Also cover the samplers of the loader that the script trains on, whatever their class."""
        self._shown = [sampler for sampler in samplers if not isinstance(sampler, DataLoader)]
        self.renew(self._index)

    def samplers(self) -> list[Any]:
        """Return the Poisson samplers that the script has shown, or has had in its variables."""
        self._found |= {id(sampler): sampler for sampler in visible_samplers()}
        return [*self._found.values(), *self._shown]

    def has_sampled(self, samplers: Sequence[object]) -> bool:
        """Return whether the loop's batches can have come from these samplers. Collective.

        One that was only found in the script's variables must have used its generator by now.
        """
        self._note_draws()
        is_untestable = len(self._fresh) < len(samplers)
        is_used = bool(self._shown) or self._has_drawn or is_untestable
        return not self._ranks.any([not is_used])[0]

    def _note_draws(self) -> None:
        self._has_drawn |= any(not x.get_state().equal(before) for x, before in self._fresh)

    def sampling_error(self, samplers: Sequence[object]) -> str:
        """Return why the batches since ``renew`` were no secret, if so. Collective."""
        values = (value for sampler in samplers for value in attributes(sampler).values())
        is_public = any(type(x) is torch.Generator and not _is_stateless(x) for x in values)
        if not self._ranks.any([is_public])[0]:
            return ""
        return (
            "a Poisson sampler got a generator of its own during the round, so its batches are not"
            " secret; create the loader once, before join"
        )

    def renew(self, index: int) -> None:
        """Replace all of them. ``index`` is this rank's among those with different samples."""
        self.key = sha256("trainer/privacy-key", self.key)
        self._index = index
        self._note_draws()
        for number, owner in enumerate((*_noisy(self._optimizers), *self.samplers())):
            for name, old in attributes(owner).items():
                if isinstance(old, OwnGenerator) or (name == "generator" and old is None):
                    place = f"{index}/{number}/{name}".encode()
                    key = sha256("trainer/privacy", self.key, place)
                    setattr(owner, name, _replacement(old, owner, key))
        generators = (attributes(sampler).get("generator") for sampler in self.samplers())
        self._fresh = [(x, x.get_state()) for x in generators if isinstance(x, _SecretGenerator)]


def _noisy(optimizers: Sequence[Optimizer]) -> Iterator[Optimizer]:
    chain = (wrapped for optimizer in optimizers for wrapped in optimizer_chain(optimizer))
    return (wrapped for wrapped in chain if "noise_multiplier" in attributes(wrapped))


def _replacement(old: OwnGenerator | None, owner: Any, key: bytes) -> OwnGenerator | None:
    if isinstance(old, random.Random):
        return type(old)(key)
    if isinstance(old, np.random.RandomState):
        return np.random.RandomState(np.frombuffer(key, "<u4"))
    if isinstance(old, np.random.Generator):
        return np.random.default_rng(int.from_bytes(key, "big"))
    if old is not None:
        return old if _is_stateless(old) else fill_generator(_SecretGenerator(old.device), key)
    devices = {torch.device("cpu")}
    if "noise_multiplier" in attributes(owner):
        devices = {
            parameter.device for group in param_groups(owner) for parameter in group["params"]
        }
    if len(devices) > 1:  # each device's global generator is seeded with every round
        return None
    return fill_generator(_SecretGenerator(*devices), key)


def _is_stateless(generator: torch.Generator) -> bool:
    """That of Opacus's secure mode reads the operating system's entropy itself."""
    try:
        generator.get_state()
    except RuntimeError:
        return True
    return False
