"""The node's bridge between the ledger and the contract."""
