"""The node's side of its consensus engine. Start with ``service.py``."""
