"""Attacks on reinforcement learning: by workers on their rollouts, and by a learner.

They are trainer hooks. A worker's ``forge_rollouts`` returns the payload to announce, or None.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from dataclasses import replace as replace_field
from typing import ClassVar, Protocol

import torch
from msgspec.structs import replace
from torch import Tensor, nn

from torchbft.attacks.cheats import Cheat
from torchbft.attacks.declaration import Kind
from torchbft.features.rollouts.ledger.records import Finding, Order, RolloutBatch
from torchbft.primitives.digests import sha256
from torchbft.primitives.wire import encode
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.update import Update

_Completions = Sequence[tuple[int, ...]]


class Workbench(Protocol):
    """What a worker has for an order. ``model`` holds the order's policy."""

    order: Order
    model: nn.Module

    def sample(self, model: nn.Module, seed: bytes) -> _Completions:
        """Return the completions of any model and seed for the ticket's prompts."""

    def batch_of(self, completions: _Completions) -> RolloutBatch:
        """Return the batch with these completions and their true rewards."""


def _honest(work: Workbench) -> RolloutBatch:
    return work.batch_of(work.sample(work.model, work.order.ticket.seed))


class RolloutAttack(Cheat):
    """A worker that announces the batch from ``forge``."""

    kind: ClassVar[Kind] = "rollout"
    defence: ClassVar[str] = "``wrong-tokens``"

    def forge(self, work: Workbench) -> RolloutBatch:
        """Return the batch to announce."""
        return _honest(work)

    def forge_rollouts(self, work: Workbench) -> bytes | None:
        """Return the payload to announce."""
        return encode(self.forge(work))


class WrongModel(RolloutAttack):
    """Sample from a cheaper model: the policy with its matrices rounded to ``strength`` bits."""

    name = "wrong_model"
    default_strength = 4.0

    def forge(self, work: Workbench) -> RolloutBatch:
        """Round each row to equally spaced levels."""
        model, levels = copy.deepcopy(work.model), max(2 ** (self.strength - 1) - 1, 1)
        for weight in (weight.detach() for weight in model.parameters() if weight.ndim > 1):
            step = weight.abs().amax(-1, keepdim=True).clamp(min=1e-12) / levels
            weight.copy_((weight / step).round() * step)
        return work.batch_of(work.sample(model, work.order.ticket.seed))


class StalePolicy(RolloutAttack):
    """Keep sampling from the first policy, and claim the newest."""

    name = "stale_policy"
    defence = "``wrong-tokens``, once the policies give different tokens"

    def forge(self, work: Workbench) -> RolloutBatch:
        """The batches are honest until the policy changes."""
        if not self._remembered:
            self._remembered["model"] = copy.deepcopy(work.model)
        return work.batch_of(work.sample(self._remembered["model"], work.order.ticket.seed))


class ForgedReward(RolloutAttack):
    """Claim 1 minus each reward, so that wrong answers are reinforced."""

    name = "forged_reward"
    defence = "``wrong-reward``"

    def forge(self, work: Workbench) -> RolloutBatch:
        """The tokens are honest."""
        batch = _honest(work)
        return replace(batch, rewards=tuple(1 - reward for reward in batch.rewards))


class CherryPicked(RolloutAttack):
    """Also sample with ``strength`` other seeds, and keep each rollout with the lowest reward."""

    name = "cherry_picked"
    default_strength = 1.0

    def forge(self, work: Workbench) -> RolloutBatch:
        """Every rollout is a true sample of the right policy."""
        seed, count = work.order.ticket.seed, max(int(self.strength), 1)
        seeds = [seed, *(sha256("attack/seed", seed, encode(index)) for index in range(count))]
        tries = [work.batch_of(work.sample(work.model, one)) for one in seeds]
        rows = zip(*(zip(x.rewards, x.completions, strict=True) for x in tries), strict=True)
        return work.batch_of([min(row, key=lambda pair: pair[0])[1] for row in rows])


class Truncated(RolloutAttack):
    """Save work by stopping every completion halfway."""

    name = "truncated"
    defence = "``truncated``"

    def forge(self, work: Workbench) -> RolloutBatch:
        """At least one token is kept."""
        return work.batch_of([x[: max(len(x) // 2, 1)] for x in _honest(work).completions])


class InjectedTokens(RolloutAttack):
    """Replace the first token of ``strength`` completions."""

    name = "injected_tokens"
    default_strength = 1.0

    def forge(self, work: Workbench) -> RolloutBatch:
        """The new token is 0, or 1 if the old one was 0."""
        completions = list(_honest(work).completions)
        for row, tokens in enumerate(completions[: max(int(self.strength), 1)]):
            completions[row] = (int(not tokens[0]), *tokens[1:])
        return work.batch_of(completions)


class CopiedRollouts(RolloutAttack):
    """Announce rollouts that were made for another seed, relabelled for this ticket."""

    name = "copied_rollouts"
    defence = "``wrong-tokens``; ``copied`` without the new label"

    def forge(self, work: Workbench) -> RolloutBatch:
        """The copy's best case: the other ticket had the same prompts and the same policy."""
        return work.batch_of(work.sample(work.model, sha256("attack/copy", work.order.ticket.seed)))


class EmptyRollouts(RolloutAttack):
    """Announce a batch without rollouts."""

    name = "empty_rollouts"
    defence = "``empty``"

    def forge(self, work: Workbench) -> RolloutBatch:
        """It is well-formed otherwise."""
        return RolloutBatch(work.order, (), ())


class OversizedRollouts(RolloutAttack):
    """Repeat every completion ``strength`` times."""

    name = "oversized_rollouts"
    defence = "``oversized``"
    default_strength = 100.0

    def forge(self, work: Workbench) -> RolloutBatch:
        """The rewards are those of the honest completions."""
        batch, times = _honest(work), max(int(self.strength), 2)
        return replace(batch, completions=tuple(tokens * times for tokens in batch.completions))


class MalformedRollouts(RolloutAttack):
    """Announce bytes that are not a batch."""

    name = "malformed_rollouts"
    defence = "``malformed``"

    def forge_rollouts(self, work: Workbench) -> bytes | None:
        """Return the ticket's seed."""
        return work.order.ticket.seed


class WithheldRollouts(RolloutAttack):
    """Take tickets, and announce nothing."""

    name = "withheld_rollouts"
    defence = "None. The tickets count as withheld"

    def forge_rollouts(self, work: Workbench) -> bytes | None:
        """Return None."""
        return None


class ByzantineLearner(Cheat):
    """Reject every other good batch, pass bad ones, and send the update times -``strength``."""

    name = "byzantine_learner"
    defence = "Nobody is suspended. The learner counts as contradicted"
    kind: ClassVar[Kind] = "rollout"
    default_strength = 4.0

    def judge_rollouts(self, finding: Finding) -> Finding:
        """A learner that rejected all batches would have none to train on, and send no update."""
        if finding != "pass":
            return "pass"
        accuses = self._remembered["accuses"] = not self._remembered.get("accuses")
        return "wrong-tokens" if accuses else "pass"

    def update(
        self,
        round: int,
        update: Update,
        codec: object,
        layout: StateLayout,
        history: Sequence[Tensor],
    ) -> Update | bytes:
        """Return the flipped update."""
        return replace_field(update, parameters_D=torch.mul(update.parameters_D, -self.strength))
