"""Audits: replay a member's training, and record the verdict on the ledger.

See ``docs/protocol/audits.md``.
"""
