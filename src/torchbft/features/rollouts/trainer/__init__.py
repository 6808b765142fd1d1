"""The trainer's part of reinforcement learning: sample, verify and train on rollouts."""
