"""The parts of ``planner.py``."""
