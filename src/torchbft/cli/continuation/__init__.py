"""The parts of ``torchbft continue``."""
