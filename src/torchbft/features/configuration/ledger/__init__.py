"""The signed configuration's statements, state and rules on the ledger."""
