"""The statements, state and rules of unequal steps and overlap on the ledger."""
