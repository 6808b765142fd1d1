"""Make a batch of rollouts for a ticket, and verify one that an untrusted worker made.

See ``docs/protocol/rollouts.md``, "Checking a batch".
"""

from __future__ import annotations

import copy
import math
from collections.abc import Sequence
from dataclasses import dataclass, field

import torch
from torch import nn

from torchbft.features.rollouts.ledger.records import (
    Finding,
    Order,
    RolloutBatch,
    prompt_indices,
    prompts_per_batch,
)
from torchbft.features.rollouts.trainer.grpo import Group
from torchbft.features.rollouts.trainer.sampling import Steps, Tokens, complete
from torchbft.features.rollouts.trainer.task import PromptBatch, Task
from torchbft.primitives import wire
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.extensions.attribution import blaming_sender
from torchbft.tensors.quantized import keep_layout_

REWARD_TOLERANCE = 1e-6
"""The relative and absolute error by which rounding may change a reward."""
MARGIN_BUDGET, MARGIN_BUDGET_PER_TOKEN = 2.0, 0.02
"""Limit the sum of a batch's margins, in tolerances. Half precision needs a wide tolerance, within
which a worker could otherwise choose many of its tokens. Rounding changes only a few."""


@dataclass(frozen=True)
class Checked:
    """The result of verifying a batch.

    Attributes:
        detail: What is wrong with it, for the log.
        groups: What to train on. Empty unless it passed, and some prompt has two rewards.
        margin: The largest margin of a token, if the check got that far.
    """

    finding: Finding
    detail: str = ""
    groups: Sequence[Group] = field(default=(), repr=False)
    margin: float = 0.0


def max_batch_bytes(task: Task, run: RunSpec) -> int:
    """Return an upper bound on the size of a well-formed batch."""
    return prompts_per_batch(run) * task.group_size * (5 * task.max_new_tokens + 14) + 256


def copy_policy(model: nn.Module) -> nn.Module:
    """Return a copy for inference, which shares the frozen parameters."""
    keep_layout_(model)
    frozen = {id(weight): weight for weight in model.parameters() if not weight.requires_grad}
    return copy.deepcopy(model, frozen).eval()


class Rollouts:
    """The work that one order asks for.

    Args:
        task: The task.
        run: The run.
        order: The ticket and the policy.
        model: Holds that policy.
    """

    def __init__(self, task: Task, run: RunSpec, order: Order, model: nn.Module) -> None:
        self.order, self.model, self._limit = order, model, max_batch_bytes(task, run)
        indices = prompt_indices(order.ticket.seed, prompts_per_batch(run), len(task.train_set))
        items = [task.prompts[index] for index in indices]
        self._has_budget = run.format.has_margin_budget
        # Earlier runs keep their sampler, or an upgraded learner would reject honest batches.
        follows_model = run.format.follows_model_settings
        self.prompts = PromptBatch(task, model, items, follows_model=follows_model)
        self.sampler, self._tokens = self.prompts.sampler, self.prompts.tokens

    def generate(self) -> Steps[RolloutBatch]:
        """Sample and reward the ticket's completions."""
        seed = self.order.ticket.seed
        return self.batch_of((yield from self.sampler.generate(self.model, self._tokens, seed)))

    def sample(self, model: nn.Module, seed: bytes) -> list[Tokens]:
        """Return the completions of any model and seed for the ticket's prompts."""
        return complete(self.sampler.generate(model, self._tokens, seed))

    def batch_of(self, completions: Sequence[Tokens]) -> RolloutBatch:
        """Return the batch with these completions and their rewards."""
        rewards = self.prompts.rewards(completions)
        return RolloutBatch(self.order, tuple(completions), tuple(rewards))

    def verify(self, data: bytes, tolerance: float) -> Steps[Checked]:
        """Check untrusted bytes, cheapest checks first.

        A batch on which the policy raises is rejected. The error is raised instead if it is local,
        or if the policy does not work without that batch either.

        A reward may fail on one machine only, as by a timeout, so rewards are compared only where
        both sides have one. The worker's claims never decide what is trained on.
        """
        if not data or len(data) > self._limit:
            return Checked(
                "oversized" if data else "empty", f"it must have 1 to {self._limit} bytes"
            )
        try:
            batch = wire.decode(data, RolloutBatch, limit=self._limit)
        except DecodeError as error:
            return Checked("malformed", f"{error.what!r:.100}")
        if (problem := self._shape_error(batch)) is not None:
            return problem
        ticket = self.model, self._tokens, self.order.ticket.seed
        try:
            with blaming_sender("the policy fails on its tokens", code="bad-rollouts"):
                margins_BL, log_probs_BL = yield from self.sampler.check(*ticket, batch.completions)
        except DecodeError as error:
            honest = yield from self.sampler.generate(*ticket)
            yield from self.sampler.check(*ticket, honest)  # raises if the policy is at fault
            return Checked("malformed", error.what)
        margin = float(margins_BL.max()) if batch.completions else 0.0
        total = sum(map(len, batch.completions))
        budget = tolerance * (MARGIN_BUDGET + MARGIN_BUDGET_PER_TOKEN * total)
        if margin > tolerance or (self._has_budget and margins_BL.sum() > budget):
            count = int((margins_BL > 0).sum())
            what = f"{count} of {total} tokens are not the sampler's, by up to {margin:.2g}"
            return Checked("wrong-tokens", f"{what} (tolerance {tolerance:g})", margin=margin)
        rewards = self.prompts.rewards(batch.completions)
        for claimed, own in zip(batch.rewards, rewards, strict=True):
            if math.isnan(claimed) or math.isnan(own):
                continue
            if not math.isclose(claimed, own, rel_tol=REWARD_TOLERANCE, abs_tol=REWARD_TOLERANCE):
                what = f"it claims a reward of {claimed:g} where this learner gets {own:g}"
                return Checked("wrong-reward", what, margin=margin)
        return Checked("pass", "", self.groups(batch.completions, rewards, log_probs_BL), margin)

    def trust(self, batch: RolloutBatch) -> list[Group]:
        """Return the groups of a batch without verifying it, as a baseline does."""
        checked = self.sampler.check(self.model, self._tokens, b"", batch.completions)
        return self.groups(batch.completions, batch.rewards, complete(checked)[1])

    def groups(
        self, completions: Sequence[Tokens], rewards: Sequence[float], log_probs_BL: torch.Tensor
    ) -> list[Group]:
        """Split the rollouts that have a reward by prompt. An advantage needs two of them."""
        size, groups = self.sampler.group_size, []
        rewards_B = torch.tensor(rewards, dtype=torch.float64, device="cpu")
        for index, prompt in enumerate(self._tokens):
            rows = [x for x in range(index * size, (index + 1) * size) if math.isfinite(rewards[x])]
            if len(rows) > 1:
                kept = tuple(completions[row] for row in rows)
                groups.append(Group(prompt, kept, rewards_B[rows], log_probs_BL[rows]))
        return groups

    def _shape_error(self, batch: RolloutBatch) -> Checked | None:
        sampler, completions = self.sampler, batch.completions
        if batch.order != self.order:
            return Checked("copied", "it was made for another ticket, worker or policy")
        if (self._tokens and not completions) or not all(completions):
            return Checked("empty", "it has no completions, or an empty one")
        count = len(self._tokens) * sampler.group_size
        if not len(completions) == len(batch.rewards) == count:
            what = f"it has {len(completions)} completions and {len(batch.rewards)} rewards"
            return Checked("malformed", f"{what}, expected {count}")
        limits = [sampler.limit(self._tokens[row // sampler.group_size]) for row in range(count)]
        for length, limit in zip(map(len, completions), limits, strict=True):
            if length > limit:
                return Checked("oversized", f"a completion has {length} tokens, more than {limit}")
        vocabulary = self.prompts.vocabulary
        if (largest := max(map(max, completions), default=0)) >= vocabulary:
            return Checked("malformed", f"token {largest} is not in a vocabulary of {vocabulary}")
        for row, tokens in enumerate(completions):
            if sampler.end_tokens.intersection(tokens[:-1]):
                return Checked("malformed", f"completion {row} continues after its end token")
            if tokens[-1] not in sampler.end_tokens and len(tokens) < limits[row]:
                return Checked("truncated", f"completion {row} stops without an end token")
        return None
