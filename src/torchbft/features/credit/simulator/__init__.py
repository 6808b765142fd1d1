"""Credit and stake in the simulator: scores, orders, attacks and invariants."""
