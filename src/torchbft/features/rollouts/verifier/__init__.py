"""The rollouts of a verified run."""
