"""Offline verification of a run directory. The entry point is ``run.verify``."""
