"""The parts of ``benchmarks/finetuning.py``."""
