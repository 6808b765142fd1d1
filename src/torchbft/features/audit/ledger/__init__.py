"""The audits' statements, state and rules on the ledger."""
