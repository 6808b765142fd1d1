"""The GRPO objective (Shao et al. 2024, "DeepSeekMath"), without a KL term.

Importance ratios are clipped as in PPO. For a negative advantage PPO leaves the ratio unbounded,
which stale rollouts can make large, so it is also capped, as in INTELLECT-2.

Shape suffixes: B sequences, G samples of a prompt, T tokens, L completion tokens.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from torchbft.features.rollouts.trainer.model_settings import checkpointing_in_eval
from torchbft.features.rollouts.trainer.sampling import Tokens, forward, log_probs, padded

MAX_RATIO = 4.0
MIN_SPREAD = 1e-4
"""Added to the standard deviation of a group's rewards."""


@dataclass(frozen=True)
class Group:
    """The verified rollouts of one prompt. A training batch is a list of groups.

    Attributes:
        prompt: The prompt's tokens.
        completions: Each rollout's tokens. Those without a reward are left out.
        rewards_G: The rewards, as this learner computed them.
        log_probs_GL: The log-probabilities under the policy that sampled the tokens, as this
            learner computed them. Padded with zeros.
    """

    prompt: Tokens
    completions: Sequence[Tokens]
    rewards_G: Tensor
    log_probs_GL: Tensor

    @property
    def advantages_G(self) -> Tensor:
        """The rewards, standardized within the group."""
        centred_G = self.rewards_G.double() - self.rewards_G.double().mean()
        return (centred_G / (centred_G.std() + MIN_SPREAD)).float()


def grpo_loss(model: nn.Module, groups: Sequence[Group], temperature: float, clip: float) -> Tensor:
    """Return the negative clipped objective: a mean over rollouts of the mean over their tokens.

    Args:
        model: The policy being trained.
        groups: The batch.
        temperature: The sampling temperature.
        clip: Ratios outside 1 ± ``clip`` get no gradient that would move them further out.
    """
    rollouts = [(group.prompt, tokens) for group in groups for tokens in group.completions]
    tokens_BT = padded([prompt + tokens for prompt, tokens in rollouts])
    spans_B2 = tokens_BT.new_tensor([(len(prompt) - 1, len(tokens)) for prompt, tokens in rollouts])
    width = int(spans_B2[:, 1].max())
    offsets_L = torch.arange(width, device="cpu")
    places_BL = (spans_B2[:, :1] + offsets_L).clamp(max=tokens_BT.shape[1] - 2)
    old_BL = torch.cat([nn.functional.pad(g.log_probs_GL, (0, width))[:, :width] for g in groups])
    first = int(places_BL.min())
    with checkpointing_in_eval(model):
        logits_BTV = forward(model, tokens_BT[:, :-1], tokens_BT.shape[1] - 1 - first)[0]
    device = logits_BTV.device
    logits_BLV = logits_BTV[
        torch.arange(len(rollouts), device=device)[:, None], (places_BL - first).to(device)
    ]
    new_BL = log_probs(logits_BLV, tokens_BT.gather(1, places_BL + 1), temperature)
    is_token_BL = (offsets_L < spans_B2[:, 1:]).to(device)
    log_ratios_BL = (new_BL - old_BL.to(device)).masked_fill(~is_token_BL, 0)
    ratios_BL = log_ratios_BL.clamp(max=math.log(MAX_RATIO)).exp()
    advantages_B1 = torch.cat([group.advantages_G for group in groups]).to(device)[:, None]
    clipped_BL = ratios_BL.clamp(1 - clip, 1 + clip)
    gains_BL = torch.minimum(ratios_BL * advantages_B1, clipped_BL * advantages_B1)
    return -((gains_BL * is_token_BL).sum(1) / is_token_BL.sum(1)).mean()
