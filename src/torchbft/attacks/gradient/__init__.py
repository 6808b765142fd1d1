"""Gradient attacks: what a Byzantine peer contributes instead of its honest update."""
