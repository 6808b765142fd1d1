"""The ledger rules and roles of the optional features."""
