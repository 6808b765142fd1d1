"""The jobs, runs and tables of ``sites.py``."""
