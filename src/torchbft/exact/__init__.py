"""Train a model with bitwise identical results for any CPU vector width, thread count and BLAS.

``arithmetic`` intercepts every PyTorch operator, and either computes it reproducibly or rejects it
by name. ``convert`` prepares a model and its optimizer for that. See ``docs/reference/exact.md``.
"""

from torchbft.exact.conversion import convert, is_converted
from torchbft.exact.mode import arithmetic

VERSION = 1
"""The version of the arithmetic. It increases with every change that alters a bit of a result."""

__all__ = ["VERSION", "arithmetic", "convert", "is_converted"]
