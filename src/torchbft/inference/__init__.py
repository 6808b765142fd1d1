"""Verified inference: redundant voting, checked tensor parallelism and HTTP serving."""
