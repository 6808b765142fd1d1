"""Deterministic simulation in one process, with a virtual clock, network, disks and faults."""
