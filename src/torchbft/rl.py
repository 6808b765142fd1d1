"""Reinforcement learning with untrusted rollout workers. Start with ``Task``.

See ``docs/guides/reinforcement-learning.md``.
"""

from torchbft.features.rollouts.trainer.grpo import Group, grpo_loss
from torchbft.features.rollouts.trainer.task import Task

__all__ = ["Group", "Task", "grpo_loss"]
