"""What the backend rejects because one faulty rank could ruin it, and how a user opts out."""

from __future__ import annotations

import os
from enum import StrEnum

from torchbft.primitives.errors import ConfigError

TRUST_VARIABLE = "TORCHBFT_TRUST"


class Trust(StrEnum):
    """A value in the comma-separated list of ``TORCHBFT_TRUST``, which all ranks must set alike.

    Attributes:
        RANK_0: Rank 0 chooses DDP's initial weights, its buffers, the layout of its buckets, and
            the batches that Accelerate dispatches.
        JOIN: Under ``join()``, ranks may have unequal numbers of batches.
        SHARDS: Each rank alone computes a part of the model, as with FSDP or DTensor.
        OPTIMIZER: An optimizer sends weights or updates to other ranks.
        GRADIENTS: Gradients are combined in a way to which the robust rule cannot be applied.
        STORE: Ranks on different hosts take each other's keys from the store.
    """

    RANK_0 = "rank-0"
    JOIN = "join"
    SHARDS = "shards"
    OPTIMIZER = "optimizer"
    GRADIENTS = "gradients"
    STORE = "store"


def is_trusted(trust: Trust) -> bool:
    """Return whether the user has opted out of a protection. Raises ConfigError for a typo."""
    listed = os.environ.get(TRUST_VARIABLE, "").replace(",", " ").split()
    if unknown := [word for word in listed if word not in Trust]:
        what, hint = f"{unknown[0]!r} is unknown", f"list some of {', '.join(Trust)}"
        raise ConfigError(what, where=TRUST_VARIABLE, hint=hint, code="invalid-argument")
    return trust in listed


def refusal(trust: Trust, what: str, remedy: str) -> ConfigError:
    """Return the error for something unprotected, with the safe remedy and the opt-out."""
    listed = ",".join(filter(None, (os.environ.get(TRUST_VARIABLE, ""), trust)))
    hint = (
        f"{remedy}. To go on without that protection, set {TRUST_VARIABLE}={listed} at every rank"
    )
    return ConfigError(what, where="torchbft", hint=hint, code="unprotected")
