"""Offline verification of a run directory."""
