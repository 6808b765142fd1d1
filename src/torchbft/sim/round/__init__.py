"""Simulation of complete training rounds: a harness, adversaries, invariants and a fuzzer."""
