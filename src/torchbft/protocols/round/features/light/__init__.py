"""Light members, which download a round's aggregate instead of its updates."""
