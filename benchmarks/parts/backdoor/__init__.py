"""The parts of ``backdoor.py``."""
