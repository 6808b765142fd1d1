"""Simulation of PBFT: harness, adversaries and invariants."""
