"""Fixtures that write run directories."""

from run_directories import attacked, away, copied, make_run, ordered_run, proven  # noqa: F401
