"""Gossip averaging: members mix models with their neighbours in a graph, without a ledger.

``docs/protocol/gossip.md`` is the specification. Start with ``machine``.
"""
