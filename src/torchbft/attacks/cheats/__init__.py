"""Cheats: plausible updates that are not the assigned training, and attacks on the audits."""
