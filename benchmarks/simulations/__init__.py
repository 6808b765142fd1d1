"""Simulated all-reduce and gossip, and attacks on the all-reduce. The tests use them too."""
