"""Reinforcement learning with untrusted rollout workers. Start with ``Task``.

See ``docs/guides/reinforcement-learning.md``.
"""

from torchbft.pytorch.features.rl.grpo import Group, grpo_loss
from torchbft.pytorch.features.rl.task import Task

__all__ = ["Group", "Task", "grpo_loss"]
