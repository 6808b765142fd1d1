"""The live dashboard: a read-only web page that follows a run directory."""
