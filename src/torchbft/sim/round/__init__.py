"""Simulation of training rounds: harness, adversaries and invariants."""
