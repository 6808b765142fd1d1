"""The embedded consensus engine, a PBFT variant. The header of ``machine.py`` specifies it."""
