"""Connections from a trainer to its node."""
