"""Signed receipts for served answers. See ``docs/protocol/receipts.md``."""
