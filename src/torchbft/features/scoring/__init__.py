"""What screening, credit and gossip share: they all score other members' weights by a loss.

This is no feature of its own, and no setting enables it.
"""
