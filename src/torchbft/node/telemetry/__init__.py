"""Event trace, status file and Prometheus metrics of a node."""
