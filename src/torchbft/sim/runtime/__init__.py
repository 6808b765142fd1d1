"""Simulated clock, network and disks."""
