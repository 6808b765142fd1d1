"""Measure tolerances for votes, audits and rollouts, for ``torchbft calibrate``."""
