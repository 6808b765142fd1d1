"""Helpers that several benchmarks share."""

import os

# The benchmarks measure CPUs, and many fork, which a process that has a GPU must not.
os.environ.setdefault("CUDA_VISIBLE_DEVICES", "")
