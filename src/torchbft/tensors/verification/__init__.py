"""Checks of the outputs of untrusted workers."""
