"""Loss-aware credit, reputation and stake on the round ledger. See ``docs/protocol/credit.md``."""
