"""Transfer of the agreed state to a peer that is behind or has diverged."""
