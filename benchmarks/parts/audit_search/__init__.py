"""The parts of ``benchmarks/audit_search.py``."""
