"""Verified, resumable transfer of payloads between peers. ``plane`` is the entry point."""
