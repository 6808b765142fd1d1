"""The trainer's part of reinforcement learning. ``torchbft.rl`` has the public names."""
