"""Give a site its own model: a copy of the agreed one, tuned on its data after the run."""
