"""The statements, state and rules of credit and stake on the ledger."""
