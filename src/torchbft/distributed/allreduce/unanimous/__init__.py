"""The path of a call that needs no ledger, because all members agree."""
