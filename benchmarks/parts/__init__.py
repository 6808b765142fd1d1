"""The parts of the larger benchmarks, in one directory per script."""
