"""``torchbft up SCRIPT``: rehearse a user's training script as several members of one machine."""
