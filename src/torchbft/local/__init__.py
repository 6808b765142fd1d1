"""Runs on one machine, for ``up``, ``demo`` and the benchmarks. Importing loads no torch."""
