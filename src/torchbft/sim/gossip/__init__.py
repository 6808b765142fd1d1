"""Simulate gossip runs with the real machine and the real tensor code."""
