"""Tensor parallelism whose matrix products are verified."""
