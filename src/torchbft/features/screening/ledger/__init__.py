"""Screening's statements, state and rules on the ledger."""
