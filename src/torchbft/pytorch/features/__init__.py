"""The optional features' parts in the trainer. Start with ``extension``."""
