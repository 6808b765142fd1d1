"""A script's moving averages of the weights: find them, and give them the agreed values."""
