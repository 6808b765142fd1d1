"""Adversaries and invariants of PBFT."""
