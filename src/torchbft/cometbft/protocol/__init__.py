"""Offline verification of a CometBFT chain, without CometBFT. Start with ``checks.py``."""
