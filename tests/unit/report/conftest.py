"""The fixture that writes a run directory of synthetic traces."""

from run_directories import make_run  # noqa: F401
