"""The sans-I/O state machine of gossip. Start with ``machine``."""
