"""A node's trace, status file and Prometheus metrics. None of it is signed or affects training.

``docs/reference/trace-and-metrics.md`` describes the output.
"""
