"""The replicated state machine: what the ledger records, and what follows from it."""
