"""Derive a run from a signed model of another, and collect the members' signatures on it."""
