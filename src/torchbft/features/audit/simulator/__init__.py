"""Audits in the simulator: replays in virtual time, attacks and invariants."""
