"""Rules for run files: the optional features, their conflicts, and what can be run."""
