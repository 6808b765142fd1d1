"""Block following, light client and state sync."""
