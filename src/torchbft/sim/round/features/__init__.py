"""The simulated work, faults and invariants of the optional features."""
