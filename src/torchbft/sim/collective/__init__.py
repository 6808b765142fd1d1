"""Simulation of collective calls."""
