"""The parts of ``pretraining.py``."""
