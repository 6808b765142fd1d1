"""The rollouts' statements, state and rules on the ledger."""
