"""Who is in the run. Start with ``succession``."""
