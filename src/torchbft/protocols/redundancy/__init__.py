"""Redundant computation: one request, several workers, one answer."""
