"""Released path of ``torchbft.pytorch.features.rl``, which pinned task files import."""
