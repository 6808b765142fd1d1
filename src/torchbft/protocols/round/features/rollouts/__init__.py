"""Rollouts for reinforcement learning. The specification is ``docs/protocol/rollouts.md``."""
