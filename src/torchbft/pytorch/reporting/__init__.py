"""What a trainer shows its user: warnings, progress and metrics."""
