"""The fixtures for a run directory of synthetic traces."""

from run_directories import keep_running, make_run  # noqa: F401
