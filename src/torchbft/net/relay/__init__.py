"""Relays, through which members without an open port meet. See ``docs/protocol/relays.md``."""
