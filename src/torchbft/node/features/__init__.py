"""The node's services for the optional features."""
