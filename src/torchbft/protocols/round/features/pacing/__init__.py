"""Unequal steps and overlap."""
