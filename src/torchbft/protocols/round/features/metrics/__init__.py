"""Shared metrics: the members' signed evaluations of the agreed model."""
