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

from torchbft.primitives import wire
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.features.rollouts.records import (
    Finding,
    Order,
    RolloutBatch,
    prompt_indices,
    prompts_per_batch,
)
from torchbft.pytorch.blame import blaming_sender, is_local
from torchbft.pytorch.rl.grpo import Group
from torchbft.pytorch.rl.sampling import Steps, Tokens, complete, forward
from torchbft.pytorch.rl.task import Task, rewards_of, sampler_of, tokens_of

REWARD_TOLERANCE = 1e-6
"""The relative and absolute error by which rounding may change a reward."""


@dataclass(frozen=True)
class Checked:
    """The result of verifying a batch.

    Attributes:
        detail: What is wrong with it, for the log.
        groups: What to train on. Empty unless it passed.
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
        self.order, self.model, self.sampler = order, model, sampler_of(task)
        self._task, self._limit = task, max_batch_bytes(task, run)
        indices = prompt_indices(order.ticket.seed, prompts_per_batch(run), len(task.train_set))
        self._items = [task.prompts[index] for index in indices]
        self._prompts = tokens_of(task, self._items)

    def generate(self) -> Steps[RolloutBatch]:
        """Sample and reward the ticket's completions."""
        seed = self.order.ticket.seed
        return self.batch_of((yield from self.sampler.generate(self.model, self._prompts, seed)))

    def sample(self, model: nn.Module, seed: bytes) -> list[Tokens]:
        """Return the completions of any model and seed for the ticket's prompts."""
        return complete(self.sampler.generate(model, self._prompts, seed))

    def batch_of(self, completions: Sequence[Tokens]) -> RolloutBatch:
        """Return the batch with these completions and their rewards."""
        rewards = rewards_of(self._task, self._items, completions)
        return RolloutBatch(self.order, tuple(completions), tuple(rewards))

    def verify(self, data: bytes, tolerance: float) -> Steps[Checked]:
        """Check untrusted bytes, cheapest checks first.

        A batch on which the policy, the tokenizer or the reward raises is rejected. The error is
        raised instead if it is local, or if the task does not work without that batch either.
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
        ticket = self.model, self._prompts, self.order.ticket.seed
        try:
            with blaming_sender("the policy fails on its tokens", code="bad-rollouts"):
                margins_BL, log_probs_BL = yield from self.sampler.check(*ticket, batch.completions)
        except DecodeError as error:
            honest = yield from self.sampler.generate(*ticket)
            yield from self.sampler.check(*ticket, honest)  # raises if the policy is at fault
            return Checked("malformed", error.what)
        margin = float(margins_BL.max())
        if margin > tolerance:
            count, total = int((margins_BL > tolerance).sum()), sum(map(len, batch.completions))
            what = f"{count} of {total} tokens are not the sampler's, by up to {margin:.2g}"
            return Checked("wrong-tokens", f"{what} (tolerance {tolerance:g})", margin=margin)
        try:
            with blaming_sender("it claims a reward that cannot be computed", code="bad-rollouts"):
                rewards = rewards_of(self._task, self._items, batch.completions)
        except DecodeError as error:
            self._require_any_reward(batch.completions)
            return Checked("wrong-reward", error.what, margin=margin)
        for claimed, own in zip(batch.rewards, rewards, strict=True):
            if not math.isclose(claimed, own, rel_tol=REWARD_TOLERANCE, abs_tol=REWARD_TOLERANCE):
                what = f"it claims a reward of {claimed:g} where this learner gets {own:g}"
                return Checked("wrong-reward", what, margin=margin)
        return Checked("pass", "", self.groups(batch.completions, rewards, log_probs_BL), margin)

    def trust(self, batch: RolloutBatch) -> list[Group]:
        """Return the groups of a batch without verifying it, as a baseline does."""
        checked = self.sampler.check(self.model, self._prompts, b"", batch.completions)
        return self.groups(batch.completions, batch.rewards, complete(checked)[1])

    def groups(
        self, completions: Sequence[Tokens], rewards: Sequence[float], log_probs_BL: torch.Tensor
    ) -> list[Group]:
        """Split the rollouts by prompt."""
        size = self.sampler.group_size
        rewards_B = torch.tensor(rewards, dtype=torch.float64, device="cpu")
        rows = (slice(index * size, (index + 1) * size) for index in range(len(self._prompts)))
        return [
            Group(prompt, completions[own], rewards_B[own], log_probs_BL[own])
            for prompt, own in zip(self._prompts, rows, strict=True)
        ]

    def _require_any_reward(self, completions: Sequence[Tokens]) -> None:
        """Raise the task's error if it can reward none of the sampler's own completions."""
        for row, tokens in enumerate(completions):
            try:
                rewards_of(self._task, [self._items[row // self.sampler.group_size]], [tokens])
            except Exception as error:
                if is_local(error) or row == len(completions) - 1:
                    raise
            else:
                return

    def _shape_error(self, batch: RolloutBatch) -> Checked | None:
        sampler, completions = self.sampler, batch.completions
        if batch.order != self.order:
            return Checked("copied", "it was made for another ticket, worker or policy")
        if not completions or not all(completions):
            return Checked("empty", "it has no completions, or an empty one")
        count = len(self._prompts) * sampler.group_size
        if not len(completions) == len(batch.rewards) == count:
            what = f"it has {len(completions)} completions and {len(batch.rewards)} rewards"
            return Checked("malformed", f"{what}, expected {count}")
        if (longest := max(map(len, completions))) > sampler.max_new_tokens:
            what = f"a completion has {longest} tokens, more than {sampler.max_new_tokens}"
            return Checked("oversized", what)
        with torch.no_grad():
            vocabulary = forward(self.model, torch.zeros(1, 1, dtype=torch.int64))[0].shape[2]
        if (largest := max(map(max, completions))) >= vocabulary:
            return Checked("malformed", f"token {largest} is not in a vocabulary of {vocabulary}")
        for row, tokens in enumerate(completions):
            if sampler.end_token in tokens[:-1]:
                return Checked("malformed", f"completion {row} continues after its end token")
            if tokens[-1] != sampler.end_token and len(tokens) < sampler.max_new_tokens:
                return Checked("truncated", f"completion {row} stops without an end token")
        return None
