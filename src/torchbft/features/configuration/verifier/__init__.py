"""Check the files of an export against the signed configuration."""
