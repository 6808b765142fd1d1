"""The run file's ``[rl]`` table. See ``docs/guides/reinforcement-learning.md``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import msgspec

from torchbft.primitives.errors import ConfigError

if TYPE_CHECKING:
    from torchbft.primitives.runspec import RunSpec

MAX_STALENESS = 16


class Rl(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Reinforcement learning. Written when a ``torchbft.rl.Task`` is pinned."""

    max_staleness: Annotated[int, msgspec.Meta(ge=0, le=MAX_STALENESS)] = 2
    """How many agreed rounds the policy of a rollout may be behind the one that is trained on it.
    0 is synchronous.
    """
    batches_per_round: Annotated[int, msgspec.Meta(ge=1, le=32)] = 1
    """The batches into which a learner's prompts of a round are split. Raise it so that more
    workers than learners have work.
    """
    tolerance: Annotated[float, msgspec.Meta(gt=0.0, le=10.0)] = 0.002
    """How far a token's score may be below the best one. The default is for float32;
    ``torchbft calibrate rollouts`` measures it.
    """
    suspension_rounds: Annotated[int, msgspec.Meta(ge=1, le=2**20)] = 64
    """Rounds for which a worker is suspended after its first failure. Each further one doubles it.
    """
    timeout: Annotated[float, msgspec.Meta(gt=0.0, le=86_400.0)] = 30.0
    """Seconds after which a learner reports an announced batch that it cannot fetch."""
    max_batch_bytes: Annotated[int, msgspec.Meta(ge=1, le=2**30)] = 2**24
    """A larger batch is rejected without being fetched."""


def rl_error(run: RunSpec) -> ConfigError | None:
    """Return why a run's other settings do not fit its ``[rl]`` table or its lack of one."""
    if run.rl is msgspec.UNSET:
        return None
    if run.version == 1:
        return _invalid("[rl] needs version = 2, got 1", "set version = 2", code="needs-version-2")
    training = run.training
    conflicts = {
        "[audit]: a learner's round cannot be replayed": run.audit is not msgspec.UNSET,
        "[gossip]: rollouts need one agreed policy in every round": run.is_gossip,
        "private data: learners must know the prompts": run.data.mode == "private",
        "training.overlap: generation already overlaps with training": training.is_overlapped,
        "training.adaptive_steps: every learner gets equally many rollouts": training.is_adaptive,
    }
    for what in (what for what, applies in conflicts.items() if applies):
        what = f"reinforcement learning cannot be combined with {what}"
        return _invalid(what, "remove that setting", code="rl-unsupported")
    share, parts = (
        training.inner_steps * training.accumulate * training.batch_size,
        run.rl.batches_per_round,
    )
    if share % parts:
        what = f"rl.batches_per_round must divide the {share} prompts of a round, got {parts}"
        return _invalid(what, "change it or training.batch_size", code="rl-batches")
    return None


def _invalid(what: str, remedy: str, *, code: str) -> ConfigError:
    return ConfigError(what, where="run file", hint=f"{remedy}, and sign again", code=code)
